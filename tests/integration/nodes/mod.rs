//! Tests membership changes with real processes, while clients write throughout, and checks every
//! history at the end. No acknowledged write is lost, nothing is applied twice, and redundancy is
//! restored. The stalls are printed and checked against a limit
//! (`make test-all ARGS='--show nodes::'`).
#![allow(clippy::disallowed_methods, reason = "a test that plays operator: it wipes directories")]

mod away;
mod driver;
mod elsewhere;
mod full_disk;
mod grow;
mod hanging_flush;
mod junk;
mod leave;
mod overwrite;
mod refused;
mod relay;
mod replace;
mod rolling;
mod same_command;
mod settled;
mod slow_links;
mod stop;
mod waiting;

use std::collections::BTreeSet;
use std::time::Duration;

use kontiki_client::Client;
use kontiki_tests::load::{Load, cuts, groups};
use kontiki_tests::processes::{Cluster, DEADLINE, Server, figure};
use kontiki_tests::progress::{all_led, statuses};
use kontiki_types::{NodeState, PartitionId, PartitionMap};
use tokio::time::{Instant, sleep};

/// The polling interval.
const ASK_EVERY: Duration = Duration::from_millis(100);

/// Reads one metric from a node's `/metrics`, or returns 0 if the node does not respond.
async fn metric(node: &Server, name: &str) -> u64 {
    node.http_get("/metrics").await.map_or(0, |(_, metrics)| figure(&metrics, name))
}

/// Waits until the partition map satisfies `holds`.
async fn until(
    what: &str,
    cluster: &Cluster,
    client: &Client,
    mut holds: impl FnMut(&PartitionMap) -> bool,
) {
    let deadline = Instant::now() + DEADLINE;
    loop {
        let map = client.refresh_map().await;
        if map.as_ref().is_ok_and(|map| holds(map)) {
            return;
        }
        if Instant::now() > deadline {
            let logs: Vec<String> = cluster.nodes().iter().map(|node| node.log_tail(30)).collect();
            panic!("not in time: {what}: {map:?}\n{}", logs.join("\n---\n"));
        }
        sleep(ASK_EVERY).await;
    }
}

/// Returns whether every partition has exactly `replicas` voters, all of them on active nodes, and
/// no change under way.
fn is_redundant(map: &PartitionMap, replicas: usize) -> bool {
    let active = |node| map.node(node).is_some_and(|info| info.state == NodeState::Active);
    map.partitions.len() == groups().len() + 1
        && map.partitions.iter().all(|descriptor| {
            !descriptor.is_changing()
                && descriptor.voters().count() == replicas
                && descriptor.voters().all(|voter| active(voter.node))
        })
}

/// Returns the nodes that hold a replica according to the map.
fn holders(map: &PartitionMap) -> BTreeSet<u64> {
    map.partitions
        .iter()
        .flat_map(|descriptor| &descriptor.replicas)
        .map(|replica| replica.node.0)
        .collect()
}

/// Waits until all nodes lead the same number of partitions, give or take one.
async fn until_spread(cluster: &Cluster, client: &Client) {
    let deadline = Instant::now() + DEADLINE;
    let partitions: Vec<u64> =
        groups().iter().map(|group| group.partition).chain([PartitionId::SYSTEM.0]).collect();
    loop {
        let leaders =
            all_led(client, &partitions, DEADLINE).await.unwrap_or_else(|why| panic!("{why}"));
        let led = |node: u64| leaders.values().filter(|leader| **leader == node).count();
        let least = partitions.len() / cluster.nodes().len();
        let most = partitions.len().div_ceil(cluster.nodes().len());
        if cluster.nodes().iter().all(|node| (least..=most).contains(&led(node.id()))) {
            return;
        }
        assert!(
            Instant::now() < deadline,
            "some node does not lead {least} to {most}: {leaders:?}"
        );
        sleep(ASK_EVERY).await;
    }
}

/// Waits until every node holds the replicas that the map gives it, and no others: those that were
/// moved away are deleted.
async fn until_tidy(cluster: &Cluster, client: &Client) {
    let deadline = Instant::now() + DEADLINE;
    loop {
        let map = client.refresh_map().await.expect("a map");
        let all = statuses(client).await.expect("asked");
        let wanted = |node: u64| -> BTreeSet<u64> {
            let held = map
                .partitions
                .iter()
                .filter(|descriptor| descriptor.replica_on(node.into()).is_some());
            held.map(|descriptor| descriptor.id.0).collect()
        };
        let has: Vec<(u64, BTreeSet<u64>)> = all
            .iter()
            .map(|(node, status)| {
                (*node, status.partitions.iter().map(|partition| partition.id.0).collect())
            })
            .collect();
        if has.iter().all(|(node, held)| wanted(*node) == *held) {
            return;
        }
        if Instant::now() > deadline {
            let logs: Vec<String> = cluster.nodes().iter().map(|node| node.log_tail(30)).collect();
            panic!(
                "replicas are left where they should not be: {has:?}, the map: {map:?}\n\
                 {}",
                logs.join("\n---\n")
            );
        }
        sleep(ASK_EVERY).await;
    }
}
