//! Tests decommissioning a node, and that replica placement respects zones meanwhile.

use std::collections::BTreeSet;

use kontiki_tests::processes::{Cluster, DEADLINE, Server};
use kontiki_tests::program;
use kontiki_types::{NodeId, PartitionMap};
use tokio::time::{Instant, sleep};

use super::{ASK_EVERY, Load, cuts, holders, is_redundant, until, until_tidy};

/// Returns whether the replicas of each partition are in three different zones.
fn is_spread(map: &PartitionMap) -> bool {
    let zone = |node: NodeId| map.node(node).map(|info| info.zone.clone()).unwrap_or_default();
    let zones = |replicas: &[kontiki_types::Replica]| {
        replicas.iter().map(|replica| zone(replica.node)).collect::<BTreeSet<_>>()
    };
    map.partitions.iter().all(|descriptor| zones(&descriptor.replicas).len() == 3)
}

/// Waits until `kontiki status` succeeds and its output warns about zone `a` if and only if
/// `is_expected` is set. The nodes' zones appear in the partition map only some time after startup.
async fn until_status_warns(addrs: &[String], is_expected: bool) {
    let deadline = Instant::now() + DEADLINE;
    loop {
        let said = program::run_at(addrs, &["status"]).await;
        if said.code == Some(0) && said.err.contains("zone a holds a majority") == is_expected {
            return;
        }
        assert!(
            Instant::now() < deadline,
            "a warning is expected: {is_expected}, but the code is {:?}: {}",
            said.code,
            said.err
        );
        sleep(ASK_EVERY).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(
    not(optimised),
    ignore = "it keeps even optimised nodes busy against real deadlines: make test-all"
)]
async fn a_node_is_emptied_while_clients_write_and_zones_are_respected() {
    let mut cluster = Cluster::prepare(3, cuts());
    let mut zones = ["a", "b", "a"].into_iter();
    cluster.each_with_values("--zone", || zones.next().expect("one for each"));
    cluster.start_all();
    cluster.all_ready().await;
    let load = Load::start(&cluster).await;
    let addrs = cluster.addrs();
    program::run_at(&addrs, &["node", "decommission", "3"])
        .await
        .expect_failure(2, &["n3 cannot go", "add a node first"]);
    until_status_warns(&addrs, true).await;

    let from_us = load.history().now_us();
    let server = Server::joining(cluster.folder(), 4, &addrs).with("--zone", "c");
    cluster.add(server).await;
    until("replicas stand in three zones", &cluster, &load.client, |map| {
        is_redundant(map, 3) && is_spread(map)
    })
    .await;
    load.went_on("a third zone: replicas spread over it", from_us);
    until_status_warns(&addrs, false).await;

    let from_us = load.history().now_us();
    let said = program::run_at(&addrs, &["node", "decommission", "2", "--wait"]).await.expect_ok();
    assert!(said.contains("n2 holds nothing any more"), "{said}");
    load.went_on("a node emptied", from_us);
    // Poll, because the next node to be asked for the partition map may have a slightly stale copy.
    let is_left = |map: &PartitionMap| is_redundant(map, 3) && holders(map) == [1, 3, 4].into();
    until("three nodes hold everything", &cluster, &load.client, is_left).await;
    assert!(cluster.node(2).stop().await.success());
    let again = program::run_at(&addrs, &["node", "decommission", "2", "--wait"]).await.expect_ok();
    assert!(again.contains("n2 holds nothing any more"), "asking again is no mistake: {again}");
    let list = program::run_at(&addrs, &["node", "list"]).await.expect_ok();
    assert!(list.lines().any(|line| line.contains("n2") && line.contains("gone")), "{list}");
    until_tidy(&cluster, &load.client).await;
    load.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_nodes_that_are_emptied_at_once_do_not_hinder_each_other() {
    let mut cluster = Cluster::start(3, cuts()).await;
    for id in [4, 5] {
        cluster.add(Server::joining(cluster.folder(), id, &cluster.addrs())).await;
    }
    let load = Load::start(&cluster).await;
    let from_us = load.history().now_us();
    let addrs = cluster.addrs();
    let empty = async |node: &str| {
        program::run_at(&addrs, &["node", "decommission", node, "--wait"]).await.expect_ok()
    };
    tokio::join!(empty("1"), empty("2"));
    load.went_on("two nodes emptied at once", from_us);
    let is_left = |map: &PartitionMap| is_redundant(map, 3) && holders(map) == [3, 4, 5].into();
    until("three nodes hold everything", &cluster, &load.client, is_left).await;
    // None of the three remaining nodes can be decommissioned, because its replicas would have
    // nowhere to go.
    program::run_at(&addrs, &["node", "decommission", "3"])
        .await
        .expect_failure(2, &["n3 cannot go", "add a node first"]);
    until_tidy(&cluster, &load.client).await;
    load.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_departure_that_names_no_store_counts_only_for_a_node_that_has_left() {
    /// The file that version 0.1.11 writes, with one remaining member.
    const DEPARTURE: &[u8] = b"\x01\x01\x01\x0b127.0.0.1:1\x2f\xaf\xba\x59";

    let mut cluster = Cluster::start(3, cuts()).await;
    let addrs = cluster.addrs();
    cluster.add(Server::joining(cluster.folder(), 4, &addrs)).await;
    let client = cluster.client().await;
    let restart_with_departure = async |node: &mut Server| {
        assert!(node.stop().await.success());
        std::fs::write(node.data().join("DEPARTURE"), DEPARTURE).expect("written");
        node.start();
        node.ready().await.unwrap_or_else(|why| panic!("{why}"));
    };

    restart_with_departure(cluster.node(4)).await;
    let log = cluster.node(4).log_text();
    assert!(!log.contains("joins as a new node"), "a member has set its data aside: {log}");

    program::run_at(&addrs, &["node", "decommission", "4", "--wait"]).await.expect_ok();
    restart_with_departure(cluster.node(4)).await;
    until("the node has joined again", &cluster, &client, |map| map.node(NodeId(5)).is_some())
        .await;
}
