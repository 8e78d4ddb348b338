//! Tests trimming logs that are in use, on nodes that crash.

use std::sync::atomic::Ordering;

use kontiki_storage::log::Record;
use kontiki_types::limits::APPENDS_UNANSWERED_MAX;
use kontiki_types::read::ReadData;
use kontiki_types::reshape::Split;
use kontiki_types::{
    Descriptor, KeyRange, NamespaceId, NodeId, Op, PartitionId, Read, ReadLevel, key,
};
use openraft::storage::RaftLogStorage;

use crate::base::type_config::{LeaderId, LogId};
use crate::testing::Part;
use crate::testing::cluster::{Cluster, WAIT, descriptor_on, eventually, get, put, seen, user};
use crate::{Group, Groups, LogRetention};

/// Returns a retention that trims at nearly every check.
fn eager() -> LogRetention {
    LogRetention { entries_per_group: 16, every_ms: 5, ..LogRetention::default() }
}

fn purged(group: &Group) -> u64 {
    use openraft::async_runtime::watch::WatchReceiver;
    group.raft().metrics().borrow_watched().purged.map_or(0, |id| id.index)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_replica_trims_its_log_and_nothing_is_lost() {
    let mut cluster = Cluster::start_with(3, eager()).await;
    let leader = cluster.leader().await;
    for i in 0..200 {
        leader.write(put(&format!("k{i}"), "v", None)).await.expect("writes");
    }

    eventually("all three have trimmed", async || {
        cluster.running().all(|group| purged(&group) > 100)
    })
    .await;
    for groups in cluster.groups.iter().flatten() {
        let stats = groups.log_stats();
        assert!(
            stats.entries <= 116
                && stats.trims > 0
                && stats.flushes > 0
                && stats.flushed_ago_ms.is_some(),
            "{stats:?}"
        );
        for group in groups.all() {
            let applied = group.progress().applied().0;
            let durable = group.progress().durable().0;
            assert!(
                Some(purged(&group)) <= durable.map(|id| id.index) && durable <= applied,
                "purged <= durable <= applied"
            );
        }
    }
    drop(leader);

    // Every engine loses all its unflushed data.
    for at in 0..3 {
        cluster.crash_keeping(at, 0).await;
    }

    for at in 0..3 {
        cluster.open(at).await;
    }

    let leader = cluster.leader().await;
    for i in 0..200 {
        assert_eq!(
            get(&leader, &ReadLevel::Linearizable, &format!("k{i}")).await.expect("reads"),
            Some("v".into()),
            "k{i}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_old_is_trimmed_however_little_it_is() {
    let cluster = Cluster::start_with(
        1,
        LogRetention { age_ms: 1000, every_ms: 5, ..LogRetention::default() },
    )
    .await;
    let leader = cluster.leader().await;
    for i in 0..10 {
        leader.write(put(&format!("k{i}"), "v", None)).await.expect("writes");
    }
    let last = leader.status().last_next - 1;
    eventually("its age alone is enough", async || purged(&leader) >= last).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_crashes_while_it_trims_comes_back_whole() {
    let mut cluster = Cluster::start_with(1, eager()).await;
    let mut written = 0;
    for round in 0..8u64 {
        let leader = cluster.leader().await;
        for _ in 0..40 {
            leader.write(put(&format!("k{written}"), "v", None)).await.expect("writes");
            written += 1;
        }
        drop(leader);
        // Crash at an arbitrary point. `round` determines how much unflushed data the engine keeps.
        cluster.crash_keeping(0, round).await;
        cluster.open(0).await;
    }
    let leader = cluster.leader().await;
    assert!(purged(&leader) > 0, "it has trimmed");
    for i in 0..written {
        assert_eq!(
            get(&leader, &ReadLevel::Linearizable, &format!("k{i}")).await.expect("reads"),
            Some("v".into()),
            "k{i}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_is_close_is_waited_for_and_one_that_is_silent_is_not() {
    let cluster = Cluster::start_with(
        3,
        LogRetention { entries_per_group: 64, every_ms: 5, ..LogRetention::default() },
    )
    .await;
    let leader = cluster.leader().await;
    let behind =
        cluster.running().find(|group| group.replica() != leader.replica()).expect("a follower");
    let node = cluster.nodes[cluster.place_of(&behind)].id;

    for i in 0..30 {
        leader.write(put(&format!("a{i}"), "v", None)).await.expect("writes");
    }

    let at = leader.write(put("k", "v", None)).await.expect("writes").version;
    get(&behind, &seen(at), "k").await.expect("it is there");
    let has = leader.status().last_next;
    cluster.wires.cut(node, true);
    let other = cluster
        .running()
        .find(|group| group.replica() != leader.replica() && group.replica() != behind.replica());
    let other = other.expect("the third");

    // The log now exceeds the retention in total, but the isolated follower lacks fewer entries
    // than the retention keeps.
    for i in 0..50 {
        leader.write(put(&format!("b{i}"), "v", None)).await.expect("two are enough");
    }
    eventually("the third trims by itself", async || purged(&other) >= has).await;
    assert!(purged(&leader) < has, "the leader keeps what the one that was just cut off lacks");

    // Once its lag exceeds the retention, the isolated follower has to catch up by a snapshot.
    for i in 0..80 {
        leader.write(put(&format!("c{i}"), "v", None)).await.expect("two are enough");
    }
    eventually("the leader goes on without it", async || purged(&leader) > has).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_whose_open_stream_falls_behind_a_purge_gets_a_snapshot() {
    let cluster = Cluster::start_with(3, eager()).await;
    let leader = cluster.leader().await;
    let behind =
        cluster.running().find(|group| group.replica() != leader.replica()).expect("a follower");
    let at = leader.write(put("k", "old", None)).await.expect("writes").version;
    get(&behind, &seen(at), "k").await.expect("its stream is open");

    // Heartbeats still arrive. The stream stays open, and sends nothing more once its window is
    // full.
    let stream = (
        cluster.nodes[cluster.place_of(&leader)].id,
        cluster.nodes[cluster.place_of(&behind)].id,
        Part::Streams,
    );
    let sent_at_most = leader.status().last_next + 2 * APPENDS_UNANSWERED_MAX as u64;
    cluster.wires.hold(stream, true);
    eventually("the leader wants to purge entries that it has not sent", async || {
        leader.write(put("k", "new", None)).await.expect("two are enough");
        leader.acknowledged().kept_from() > sent_at_most + 1
    })
    .await;
    // Just after openraft has replaced a replication stream, it may purge entries that the old
    // stream still needs. That moment is hard to hit, so the test purges the entries directly.
    let applied = leader.progress().applied().0.expect("it has applied entries");
    leader.log().clone().purge(LogId { index: sent_at_most, ..applied }).await.expect("purges");
    cluster.wires.hold(stream, false);
    eventually("the follower catches up", async || behind.status().last_next > sent_at_most).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_group_does_not_keep_the_log_from_being_recycled() {
    let retention = LogRetention { node_bytes: 4 << 20, every_ms: 5, ..LogRetention::default() };
    let cluster = Cluster::start_with(1, retention).await;
    let busy = cluster.leader().await;
    let elsewhere = KeyRange::namespace(NamespaceId(9));
    let idle = Descriptor { id: PartitionId(3), range: elsewhere, ..descriptor_on(1) };
    let idle = cluster.groups(0).create(idle).await.expect("creates");
    idle.initialize().await.expect("initialises");

    let led = |leader: &Option<NodeId>| leader.is_some();
    tokio::time::timeout(WAIT, idle.leadership().wait_for(led))
        .await
        .expect("in time")
        .expect("runs");
    let mut one = put("idle", "v", None);
    one.ops = vec![Op::Put { key: key::internal(NamespaceId(9), b"idle"), value: "v".into() }];
    idle.write(one).await.expect("writes");

    let large = "x".repeat(256 * 1024);
    for _ in 0..80 {
        busy.write(put("k", &large, None)).await.expect("writes");
    }

    eventually("old segments go", async || {
        busy.write(put("k", &large, None)).await.expect("writes");
        cluster.groups(0).log_stats().size_bytes <= 6 << 20
    })
    .await;
    assert_eq!(
        cluster.groups(0).log_reader().footprint(PartitionId(3)),
        None,
        "the idle group was trimmed"
    );

    let read = Read::Get { keys: vec![key::internal(NamespaceId(9), b"idle")] };
    let read = idle.read(&ReadLevel::Linearizable, &read, WAIT).await.expect("reads");
    assert!(matches!(&read.data, ReadData::Values(rows) if rows[0].is_some()), "{read:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn groups_that_cannot_be_trimmed_keep_their_entries_but_not_the_old_segments() {
    let retention = LogRetention { node_bytes: 4 << 20, every_ms: 5, ..LogRetention::default() };
    let mut cluster = Cluster::start_with(1, retention).await;
    let (stopped, unopened) = (PartitionId(3), PartitionId(4));
    let entries = |groups: &Groups| {
        [stopped, unopened]
            .map(|id| groups.log_reader().read(id, 0..u64::MAX, usize::MAX).expect("reads"))
    };
    let groups = cluster.groups(0).clone();

    let group =
        Descriptor { id: stopped, range: KeyRange::namespace(NamespaceId(9)), ..descriptor_on(1) };
    let group = groups.create(group).await.expect("creates");
    group.initialize().await.expect("initialises");
    eventually("it takes an entry", async || group.open_session().await.is_ok()).await;
    groups.stop_diverged(&group, "a test says so");
    eventually("it stops", async || group.fault().is_some()).await;
    let entry =
        Record::Entry { group: unopened, index: 7, head: "head".into(), body: "body".into() };
    groups.queue.push_and_wait(vec![entry]).await.expect("writes");
    let before = entries(&groups);
    assert!(before.iter().all(|entries| !entries.is_empty()));

    let large = "x".repeat(256 * 1024);
    eventually("the log has left its first segments more than once", async || {
        cluster.write("k", &large).await;
        groups.log_reader().segment_range().is_some_and(|(oldest, _)| oldest > 10)
    })
    .await;

    drop((group, groups));
    cluster.crash(0).await;
    cluster.open(0).await;
    // A sole voter may elect itself, and so append an entry, before its mark stops it again.
    for (after, before) in entries(cluster.groups(0)).iter().zip(&before) {
        assert_eq!(after.get(..before.len()), Some(&before[..]));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_group_is_trimmed_with_a_busy_one_unless_a_replica_is_absent() {
    let retention =
        LogRetention { bytes_per_group: 1 << 20, every_ms: 5, ..LogRetention::default() };
    let cluster = Cluster::start_with(3, retention).await;
    let groups = cluster.groups(0);
    let idle = PartitionId(2);
    cluster.write("idle", "v").await;

    let busy = Descriptor {
        id: PartitionId(3),
        range: KeyRange::namespace(NamespaceId(9)),
        ..descriptor_on(1)
    };
    let busy = groups.create(busy).await.expect("creates");
    busy.initialize().await.expect("initialises");
    tokio::time::timeout(WAIT, busy.leadership().wait_for(Option::is_some))
        .await
        .expect("in time")
        .expect("runs");
    let mut large = put("k", "v", None);
    large.ops =
        vec![Op::Put { key: key::internal(NamespaceId(9), b"k"), value: vec![0; 200_000].into() }];
    let oldest_segment =
        |partition| groups.log_reader().footprint(partition).map(|kept| kept.segment);

    groups.note_peer_disks(&[(NodeId(2), 1), (NodeId(3), 0)]);
    eventually("the busy group has left the first segments", async || {
        busy.write(large.clone()).await.expect("writes");
        oldest_segment(busy.partition()) > Some(2)
    })
    .await;
    assert_eq!(oldest_segment(idle), Some(1), "n3 may lack these entries");

    groups.note_peer_disks(&[(NodeId(2), 1), (NodeId(3), 1)]);
    eventually("the idle group has left them too", async || {
        busy.write(large.clone()).await.expect("writes");
        assert!(groups.log_stats().size_bytes < 100 << 20, "the log is far from its size limit");
        oldest_segment(idle) != Some(1)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_replicas_of_a_child_vote_for_its_first_without_any_message() {
    let cluster = Cluster::start_patient().await;
    let leader = cluster.leader().await;
    let child = PartitionId(3);
    let epoch = leader.descriptor().epoch;
    cluster.wires.silence(Some(child));
    leader
        .split(Split { epoch, at: user("m"), child_is_left: false, child, first: NodeId(2) })
        .await
        .expect("splits");
    for at in 0..3 {
        let group = cluster.groups(at).await_open(child, WAIT).await.expect("born");
        let first = LeaderId { term: 2, node_id: group.descriptor().replicas[0].id.0 };
        eventually("it votes", async || {
            group.log().vote().is_some_and(|vote| vote.leader_id == first)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_child_that_the_map_announces_first_opens_without_a_flush() {
    let cluster = Cluster::start_patient().await;
    let leader = cluster.leader().await;
    let child = PartitionId(3);
    let epoch = leader.descriptor().epoch;
    let at = cluster.place_of(&leader);
    let groups = cluster.groups(at);
    let unopened = groups.hold_opening(child).await;
    // Queue for the lock ahead of the split's own task.
    let mut creating = Box::pin(
        groups.create_empty(Descriptor::new(child, KeyRange::default(), &[]), leader.replica()),
    );
    assert!(futures::poll!(&mut creating).is_pending());
    leader
        .split(Split { epoch, at: user("m"), child_is_left: false, child, first: leader.node() })
        .await
        .expect("splits");
    cluster.nodes[at].unflushable.store(true, Ordering::SeqCst);
    drop(unopened);
    assert_eq!(creating.await.expect("opens").descriptor().range.start, user("m"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_parent_keeps_its_log_until_its_child_has_committed() {
    let cluster =
        Cluster::start_with(3, LogRetention { age_ms: 1, every_ms: 5, ..LogRetention::default() })
            .await;
    let leader = cluster.leader().await;
    let child = PartitionId(3);
    let epoch = leader.descriptor().epoch;
    cluster.wires.silence(Some(child));
    let groups = cluster.groups(cluster.place_of(&leader));
    let unopened = groups.hold_opening(child).await;
    leader
        .split(Split { epoch, at: user("m"), child_is_left: false, child, first: leader.node() })
        .await
        .expect("splits");
    let split_at = leader.status().last_next - 1;

    // Create an unrelated group, not adjacent to the split's new partition. Its log shows that the
    // node keeps trimming in the meantime.
    let elsewhere =
        KeyRange::new(key::internal(NamespaceId(9), b""), key::internal(NamespaceId(10), b""));
    let other = groups
        .create(Descriptor::new(PartitionId(9), elsewhere, &[leader.node()]))
        .await
        .expect("creates");
    other.initialize().await.expect("initialises");
    let keeps_its_split = async || {
        for _ in 0..2 {
            eventually("it takes an entry", async || other.open_session().await.is_ok()).await;
            let last = other.status().last_next - 1;
            eventually("it trims", async || purged(&other) >= last).await;
        }
        purged(&leader) < split_at
    };
    assert!(
        keeps_its_split().await,
        "the parent has trimmed its split away before its child was open"
    );
    drop(unopened);
    groups.await_open(child, WAIT).await.expect("born");
    assert!(keeps_its_split().await, "the parent has trimmed its split away");
    cluster.wires.silence(None);
    eventually("the parent trims", async || purged(&leader) >= split_at).await;
}
