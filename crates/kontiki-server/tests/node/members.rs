//! Tests nodes that are given no id, and whose addresses do not appear literally in the list of
//! members.

use std::path::Path;

use kontiki_server::{Node, NodeBuilder};
use kontiki_types::{ErrorKind, NodeId};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::{PATIENCE, eventually, free_addrs, http_get, stop};

fn builder(root: &Path, listen: &str, members: &[String]) -> NodeBuilder {
    Node::builder(root.join(listen.replace(':', "-"))).listen(listen).member_addresses(members)
}

/// Forwards each connection that arrives at the address `from` to the address `to`.
async fn forward(from: &str, to: &str) {
    let listener = TcpListener::bind(from).await.expect("a free port");
    let to = to.to_owned();
    tokio::spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            if let Ok(mut far) = TcpStream::connect(to.as_str()).await {
                tokio::spawn(
                    async move { tokio::io::copy_bidirectional(&mut near, &mut far).await },
                );
            }
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_recognizes_a_listed_address_that_leads_to_it_even_if_only_later() {
    let root = tempfile::tempdir().expect("a folder");
    let addrs = free_addrs(3);
    let listen = &addrs[0];
    let listed = &addrs[1];
    let http = &addrs[2];
    let builder = builder(root.path(), listen, std::slice::from_ref(listed)).http(http);
    let starting = tokio::spawn(builder.clone().start());
    eventually("it says that it is not listed", async || {
        TcpStream::connect(http.as_str()).await.is_ok()
            && http_get(http, "/readyz").await.1.contains("is not in members")
    })
    .await;
    forward(listed, listen).await;
    let node =
        timeout(PATIENCE, starting).await.expect("in time").expect("no panic").expect("it starts");
    node.ready(PATIENCE).await.expect("ready");
    assert_eq!((node.id(), node.status().node.addr), (NodeId(1), listed.clone()));
    node.stop().await;

    let node = builder.start().await.expect("it starts again");
    assert_eq!((node.id(), node.status().node.addr), (NodeId(1), listed.clone()));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_with_a_longer_plain_list_join_the_cluster_instead_of_creating_one() {
    let root = tempfile::tempdir().expect("a folder");
    let mut addrs = free_addrs(3);
    addrs.sort();
    let first = builder(root.path(), &addrs[0], &addrs[..1]).start().await.expect("it starts");
    first.client().with_timeout(PATIENCE).put("k", "v").await.expect("put");
    first.stop().await;

    // The second node starts while no other node answers. It abandons creating a cluster once the
    // first node is back.
    let [first, second, third] = [0, 1, 2].map(|at| builder(root.path(), &addrs[at], &addrs));
    let waiting = second.clone().start().await.expect("it starts, and waits");
    let first = first.start().await.expect("it starts with the longer list");
    let lost = timeout(PATIENCE, waiting.lost()).await.expect("it finds the cluster");
    assert_eq!(lost.kind(), ErrorKind::Unavailable, "{lost}");
    waiting.stop().await;

    let nodes =
        [first, second.start().await.expect("it joins"), third.start().await.expect("it joins")];
    assert_eq!(nodes.each_ref().map(Node::id), [1, 2, 3].map(NodeId));
    let row = nodes[2].client().with_timeout(PATIENCE).get("k").await.expect("get");
    assert_eq!(row.expect("it is the same cluster").value, "v");
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_cannot_reach_its_listed_address_finds_it_in_advertise() {
    let root = tempfile::tempdir().expect("a folder");
    let addrs = free_addrs(2);
    let builder = Node::builder(root.path())
        .listen(&addrs[0])
        .advertise(&addrs[1])
        .members([(NodeId(1), addrs[1].clone())]);
    let node = builder.start().await.expect("it starts");
    node.client().with_timeout(PATIENCE).put("k", "v").await.expect("put");
    assert_eq!((node.id(), node.status().node.addr), (NodeId(1), addrs[1].clone()));
    node.stop().await;
}
