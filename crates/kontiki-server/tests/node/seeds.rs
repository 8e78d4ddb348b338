//! A client is given addresses that lead to several clusters.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use kontiki_client::dial::{Io, TcpDial};
use kontiki_client::{Client, ClientOptions, Dial};
use kontiki_server::{Node, NodeBuilder};
use kontiki_types::{Error, ErrorKind};

use crate::{PATIENCE, free_addrs, start_when_free, stop};

fn node(root: &Path, name: &str, addr: &str) -> NodeBuilder {
    Node::builder(root.join(name)).listen(addr)
}

async fn ready(builder: NodeBuilder) -> Node {
    let node = start_when_free(&builder).await;
    node.ready(PATIENCE).await.expect("ready");
    node
}

const NAME: &str = "nodes.invalid:7601";

/// A network in which [`NAME`] has these addresses.
struct Named(Vec<String>);

impl Dial for Named {
    fn dial(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        TcpDial.dial(if addr == NAME { self.0[0].clone() } else { addr })
    }

    fn addresses_of_name(&self, _: String) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        let addrs = self.0.iter().map(|addr| addr.parse().expect("an address")).collect();
        std::future::ready(Ok(addrs)).boxed()
    }
}

async fn connect_by_name(addrs: [&str; 2]) -> Result<Client, Error> {
    let dial = Arc::new(Named(addrs.map(str::to_owned).into()));
    Client::connect_by(dial, [NAME], ClientOptions::default()).await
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
    let refused = connect_by_name([&addrs[0], &addrs[1]]).await.expect_err("the name has both");
    assert!(refused.to_string().contains("different clusters"), "{refused}");

    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let silent_addr = silent.local_addr().expect("an address").to_string();
    Client::connect([&addrs[0], &silent_addr]).await.expect("only one cluster answers");
    connect_by_name([&addrs[0], &silent_addr]).await.expect("only one cluster answers");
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
