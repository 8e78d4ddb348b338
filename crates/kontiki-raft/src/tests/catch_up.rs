//! Tests that the log is kept for a lagging replica only as long as that is cheaper than a
//! snapshot.

use std::sync::atomic::Ordering;
use std::time::Duration;

use kontiki_storage::log::Record;
use kontiki_types::{Bytes, NodeId, PartitionId, ReplicaId};

use crate::testing::cluster::{Cluster, eventually, get, put, seen};
use crate::{Group, LogRetention, SnapshotOptions};

const VALUE_BYTES: usize = 1024;
/// The number of entries that the retention keeps. The partition has ten times as many values.
const KEPT: u64 = 16;

/// A large partition on three nodes, one of which is cut off.
struct Absence {
    cluster: Cluster,
    leader: Group,
    /// The node indexes of the connected follower and of the isolated one.
    stays: usize,
    away: usize,
    /// The first index that the isolated follower lacks.
    lacks: u64,
}

impl Absence {
    async fn begin(away_max: Duration) -> Self {
        let bytes_per_group = 2 * KEPT * VALUE_BYTES as u64;
        let retention = LogRetention {
            bytes_per_group,
            entries_per_group: KEPT,
            every_ms: 5,
            ..LogRetention::default()
        };
        let cluster = Cluster::start_with(3, retention).await;
        let leader = cluster.leader().await;
        let stays = (cluster.place_of(&leader) + 1) % 3;
        let away = (cluster.place_of(&leader) + 2) % 3;
        write(&leader, "old", 10 * KEPT).await;
        let lacks = leader.status().last_next;
        eventually("all have everything", async || {
            leader.status().caught_up.contains(&cluster.nodes[away].id)
        })
        .await;
        for groups in cluster.groups.iter().flatten() {
            groups.flush().await.expect("flushes");
            groups.keep_log_for_catch_up(away_max);
            groups.note_peer_disks(&[(cluster.nodes[away].id, 0)]);
        }
        cluster.wires.cut(cluster.nodes[away].id, true);
        Self { cluster, leader, stays, away, lacks }
    }

    fn node(&self) -> NodeId {
        self.cluster.nodes[self.away].id
    }

    /// Writes five times as many entries as the retention keeps, and waits until both connected
    /// nodes keep their logs beyond the retention limit.
    async fn write_on(&self) {
        write(&self.leader, "new", 5 * KEPT).await;
        for at in [self.cluster.place_of(&self.leader), self.stays] {
            eventually("it keeps its log", async || {
                self.cluster.groups(at).laggards.lock().raised_bytes.is_some()
            })
            .await;
            assert!(
                self.cluster.group(at).log().first_index() <= self.lacks,
                "node {at} has trimmed"
            );
        }
    }

    async fn is_given_up_at(&self, at: usize) {
        eventually("the log is trimmed", async || {
            self.cluster.group(at).log().first_index() > self.lacks
        })
        .await;
    }

    /// Reconnects the node, and returns how many snapshot chunks it has received.
    async fn end(&self) -> u64 {
        self.cluster.wires.cut(self.node(), false);
        let version = self.cluster.write("last", "v").await.version;
        let returned = self.cluster.group(self.away);
        eventually("it catches up", async || get(&returned, &seen(version), "last").await.is_ok())
            .await;
        self.cluster.groups(self.away).snapshot_stats().received_chunks
    }
}

