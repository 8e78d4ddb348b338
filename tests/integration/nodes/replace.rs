//! Tests nodes that die: their disks are wiped, they stay down, or an operator removes them.

use kontiki_tests::processes::{Cluster, DEADLINE, Server};
use kontiki_tests::program;
use kontiki_types::{NodeId, NodeState};
use tokio::time::{Instant, sleep};

use super::{ASK_EVERY, Load, cuts, holders, is_redundant, until, until_tidy};

fn state(map: &kontiki_types::PartitionMap, node: u64) -> Option<NodeState> {
    map.node(NodeId(node)).map(|info| info.state)
}

/// Waits until status requests no longer go to a node that is gone. The client's map may be
/// slightly stale.
async fn until_unasked(client: &kontiki_client::Client, node: u64) {
    let until = Instant::now() + DEADLINE;
    while kontiki_tests::progress::statuses(client).await.expect("asked").contains_key(&node) {
        assert!(Instant::now() < until, "a node that is gone is not asked");
        sleep(ASK_EVERY).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_node_comes_back_as_a_new_one_without_a_command() {
    let mut cluster = Cluster::start(3, cuts()).await;
    let load = Load::start(&cluster).await;
    until("all are registered", &cluster, &load.client, |map| {
        map.nodes.iter().all(|info| info.store.is_some())
    })
    .await;
    let from_us = load.history().now_us();
    cluster.node(3).kill().await;
    std::fs::remove_dir_all(cluster.node(3).data()).expect("wiped");
    cluster.node(3).start();
    cluster.node(3).ready().await.unwrap_or_else(|why| panic!("{why}"));
    until("three replicas again", &cluster, &load.client, |map| is_redundant(map, 3)).await;
    load.recovered("a wiped disk: three replicas again", from_us);
    until("the old number is gone", &cluster, &load.client, |map| {
        state(map, 3) == Some(NodeState::Gone)
    })
    .await;
    let map = load.client.refresh_map().await.expect("a map");
    assert_eq!(holders(&map), [1, 2, 4].into());
    // The node's settings still name its old id, but its data directory holds the new one.
    assert!(cluster.node(3).stop().await.success());
    cluster.node(3).start();
    cluster.node(3).ready().await.unwrap_or_else(|why| panic!("{why}"));
    until_tidy(&cluster, &load.client).await;
    load.end().await;
}

/// Deletes a directory in which a running process may still be creating files.
fn delete(directory: &std::path::Path) {
    while let Err(error) = std::fs::remove_dir_all(directory) {
        match error.kind() {
            std::io::ErrorKind::NotFound => return,
            std::io::ErrorKind::DirectoryNotEmpty => {}
            _ => panic!("{} cannot be deleted: {error}", directory.display()),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_that_is_deleted_under_a_running_node_is_noticed_and_redundancy_comes_back() {
    let mut cluster = Cluster::start(3, cuts()).await;
    let load = Load::start(&cluster).await;
    until("all are registered", &cluster, &load.client, |map| {
        map.nodes.iter().all(|info| info.store.is_some())
    })
    .await;
    let from_us = load.history().now_us();
    delete(cluster.node(2).data());
    let ended = cluster.node(2).ended().await;
    assert_eq!(ended.code(), Some(5), "a failure of its storage");
    cluster.node(2).says("start it with an empty directory", "while the node ran").await;
    // Run the same command again, as a supervisor would.
    delete(cluster.node(2).data());
    cluster.node(2).start();
    cluster.node(2).ready().await.unwrap_or_else(|why| panic!("{why}"));
    until("three replicas again", &cluster, &load.client, |map| is_redundant(map, 3)).await;
    load.recovered("a directory deleted under a running node: three replicas again", from_us);
    until("the old number is gone", &cluster, &load.client, |map| {
        state(map, 2) == Some(NodeState::Gone)
    })
    .await;
    load.end().await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(
    not(optimised),
    ignore = "it keeps even optimised nodes busy against real deadlines: make test-all"
)]
async fn a_node_that_stays_away_is_replaced_and_one_that_is_lost_can_be_given_up() {
    let mut cluster = Cluster::prepare(3, cuts());
    cluster.each_with("--dead-after", "2s");
    cluster.start_all();
    cluster.all_ready().await;
    let load = Load::start(&cluster).await;
    for id in [4, 5] {
        let server =
            Server::joining(cluster.folder(), id, &cluster.addrs()).with("--dead-after", "2s");
        cluster.add(server).await;
    }
    let is_off = |map: &kontiki_types::PartitionMap, node: u64| !holders(map).contains(&node);
    let from_us = load.history().now_us();
    cluster.node(2).kill().await;
    until("what node 2 held is elsewhere", &cluster, &load.client, |map| {
        is_redundant(map, 3) && is_off(map, 2)
    })
    .await;
    load.recovered("a dead node replaced by itself", from_us);

    let addrs = cluster.addrs();
    program::run_at(&addrs, &["node", "remove", "3"])
        .await
        .expect_failure(2, &["n3 answers", "decommission", "--force"]);
    program::run_at(&addrs, &["node", "remove", "9"])
        .await
        .expect_failure(2, &["there is no node n9"]);
    let said = program::run_at(&addrs, &["node", "remove", "2"]).await.expect_ok();
    assert!(said.contains("n2 is removed"), "{said}");
    until("node 2 is gone", &cluster, &load.client, |map| state(map, 2) == Some(NodeState::Gone))
        .await;
    // A removed node cannot rejoin under its old id.
    cluster.node(2).start();
    until_unasked(&load.client, 2).await;
    cluster.node(2).says("no longer takes part", "holds nothing any more").await;
    // A node that responds is removed only with `--force`.
    let said = program::run_at(&addrs, &["node", "remove", "3", "--force"]).await.expect_ok();
    assert!(said.contains("n3 is removed"), "{said}");
    cluster.node(3).says("n3 was removed", "n3 was decommissioned").await;
    until("three replicas without it", &cluster, &load.client, |map| {
        is_redundant(map, 3) && is_off(map, 3)
    })
    .await;
    load.end().await;
}
