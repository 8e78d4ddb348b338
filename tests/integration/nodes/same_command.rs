//! Every node is started without an id, and with the same list of members. That one command creates
//! the cluster, joins it, replaces a lost disk, and brings a former member back once it is
//! readmitted.

use kontiki_client::Client;
use kontiki_tests::ports::free_addr;
use kontiki_tests::processes::{Cluster, Cuts, DEADLINE, Server};
use kontiki_tests::{program, progress};
use kontiki_types::{NodeId, NodeState, PartitionMap};
use tokio::time::{Instant, sleep};

use super::{ASK_EVERY, until};

/// Prepares `count` servers. `list` builds the `--members` of each from its index and the addresses
/// of the first three.
fn prepare(count: usize, list: impl Fn(usize, Vec<String>) -> Vec<String>) -> Cluster {
    let addrs: Vec<String> = (0..count).map(|_| free_addr()).collect();
    Cluster::of(|folder| {
        let server = |at: usize| {
            let mut server = Server::new(folder, at as u64 + 1, &addrs, &Cuts::Even(1));
            server.remove("--node-id");
            server.set("--members", &list(at, addrs[..3].to_vec()).join(","));
            server
        };
        (0..count).map(server).collect()
    })
}

fn numbered(_: usize, addrs: Vec<String>) -> Vec<String> {
    (1..).zip(addrs).map(|(id, addr)| format!("{id}={addr}")).collect()
}

/// Starts all servers at once, and waits until they are registered and use the newest cluster
/// level.
async fn start(cluster: &mut Cluster) -> Client {
    cluster.start_all();
    cluster.all_ready().await;
    let client = cluster.client().await;
    let count = cluster.nodes().len();
    let are_registered = |map: &PartitionMap| {
        map.nodes.len() == count && map.nodes.iter().all(|node| node.store.is_some())
    };
    until("all nodes are registered", cluster, &client, are_registered).await;
    progress::level_risen(&client, DEADLINE).await.expect("the cluster level rises");
    client
}

/// Waits until the server has the node id `id`, is ready, and all partitions have three replicas on
/// members.
async fn until_member(cluster: &mut Cluster, client: &Client, server: u64, id: u64) {
    let addr = cluster.node(server).addr().to_owned();
    let is_settled = |map: &PartitionMap| {
        let is_active =
            |node: NodeId| map.node(node).is_some_and(|info| info.state == NodeState::Active);
        let mut replicas = map.partitions.iter().flat_map(|one| &one.replicas);
        map.node_at(&addr).is_some_and(|there| there.id == NodeId(id) && is_active(there.id))
            && map.partitions.iter().all(|one| one.replicas.len() == 3 && !one.is_changing())
            && replicas.all(|replica| is_active(replica.node))
    };
    until("the server is a member, and no replica is missing", cluster, client, is_settled).await;
    cluster.node(server).ready().await.unwrap_or_else(|why| panic!("{why}"));
}

async fn restart_empty(server: &mut Server) {
    server.kill().await;
    std::fs::remove_dir_all(server.data()).expect("wiped");
    server.start();
}

async fn until_readyz_says(server: &Server, words: &str) {
    let deadline = Instant::now() + DEADLINE;
    loop {
        match server.http_get("/readyz").await {
            Ok((503, why)) if why.contains(words) => return,
            other => assert!(Instant::now() < deadline, "`{words}` is missing in {other:?}"),
        }
        sleep(ASK_EVERY).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plain_list_in_any_order_creates_joins_and_replaces_lost_disks() {
    let mut cluster = prepare(4, |at, mut addrs| {
        addrs.rotate_left(at % 3);
        addrs
    });
    let client = start(&mut cluster).await;
    client.put("k", "v").await.expect("put");
    until_member(&mut cluster, &client, 4, 4).await;
    // Wipe a server that is in the member list, then one that is not, and then the first again,
    // which has a new node id by then.
    for (server, id) in [(2, 5), (4, 6), (2, 7)] {
        restart_empty(cluster.node(server)).await;
        until_member(&mut cluster, &client, server, id).await;
    }
    assert!(cluster.node(2).stop().await.success());
    cluster.node(2).start();
    until_member(&mut cluster, &client, 2, 7).await;
    assert_eq!(client.get("k").await.expect("get").expect("it is there").value, "v");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_address_is_not_listed_says_so_and_creates_no_cluster() {
    let mut cluster = prepare(4, numbered);
    let node = cluster.node(4);
    node.start();
    let words = format!("its address {} is not in members", node.addr());
    until_readyz_says(node, &words).await;
    node.says(&words, &words).await;
    let said = program::run_at(&[node.addr().to_owned()], &["status", "--local"]).await;
    said.expect_failure(3, &["waits to join"]);
    assert!(node.stop().await.success() && !node.data().join("IDENTITY").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_decommissioned_node_returns_only_when_it_is_readmitted() {
    let mut cluster = prepare(4, numbered);
    let client = start(&mut cluster).await;
    let addrs = cluster.addrs()[..3].to_vec();
    let own = cluster.node(4).addr().to_owned();
    let ask = async |args: &[&str]| program::run_at(&addrs, args).await;
    let respelt = own.replace("127.0.0.1", "LOCALHOST");
    ask(&["node", "readmit", own.as_str()]).await.expect_failure(2, &["n4", "is a member"]);
    ask(&["node", "can-stop", respelt.as_str(), "--wait"]).await.expect_ok();
    ask(&["node", "decommission", respelt.as_str(), "--wait"]).await.expect_ok();

    // With its old directory, the node cannot rejoin, even after a restart.
    let advice = format!("kontiki node readmit {own}");
    until_readyz_says(cluster.node(4), &advice).await;
    assert!(cluster.node(4).stop().await.success());
    cluster.node(4).start();
    until_readyz_says(cluster.node(4), &advice).await;
    program::run_at(std::slice::from_ref(&own), &["status", "--local"])
        .await
        .expect_failure(3, &["is not ready"]);
    ask(&["node", "readmit", own.as_str()]).await.expect_ok();
    until_member(&mut cluster, &client, 4, 5).await;
    let entries = std::fs::read_dir(cluster.node(4).data())
        .expect("listed")
        .map(|entry| entry.expect("read").path());
    let aside: Vec<_> =
        entries.filter(|path| path.to_string_lossy().contains("former-node-4-")).collect();
    assert!(
        matches!(&aside[..], [only] if only.join("IDENTITY").exists() && only.join("log").exists()),
        "{aside:?}"
    );
    assert!(
        ask(&["node", "readmit", own.as_str()])
            .await
            .expect_ok()
            .contains("has returned already, as n5")
    );

    // The readmission is used up, and a node with an empty directory needs a new readmission too.
    ask(&["node", "decommission", own.as_str(), "--wait"]).await.expect_ok();
    assert!(client.readmitted_addresses().await.expect("read").is_empty());
    restart_empty(cluster.node(4)).await;
    until_readyz_says(cluster.node(4), &format!("joins only after `{advice}`")).await;
    ask(&["node", "readmit", "n5"]).await.expect_ok();
    until_member(&mut cluster, &client, 4, 6).await;
}
