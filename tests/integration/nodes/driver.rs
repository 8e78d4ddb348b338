//! Kills the node that coordinates replica moves, and the leader of a moving partition, while the
//! moves are in progress. The next leader finishes the moves and repeats nothing.

use kontiki_client::Client;
use kontiki_tests::bulk::Bulk;
use kontiki_tests::processes::{Cluster, DEADLINE, Server};
use kontiki_tests::program;
use kontiki_tests::progress::all_led;
use kontiki_types::{NodeId, NodeState, PartitionId, PartitionMap, Role};

use super::{Load, cuts, holders, is_redundant, until, until_tidy};

/// The partitions whose leaders are killed, in order. The system partition's leader drives the
/// moves, and the large partition's leader sends its snapshot and changes its members.
const KILLED: [PartitionId; 3] = [PartitionId::SYSTEM, PartitionId(2), PartitionId::SYSTEM];
/// The number of extra 1 MiB values in the large partition, and the snapshot rate. Snapshots get a
/// quarter of the rate while clients write, which is slow enough for all kills to happen during the
/// move.
const VALUES: u64 = 24;
const RATE: &str = "4MiB";

async fn leader(client: &Client, of: PartitionId) -> u64 {
    all_led(client, &[of.0], DEADLINE).await.unwrap_or_else(|why| panic!("{why}"))[&of.0]
}

/// Returns whether a replica of the partition is joining or leaving. For the system partition, any
/// partition counts.
fn is_moving(map: &PartitionMap, of: PartitionId) -> bool {
    let meant =
        map.partitions.iter().filter(|descriptor| of == PartitionId::SYSTEM || descriptor.id == of);
    meant.flat_map(|descriptor| &descriptor.replicas).any(|replica| replica.role != Role::Voter)
}

/// Returns whether every partition has three replicas, spread evenly over four nodes.
fn is_shared(map: &PartitionMap) -> bool {
    let held = |node: u64| {
        map.partitions
            .iter()
            .filter(|descriptor| descriptor.replica_on(NodeId(node)).is_some())
            .count()
    };
    is_redundant(map, 3) && (1..=4).all(|node| held(node) == 3)
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(
    not(optimised),
    ignore = "it keeps even optimised nodes busy against real deadlines: make test-all"
)]
async fn killing_who_leads_the_changes_loses_none_and_repeats_none() {
    let mut cluster = Cluster::prepare(3, cuts());
    cluster.each_with("--snapshot-rate", RATE);
    cluster.each_with("--spread-leaders", "true");
    cluster.start_all();
    cluster.all_ready().await;
    let load = Load::start(&cluster).await;
    let addrs = cluster.addrs();
    cluster
        .add(
            Server::joining(cluster.folder(), 4, &addrs)
                .with("--snapshot-rate", RATE)
                .with("--spread-leaders", "true"),
        )
        .await;
    // After a restart, the node no longer counts as the successor of a leader that is killed.
    assert!(cluster.node(4).stop().await.success());
    cluster.node(4).start();
    cluster.node(4).ready().await.unwrap_or_else(|why| panic!("{why}"));
    until("four nodes hold three replicas each", &cluster, &load.client, is_shared).await;
    let bulk = Bulk::put(&load.client, VALUES).await;

    let before = load.client.refresh_map().await.expect("a map");
    let large = before.get(bulk.partition()).expect("it is there");
    // Decommission a node that does not coordinate the moves, and that holds a replica of the large
    // partition.
    assert_eq!(bulk.partition(), KILLED[1]);
    let driver = leader(&load.client, PartitionId::SYSTEM).await;
    let leaves = large
        .replicas
        .iter()
        .map(|replica| replica.node.0)
        .find(|node| *node != driver)
        .expect("three replicas");
    let from_us = load.history().now_us();
    program::run_at(&cluster.addrs(), &["node", "decommission", &leaves.to_string()])
        .await
        .expect_ok();
    for of in KILLED {
        until(&format!("what the leader of {of} drives moves"), &cluster, &load.client, |map| {
            is_moving(map, of)
        })
        .await;
        let leader = leader(&load.client, of).await;
        cluster.node(leader).kill().await;
        let map = load.client.refresh_map().await.expect("a map");
        // Check only that the leaving node still holds a replica that must move. Requiring a move
        // in progress would be flaky, because the partition map may have been read after one move
        // finished and before the next began.
        let is_left = match of {
            PartitionId::SYSTEM => holders(&map).contains(&leaves),
            of => map.get(of).is_some_and(|moves| moves.replica_on(NodeId(leaves)).is_some()),
        };
        assert!(is_left, "it was done before the leader of {of} died: this shows nothing");
        cluster.node(leader).start();
        cluster.node(leader).ready_or_receiving().await.unwrap_or_else(|why| panic!("{why}"));
    }
    let is_done = |map: &PartitionMap| {
        is_redundant(map, 3)
            && !holders(map).contains(&leaves)
            && map.node(NodeId(leaves)).is_some_and(|info| info.state == NodeState::Gone)
    };
    until("the node that leaves holds nothing", &cluster, &load.client, is_done).await;
    load.recovered("a node emptied while leaders were killed three times", from_us);
    // Nothing was done twice: exactly one replica id was allocated for each replica that had to
    // move.
    let after = load.client.refresh_map().await.expect("a map");
    for descriptor in &before.partitions {
        let used = after.get(descriptor.id).expect("it is there").next_replica.0
            - descriptor.next_replica.0;
        let moved = u64::from(descriptor.replica_on(NodeId(leaves)).is_some());
        assert_eq!(
            used, moved,
            "replica ids that {} has used up, and replicas of it that had to move",
            descriptor.id
        );
    }
    until_tidy(&cluster, &load.client).await;
    bulk.check_and_remove(&load.client).await;
    load.end().await;
}
