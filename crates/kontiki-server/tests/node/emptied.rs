//! Tests the first node of a cluster that has grown from it, when it starts with its usual options
//! and an empty directory.

use std::path::Path;

use kontiki_client::Secret;
use kontiki_proto::v1::PingRequest;
use kontiki_proto::v1::peer_client::PeerClient;
use kontiki_server::{Node, NodeBuilder};
use kontiki_types::{ErrorKind, NodeId};
use tokio::time::timeout;

use crate::{PATIENCE, channel, eventually, free_addrs, stop};

/// Grows a cluster from the node `first` to three replicas of a key, and then stops and empties
/// that node. Returns the others.
async fn grow_and_empty(
    root: &Path,
    first: &NodeBuilder,
    set: impl Fn(NodeBuilder) -> NodeBuilder,
) -> Vec<Node> {
    let first = first.clone().start().await.expect("it starts");
    first.client().with_timeout(PATIENCE).put("owner", "anna").await.expect("put");

    let mut others = Vec::new();
    for addr in free_addrs(2) {
        let builder = Node::builder(root.join(&addr)).listen(addr).join([first.addr()]);
        others.push(set(builder).start().await.expect("it joins"));
    }
    eventually("the others can do without it", async || {
        first.can_stop().await.is_ok_and(|check| check.is_safe())
    })
    .await;

    first.stop().await;
    std::fs::remove_dir_all(root.join("first")).expect("removed");
    others
}

fn first_node(root: &Path) -> NodeBuilder {
    Node::builder(root.join("first")).listen(free_addrs(1).remove(0))
}

#[tokio::test(flavor = "multi_thread")]
async fn it_joins_the_cluster_that_pings_it() {
    let secret = Secret::generate().expect("a secret");
    for is_closed in [false, true] {
        let root = tempfile::tempdir().expect("a folder");
        let set =
            |builder: NodeBuilder| if is_closed { builder.secret(secret.clone()) } else { builder };
        let addr = free_addrs(1).remove(0);
        let first = set(Node::builder(root.path().join("first")).listen(&addr));
        // A node that is listed alone can ask no other either.
        let first = if is_closed { first.member_addresses([addr]) } else { first };
        let others = grow_and_empty(root.path(), &first, set).await;

        let waiting = first.clone().start().await.expect("it starts, and listens");
        let lost = timeout(PATIENCE, waiting.lost()).await.expect("it finds the cluster");
        assert_eq!(lost.kind(), ErrorKind::Unavailable, "{lost}");
        waiting.stop().await;

        for _ in ["it joins", "it restarts"] {
            let node = first.clone().start().await.expect("it starts");
            let row = node.client().with_timeout(PATIENCE).get("owner").await.expect("get");
            assert_eq!(
                (node.id(), row.expect("it is the same cluster").value),
                (NodeId(4), "anna".into())
            );
            node.stop().await;
        }
        stop(others).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn another_name_makes_a_separate_cluster() {
    let root = tempfile::tempdir().expect("a folder");
    let first = first_node(root.path());
    let others = grow_and_empty(root.path(), &first, |builder| builder).await;

    let separate = first.cluster_name("separate").start().await.expect("it starts");
    assert_eq!(separate.client().with_timeout(PATIENCE).get("owner").await.expect("get"), None);
    stop(others.into_iter().chain([separate])).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn it_stops_serving_once_the_cluster_that_was_down_at_its_start_returns() {
    let root = tempfile::tempdir().expect("a folder");
    let first = first_node(root.path());
    let others = grow_and_empty(root.path(), &first, |builder| builder).await;
    let addr = others[0].addr().to_owned();
    stop(others).await;

    let node = first.clone().start().await.expect("it starts");
    node.ready(PATIENCE).await.expect("it cannot know of the cluster");
    let returned =
        Node::builder(root.path().join(&addr)).listen(addr).start().await.expect("it starts");
    let has_stopped = async || node.status().fault.is_some_and(|why| why.contains("two clusters"));
    eventually("it stops serving", has_stopped).await;
    node.client().with_timeout(PATIENCE / 60).put("owner", "bo").await.expect_err("no write");
    node.stop().await;

    let refused = first.clone().start().await.expect_err("it remembers the larger cluster");
    assert!(refused.to_string().contains("two clusters"), "{refused}");

    // The operator keeps this node's data instead.
    returned.stop().await;
    let node = first.start().await.expect("it starts");
    node.client().with_timeout(PATIENCE).put("owner", "bo").await.expect("put");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn it_waits_for_as_long_as_it_gets_pings_without_an_address() {
    let root = tempfile::tempdir().expect("a folder");
    let node = first_node(root.path()).start().await.expect("it starts");
    let mut peer = PeerClient::new(channel(node.addr()).await);
    let ping =
        PingRequest { cluster_id: vec![7; 16].into(), to_node_id: 1, ..PingRequest::default() };
    for _ in 0..6 {
        peer.ping(ping.clone()).await.expect_err("it is meant for another cluster");
        node.ready(PATIENCE / 60).await.expect_err("it creates no cluster");
    }

    node.ready(PATIENCE).await.expect("the other cluster is gone");
    node.stop().await;
}
