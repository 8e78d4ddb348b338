//! A client is given addresses that lead to several clusters.

use std::path::Path;

use kontiki_client::Client;
use kontiki_server::{Node, NodeBuilder};
use kontiki_types::ErrorKind;

use crate::{PATIENCE, free_addrs, start_when_free, stop};

fn node(root: &Path, name: &str, addr: &str) -> NodeBuilder {
    Node::builder(root.join(name)).listen(addr)
}

async fn ready(builder: NodeBuilder) -> Node {
    let node = start_when_free(&builder).await;
    node.ready(PATIENCE).await.expect("ready");
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn separate_clusters_are_refused_and_a_silent_address_is_not() {
    let root = tempfile::tempdir().expect("a folder");
    let addrs = free_addrs(2);
    let nodes = [
        ready(node(root.path(), "a", &addrs[0])).await,
        ready(node(root.path(), "b", &addrs[1])).await,
    ];

    let refused = Client::connect(&addrs).await.expect_err("there are two clusters");
    assert_eq!(refused.kind(), ErrorKind::Config);
    assert!(refused.to_string().contains(&format!("{} is in", addrs[1])), "{refused}");

    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let silent_addr = silent.local_addr().expect("an address").to_string();
    Client::connect([&addrs[0], &silent_addr]).await.expect("only one cluster answers");
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn another_cluster_at_the_address_of_a_former_member_is_ignored() {
    let root = tempfile::tempdir().expect("a folder");
    let addrs = free_addrs(2);
    let member = ready(node(root.path(), "member", &addrs[0])).await;
    let former = ready(node(root.path(), "former", &addrs[1]).join([&addrs[0]])).await;
    former.leave(PATIENCE).await.expect("it leaves");
    let other = ready(node(root.path(), "other", &addrs[1]).cluster_name("other")).await;

    for seeds in [[&addrs[0], &addrs[1]], [&addrs[1], &addrs[0]]] {
        let client = Client::connect(seeds).await.expect("one cluster lists both addresses");
        assert_eq!(client.cluster(), Some(member.status().cluster));
    }
    stop([member, other]).await;
}