async fn write(leader: &Group, prefix: &str, count: u64) {
    for i in 0..count {
        leader
            .write(put(&format!("{prefix}{i}"), &"v".repeat(VALUE_BYTES), None))
            .await
            .expect("writes");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_short_absence_needs_no_snapshot_even_under_a_new_leader() {
    let absence = Absence::begin(Duration::from_secs(600)).await;
    absence.write_on().await;
    let cluster = &absence.cluster;
    let successor = absence.cluster.nodes[absence.stays].id;
    cluster
        .on_leader("the hand-over", async |leader| leader.transfer_leader(successor).await)
        .await;
    assert_eq!(absence.end().await, 0);
    absence.is_given_up_at(absence.stays).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_that_is_larger_than_the_partition_is_not_kept() {
    let absence = Absence::begin(Duration::from_secs(600)).await;
    absence.write_on().await;
    // This write is rejected during apply, so it grows the log but not the partition.
    let mut nothing = put("k", &"v".repeat(20 * KEPT as usize * VALUE_BYTES), None);
    nothing.epoch.bounds += 1;
    absence.leader.write(nothing).await.expect_err("its epoch is wrong");
    absence.is_given_up_at(absence.stays).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_is_not_kept_on_a_full_disk() {
    let absence = Absence::begin(Duration::from_secs(600)).await;
    absence.write_on().await;
    let leader = absence.cluster.place_of(&absence.leader);
    for at in [leader, absence.stays] {
        absence.cluster.nodes[at].log_full.store(true, Ordering::SeqCst);
        absence.is_given_up_at(at).await;
        absence.cluster.nodes[at].log_full.store(false, Ordering::SeqCst);
    }
    assert!(absence.end().await > 0, "it gets a snapshot");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_is_not_kept_for_a_node_that_stays_away() {
    let absence = Absence::begin(Duration::from_millis(100)).await;
    write(&absence.leader, "new", 5 * KEPT).await;
    absence.is_given_up_at(absence.cluster.place_of(&absence.leader)).await;
    absence.is_given_up_at(absence.stays).await;
}

/// Starts a single voter whose log always exceeds its size limit, and begins a two-second snapshot
/// transfer to a learner.
async fn slow_transfer(keeps_log: bool) -> (Cluster, Group, ReplicaId) {
    slow_transfer_within(1024, keeps_log).await
}

async fn slow_transfer_within(node_bytes: u64, keeps_log: bool) -> (Cluster, Group, ReplicaId) {
    let retention = LogRetention { node_bytes, every_ms: 5, ..LogRetention::default() };
    let snapshots = SnapshotOptions { bytes_per_second: 256 * 1024, ..SnapshotOptions::default() };
    let mut cluster = Cluster::start_as(1, retention, snapshots).await;
    let leader = cluster.leader().await;
    // Write more than `LAG_MAX_PRESSED` entries, because the log is kept anyway for a learner that
    // lacks fewer.
    for i in 0..1100 {
        leader.write(put(&format!("k{i}"), &"v".repeat(512), None)).await.expect("writes");
    }
    if keeps_log {
        cluster.groups(0).keep_log_for_catch_up(Duration::from_secs(600));
    }
    let replica = begin_transfer(&mut cluster, &leader, 2).await;
    (cluster, leader, replica)
}

/// Adds a learner on a new node, and waits until it has accepted a snapshot.
async fn begin_transfer(cluster: &mut Cluster, leader: &Group, node: u64) -> ReplicaId {
    let at = cluster.add_node(node).await;
    let replica = cluster.join(leader, at).await;
    cluster.add_learner(replica, NodeId(node)).await;
    eventually("the transfer is under way", async || leader.outgoing().floor().is_some()).await;
    replica
}

/// Fills more than four log segments with writes that are rejected during apply, so that the
/// partition does not grow.
async fn outgrow_log(leader: &Group) {
    for _ in 0..12 {
        let mut rejected = put("k", &"v".repeat(512 * VALUE_BYTES), None);
        rejected.epoch.bounds += 1;
        leader.write(rejected).await.expect_err("its epoch is wrong");
    }
}

/// Writes a little during a transfer, and checks that the transfer completes without a further
/// attempt.
async fn assert_transfer_survives_writes(cluster: &Cluster, leader: &Group, replica: ReplicaId) {
    let failed = cluster.groups(0).snapshot_stats().failed;
    write(leader, "new", 2).await;
    cluster.caught_up(replica).await;
    assert_eq!(
        (
            cluster.groups(0).snapshot_stats().failed,
            cluster.groups(cluster.nodes.len() - 1).snapshot_stats().installed
        ),
        (failed, 1)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_size_limit_below_one_segment_does_not_abandon_a_transfer() {
    let (cluster, leader, replica) = slow_transfer(false).await;
    assert_transfer_survives_writes(&cluster, &leader, replica).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn segments_that_wait_to_be_recycled_do_not_abandon_a_transfer() {
    // The first transfer keeps the log from being trimmed during a burst of writes. When the
    // transfer ends, all segments of that burst become unneeded at once.
    let (mut cluster, leader, first) = slow_transfer(true).await;
    outgrow_log(&leader).await;
    cluster.caught_up(first).await;
    eventually("the burst is purged", async || {
        cluster.groups(0).log_reader().needed_bytes() <= 1 << 20
    })
    .await;
    cluster.groups(0).laggards.lock().away_max = None;
    let second = begin_transfer(&mut cluster, &leader, 3).await;
    assert_transfer_survives_writes(&cluster, &leader, second).await;
    assert!(
        cluster.groups(0).log_reader().segments() > 4,
        "the segments were recycled, so this test shows nothing"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_keeps_the_log_that_follows_it() {
    let (cluster, leader, replica) = slow_transfer(true).await;
    outgrow_log(&leader).await;
    eventually("it keeps its log", async || {
        cluster.groups(0).laggards.lock().raised_bytes.is_some()
    })
    .await;
    let failed = cluster.groups(0).snapshot_stats().failed;
    cluster.caught_up(replica).await;
    assert_eq!(
        (cluster.groups(0).snapshot_stats().failed, cluster.groups(1).snapshot_stats().installed),
        (failed, 1)
    );
}

/// A relocation holds up all writes of the node, which a healthy one must be spared.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_entries_that_a_transfer_keeps_are_not_relocated() {
    let (cluster, leader, _) = slow_transfer_within(2 << 20, false).await;
    let groups = cluster.groups(0);
    write(&leader, "new", 1).await;
    let newest = groups.log_reader().last_index(leader.partition()).expect("has entries");

    // Another group takes the log beyond its limit, and leaves no live entry.
    let group = PartitionId(9);
    for index in 0..10 {
        let entry = Record::Entry {
            group,
            index,
            head: Bytes::new(),
            body: vec![0; 500 * VALUE_BYTES].into(),
        };
        groups.queue.push_and_wait(vec![entry, Record::Forget { group }]).await.expect("writes");
    }

    eventually("the log is within its limit", async || {
        groups.log_reader().needed_bytes() <= 2 << 20
    })
    .await;
    assert_eq!(
        groups.log_reader().segment_of(leader.partition(), newest),
        None,
        "the entry was moved, not purged"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_whose_log_is_gone_is_not_finished() {
    let (cluster, leader, replica) = slow_transfer(false).await;
    outgrow_log(&leader).await;
    cluster.caught_up(replica).await;
    assert!(cluster.groups(0).snapshot_stats().failed > 0);
    assert_eq!(
        cluster.groups(1).snapshot_stats().installed,
        1,
        "the outdated snapshot was installed too"
    );
}
