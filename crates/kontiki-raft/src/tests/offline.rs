//! Tests reading the disk of a stopped node.

use std::sync::Arc;

use kontiki_storage::disk::FileDisk;
use kontiki_storage::log::LogOptions;
use kontiki_types::{NodeId, ReplicaId, StoreId};

use crate::testing::cluster::{Cluster, PARTITION, TestNode};
use crate::tests::membership::begin_joint;
use crate::{FoundReplica, LogEnd, Offline};

fn found(node: &TestNode) -> FoundReplica {
    let disk = Arc::new(FileDisk::open(node.dir.path()).expect("a directory"));
    let options = LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() };
    let offline = Offline::open(disk, StoreId([node.id.0 as u8; 16]), options, node.engine.clone())
        .expect("opens what a node has left");
    assert_eq!(offline.partitions().expect("lists"), [PARTITION]);
    offline.found(PARTITION).expect("readable")
}

#[test]
fn what_the_later_leader_of_a_term_wrote_is_newer_than_a_longer_log() {
    let end = |term, leader, index| LogEnd { term, leader: ReplicaId(leader), index };
    let in_order =
        [end(0, 0, 0), end(3, 2, 90), end(4, 1, 80), end(4, 3, 70), end(4, 3, 71), end(5, 1, 60)];
    assert!(in_order.is_sorted_by(|a, b| a < b), "{in_order:?}");
}

/// The descriptor does not reflect a membership change until it is complete. The voters must be
/// those that an election would use.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_votes_is_read_from_the_end_of_the_log() {
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    cluster.write("k", "v").await;
    let gone =
        cluster.running().find(|group| group.replica() != leader.replica()).expect("a follower");
    begin_joint(&leader, &gone).await;

    let at = cluster.place_of(&leader);
    let leader_id = leader.replica();
    let gone_id = gone.replica();
    drop((leader, gone));

    // The entry need not be applied, because a joint membership takes effect as soon as it is in
    // the log.
    cluster.crash_keeping(at, 0).await;
    let found = found(&cluster.nodes[at]);
    let ids: Vec<Vec<ReplicaId>> =
        found.voters.iter().map(|set| set.keys().copied().collect()).collect();
    let all: Vec<ReplicaId> = (1..=3).map(ReplicaId).collect();
    let fewer: Vec<ReplicaId> = all.iter().copied().filter(|id| *id != gone_id).collect();
    assert_eq!(ids, [all, fewer]);
    assert!(
        found.voters.iter().flatten().all(|(replica, node)| *node == NodeId(replica.0)),
        "{:?}",
        found.voters
    );
    assert_eq!(
        found.descriptor.replicas.iter().filter(|replica| replica.votes()).count(),
        3,
        "the descriptor knows nothing of it"
    );
    assert_eq!(found.last.leader, leader_id);
}
