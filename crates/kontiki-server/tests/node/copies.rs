//! A node on a copy of a data directory leads no caller to the original's cluster.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use kontiki_client::dial::TcpDial;
use kontiki_client::rpc::request::{FollowMap, GetMap, GetStatus};
use kontiki_client::rpc::{Endpoint as _, EndpointExt as _, Remote, Variant};
use kontiki_client::{Client, ClientOptions};
use kontiki_proto::v1;
use kontiki_proto::v1::cluster_client::ClusterClient;
use kontiki_proto::v1::kv_client::KvClient;
use kontiki_server::{Node, NodeBuilder};
use kontiki_types::NodeId;

use crate::{
    PATIENCE, channel, eventually, free_addrs, start_registered, start_when_free, stop,
    three_options,
};

const REFUSAL: &str = "serves no clients";
/// The timeout of a call that is retried until it fails.
const BRIEFLY: Duration = Duration::from_millis(800);

/// Copies a stopped node's directory, and returns the options of a node on the copy, at a new
/// address.
fn copy_of(original: &NodeBuilder, to: &Path) -> NodeBuilder {
    let copied = std::process::Command::new("cp")
        .arg("-a")
        .arg(&original.options().data_dir)
        .arg(to)
        .status();
    assert!(copied.expect("cp runs").success());
    original.clone().data_dir(to).listen(free_addrs(1).remove(0))
}

/// Tries every way in which a node gives out addresses or forwards a call.
async fn leads_nowhere(node: &Node) {
    let remote =
        Remote::new(node.addr(), Arc::new(TcpDial), &ClientOptions::default()).expect("an address");
    let relay = remote.variant(Variant::Toward(NodeId(2))).expect("it can forward");
    let first_update =
        async { remote.send(FollowMap, PATIENCE).await?.next().await.expect("an item") };
    let put =
        v1::PutRequest { key: "key".into(), value: "from the copy".into(), ..Default::default() };
    let mut unrouted = tonic::Request::new(put);
    unrouted.set_timeout(2 * BRIEFLY);
    let mut cluster = ClusterClient::new(channel(node.addr()).await);
    let mut kv = KvClient::new(channel(node.addr()).await);
    let embedded = node.client().with_timeout(2 * BRIEFLY);

    let (map, update, relayed, nodes, forwarded, written) = tokio::join!(
        remote.send(GetMap, PATIENCE),
        first_update,
        relay.send(GetStatus, PATIENCE),
        cluster.nodes(v1::NodesRequest::default()),
        kv.put(unrouted),
        embedded.put("key", "from the copy"),
    );
    let refusals = [
        map.expect_err("no map").to_string(),
        update.expect_err("no stream of maps").to_string(),
        relayed.expect_err("no relay").to_string(),
        nodes.expect_err("no addresses").to_string(),
    ];
    for refusal in refusals {
        assert!(
            refusal.contains(REFUSAL) && refusal.contains("#clone-volume-snapshots"),
            "{refusal}"
        );
    }
    forwarded.expect_err("it is not forwarded");
    written.expect_err("the embedded client writes nowhere");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_leads_nowhere_before_and_after_it_is_rejected() {
    let root = tempfile::tempdir().expect("a folder");
    let options = three_options(root.path());
    let nodes = start_registered(&options).await;
    nodes[0].client().put("key", "original").await.expect("put");
    stop(nodes).await;
    // The copy has kept the member list, so it advertises the original's address.
    let elsewhere = copy_of(&options[0], &root.path().join("elsewhere"));

    let copy = start_when_free(&elsewhere).await;
    leads_nowhere(&copy).await;
    assert_eq!(copy.fault(), None, "no node has told it anything");

    let original = start_when_free(&options[0]).await;
    eventually("it finds the original", async || {
        copy.fault().is_some_and(|why| why.contains("n1 already runs at"))
    })
    .await;
    let others = join_all(options[1..].iter().map(start_when_free)).await;
    original.ready(PATIENCE).await.expect("the copy does not stop the original");
    leads_nowhere(&copy).await;

    let row = original.client().with_timeout(PATIENCE).get("key").await.expect("get");
    assert_eq!(row.expect("it is there").value, "original");
    stop(others.into_iter().chain([original, copy])).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_older_copy_at_the_right_address_forgets_the_map_once_it_is_rejected() {
    let root = tempfile::tempdir().expect("a folder");
    let options = three_options(root.path());
    stop(start_registered(&options).await).await;
    let older = copy_of(&options[0], &root.path().join("older"))
        .listen(options[0].options().listen.clone());
    stop(start_registered(&options).await).await;

    let copy = start_when_free(&older).await;
    copy.client()
        .refresh_map()
        .await
        .expect("a node at its own address gives the map without a quorum");

    let others = join_all(options[1..].iter().map(start_when_free)).await;
    eventually("it is rejected", async || {
        copy.fault().is_some() && copy.client().map().nodes.is_empty()
    })
    .await;
    leads_nowhere(&copy).await;
    stop(others.into_iter().chain([copy])).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_a_single_node_leads_only_to_itself() {
    let root = tempfile::tempdir().expect("a folder");
    let options = Node::builder(root.path().join("one")).listen(free_addrs(1).remove(0));
    stop(start_registered(std::slice::from_ref(&options)).await).await;
    let elsewhere = copy_of(&options, &root.path().join("elsewhere"));
    let original = start_when_free(&options).await;

    let copy = start_when_free(&elsewhere).await;
    let client = Client::connect([copy.addr()]).await.expect("it answers").with_timeout(PATIENCE);
    assert_eq!(client.map().nodes[0].addr, copy.addr());
    client.put("key", "from the copy").await.expect("put");
    assert_eq!(original.client().with_timeout(PATIENCE).get("key").await.expect("get"), None);
    stop([original, copy]).await;
}
