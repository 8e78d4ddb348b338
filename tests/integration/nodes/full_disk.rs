//! When a disk fills up while a snapshot is being received, the node reports the problem and keeps
//! running, and its Raft log keeps the space that it needs. The snapshot arrives once there is
//! room.

use kontiki_tests::bulk::Bulk;
use kontiki_tests::processes::{Cluster, Server};
use kontiki_tests::progress::statuses;
use kontiki_tests::small_disk::SmallDisk;

use super::{Load, cuts, is_redundant, until};

/// The size of a partition, and the smaller amount of disk space that is left for its snapshot.
const DATA_MIB: u64 = 48;
const ROOM_MIB: u64 = 16;
/// The space reserved for the Raft log.
const RESERVE_MIB: u64 = 256;
/// The tolerance for data that arrives between two free-space checks, and for the Raft log's growth
/// meanwhile.
const SLACK_MIB: u64 = 96;

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(
    not(optimised),
    ignore = "it keeps even optimised nodes busy against real deadlines: make test-all"
)]
async fn a_disk_that_fills_during_a_snapshot_costs_the_snapshot_and_not_the_node() {
    let Some(disk) = SmallDisk::mount(1024) else { return };
    let mut cluster = Cluster::prepare(3, cuts());
    cluster.each_with("--dead-after", "2s");
    cluster.start_all();
    cluster.all_ready().await;
    let load = Load::start_light(&cluster).await;
    let bulk = Bulk::put(&load.client, DATA_MIB).await;
    let mut small =
        Server::joining(cluster.folder(), 4, &cluster.addrs()).with("--dead-after", "2s");
    small.set("--data", &disk.path().join("node-4").to_string_lossy());
    cluster.add_unfilled(small).await;

    // The node is about to receive the replicas of node 3, and has room for only part of them.
    let (total, free) = disk.mib();
    disk.resize(u32::try_from(total - free + RESERVE_MIB + ROOM_MIB).expect("small"));
    cluster.node(3).kill().await;
    cluster.node(4).says("are kept for the raft log; make room", "No space left").await;
    let (_, free) = disk.mib();
    let tail = cluster.node(4).log_tail(20);
    assert!(free >= RESERVE_MIB - SLACK_MIB, "only {free} MiB are left for the raft log:\n{tail}");
    assert!(!tail.contains("No space left"), "something met the end of the disk:\n{tail}");
    load.serves().await;
    let (code, body) = cluster.node(4).http_get("/livez").await.expect("it lives");
    assert_eq!(code, 200, "{body}");
    assert!(statuses(&load.client).await.expect("asked").contains_key(&4), "it answers");

    disk.resize(1024);
    until("three replicas again", &cluster, &load.client, |map| is_redundant(map, 3)).await;
    bulk.check_and_remove(&load.client).await;
    load.end().await;
}
