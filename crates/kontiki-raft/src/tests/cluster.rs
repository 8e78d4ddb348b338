//! Tests three nodes in one process, with the real log, the real state machine and openraft.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use kontiki_types::partition::Incarnation;
use kontiki_types::{
    CallError, ClusterId, Descriptor, KeyRange, Level, NodeId, PartitionId, Read, ReadLevel,
    Reject, ReplicaId, RequestId, Retry, StoreId, Token, Version,
};
use tokio::time::Instant;

use crate::base::codec;
use crate::testing::Wires;
use crate::testing::cluster::{
    Cluster, PARTITION, TestNode, WAIT, config, eventually, get, put, seen,
};
use crate::{Envelope, Group, Groups, LogRetention, TransportError};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_are_read_everywhere_at_their_level() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let written = leader.write(put("k", "v", None)).await.expect("writes");
    assert_eq!(get(&leader, &ReadLevel::Linearizable, "k").await.expect("reads"), Some("v".into()));

    let mut token = Token::default();
    token.observe(PARTITION, written.version);
    for group in cluster.running() {
        assert_eq!(
            get(&group, &ReadLevel::AtLeast(token.clone()), "k").await.expect("reads"),
            Some("v".into())
        );
        if !group.is_leader() {
            let error =
                get(&group, &ReadLevel::Linearizable, "k").await.expect_err("only the leader");
            assert!(
                matches!(error, CallError::Retry(Retry::NotLeader { leader: Some(_), .. })),
                "{error:?}"
            );
            let error = group.write(put("k", "w", None)).await.expect_err("only the leader");
            assert!(matches!(error, CallError::Retry(Retry::NotLeader { .. })), "{error:?}");
        }
    }

    let snapshot = ReadLevel::Snapshot(written.version);
    leader.write(put("k", "later", None)).await.expect("writes");
    assert_eq!(get(&leader, &snapshot, "k").await.expect("reads"), Some("v".into()));

    // The partition's clock will not reach this version by itself, because the caller has to
    // advance it. So the read must fail with `VersionInFuture` before the caller's timeout.
    let ahead = Version(written.version.0 + (1_000 << 16));
    for group in cluster.running() {
        let error = get(&group, &ReadLevel::Snapshot(ahead), "k")
            .await
            .expect_err("the clock was not moved");
        assert!(matches!(error, CallError::Reject(Reject::VersionInFuture { .. })), "{error:?}");
    }

    leader.advance_clock(ahead).await.expect("moves");
    for group in cluster.running() {
        assert_eq!(
            get(&group, &ReadLevel::Snapshot(ahead), "k").await.expect("reads"),
            Some("later".into())
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_writes_are_packed_into_few_entries() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let before = leader.status().last_next;
    let writes = (0..500).map(|i| {
        let leader = leader.clone();
        tokio::spawn(async move { leader.write(put(&format!("k{i}"), "v", None)).await })
    });
    for write in futures::future::join_all(writes).await {
        write.expect("ran").expect("writes");
    }
    let entries = leader.status().last_next - before;
    assert!(entries < 250, "500 writes took {entries} entries");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_after_fail_over_gets_the_first_reply() {
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let session = leader.open_session().await.expect("opens");
    let request = RequestId { session, sequence: 1, acknowledged_below: 1 };
    let first = leader.write(put("k", "v", Some(request))).await.expect("writes");
    let at = cluster.nodes.iter().position(|node| Some(node.id) == leader.leader()).expect("known");
    cluster.crash(at).await;
    let next = cluster.leader().await;
    let again = next.write(put("k", "v", Some(request))).await.expect("answers");
    assert_eq!(again, first, "the first reply, not a second execution");
    cluster.open(at).await;
    let back = cluster.group(at);
    let mut token = Token::default();
    token.observe(PARTITION, next.write(put("x", "y", None)).await.expect("writes").version);
    assert_eq!(
        get(&back, &ReadLevel::AtLeast(token), "k").await.expect("caught up"),
        Some("v".into())
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_acknowledged_write_survives_a_crash_of_all_nodes() {
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    for i in 0..50 {
        leader.write(put(&format!("k{i}"), "v", None)).await.expect("writes");
    }
    drop(leader);
    for at in 0..3 {
        cluster.crash(at).await;
    }
    for at in 0..3 {
        cluster.open(at).await;
    }
    let leader = cluster.leader().await;
    for i in 0..50 {
        assert_eq!(
            get(&leader, &ReadLevel::Linearizable, &format!("k{i}")).await.expect("reads"),
            Some("v".into()),
            "k{i}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_cut_off_serves_no_linearizable_read() {
    let cluster = Cluster::start().await;
    let old = cluster.leader().await;
    old.write(put("k", "old", None)).await.expect("writes");
    let node = old.leader().expect("known");
    cluster.wires.cut(node, true);

    let others: Vec<Group> =
        cluster.running().filter(|group| group.replica() != old.replica()).collect();
    let mut watch = others[0].leadership();
    let new = tokio::time::timeout(
        WAIT,
        watch.wait_for(|leader| leader.is_some_and(|leader| leader != node)),
    )
    .await;
    let new = new.expect("in time").expect("open").expect("a leader");
    let new = others
        .iter()
        .find(|group| cluster.nodes[cluster.place_of(group)].id == new)
        .expect("one of the others");

    // A new leader accepts no write until a majority has replied to it once.
    let confirmed = new.read(&ReadLevel::Linearizable, &Read::Clock, WAIT).await;
    confirmed.expect("confirmed");
    new.write(put("k", "new", None)).await.expect("writes");
    assert!(
        get(&old, &ReadLevel::Linearizable, "k").await.is_err(),
        "the old leader must not answer"
    );

    let refused = old.write(put("k", "lost", None)).await.expect_err("it has no followers");
    assert!(
        refused.to_string().contains("no majority of p"),
        "the caller is told what is wrong: {refused}"
    );

    let stale = ReadLevel::BoundedStale { age_ms_max: 600_000 };
    assert_eq!(get(&old, &stale, "k").await.expect("answers in a minority"), Some("old".into()));
    assert!(
        get(&old, &ReadLevel::BoundedStale { age_ms_max: 0 }, "k").await.is_err(),
        "but not beyond its bound"
    );

    cluster.wires.cut(node, false);
    let mut token = Token::default();
    token.observe(PARTITION, new.reader().clock());
    assert_eq!(
        get(&old, &ReadLevel::AtLeast(token), "k").await.expect("healed"),
        Some("new".into())
    );
}

/// After SIGSTOP or a network partition, the leader's earlier messages wait in a socket and are
/// read when they are long out of date.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_long_on_its_way_does_not_make_a_follower_look_fresh() {
    let cluster = Cluster::start().await;
    let bound = ReadLevel::BoundedStale { age_ms_max: 400 };
    cluster.write("k", "old").await;

    let leader = cluster.leader().await;
    let follower =
        cluster.running().find(|group| group.replica() != leader.replica()).expect("a follower");
    let groups = cluster.groups(cluster.place_of(&follower));
    eventually("it is young", async || {
        get(&follower, &bound, "k").await.is_ok_and(|value| value == Some("old".into()))
    })
    .await;
    cluster.wires.keep();

    let is_append = |(to, message): &(NodeId, Envelope)| {
        *to == groups.node() && message.kind == codec::kind::APPEND
    };
    eventually("a heartbeat is on its way", async || cluster.wires.kept().iter().any(is_append))
        .await;
    cluster.wires.cut(groups.node(), true);
    let late: Vec<_> = cluster.wires.kept().into_iter().filter(is_append).collect();
    cluster.write("k", "new").await;

    // From now on no read with a bound of 400 ms may return the old value.
    tokio::time::sleep(Duration::from_millis(400)).await;
    for (_, message) in late {
        groups.receive(message.clone()).await.expect("it is from the leader");
        let answers: Vec<_> =
            groups.receive_stream(futures::stream::iter([message]).boxed()).collect().await;
        assert!(matches!(answers[..], [Ok(_)]), "the same, by stream");
        let error = get(&follower, &bound, "k")
            .await
            .expect_err("it cannot know what was written meanwhile");
        assert!(error.to_string().contains("ms stale"), "{error}");
    }

    cluster.wires.cut(groups.node(), false);
    eventually("it is young again", async || {
        get(&follower, &bound, "k").await.is_ok_and(|value| value == Some("new".into()))
    })
    .await;
}

/// A leader without a majority cannot vouch for a follower's freshness, because the other replicas
/// may have elected another leader long ago.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_without_a_majority_keeps_no_follower_fresh() {
    let cluster = Cluster::start_with(5, LogRetention::default()).await;
    cluster.write("k", "v").await;
    let leader = cluster.leader().await;
    let mut others = cluster.running().filter(|group| group.replica() != leader.replica());
    let follower = others.next().expect("a follower");
    for gone in others {
        cluster.wires.cut(cluster.nodes[cluster.place_of(&gone)].id, true);
    }
    let bound = ReadLevel::BoundedStale { age_ms_max: 2000 };
    get(&follower, &bound, "k").await.expect("it is young enough for a while");
    tokio::time::sleep(Duration::from_millis(2200)).await;
    // The leader keeps trying to reach the other replicas, so this follower keeps receiving its
    // messages.
    let until = Instant::now() + Duration::from_millis(1500);
    while Instant::now() < until {
        get(&follower, &bound, "k").await.expect_err("this node does not know what the others do");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let any = ReadLevel::BoundedStale { age_ms_max: 600_000 };
    assert_eq!(
        get(&follower, &any, "k").await.expect("reads"),
        Some("v".into()),
        "a read without a bound is answered"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_whose_core_panicked_says_so_and_leads_no_more() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let planted = leader.raft().with_raft_state(|_| panic!("planted")).await;
    planted.expect_err("the core is gone");
    let mut leadership = leader.leadership();
    let unled = tokio::time::timeout(WAIT, leadership.wait_for(Option::is_none)).await;
    assert!(unled.is_ok(), "it must not go on naming a leader");
    let ended = async {
        while leader.status().fault.is_none() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(WAIT, ended).await.expect("it names its fault");
    let error = leader.write(put("k", "v", None)).await.expect_err("it does not lead");
    assert!(matches!(error, CallError::Retry(Retry::NotLeader { .. })), "{error:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_handed_over_on_request() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    leader.write(put("k", "v", None)).await.expect("writes");
    let to = cluster
        .nodes
        .iter()
        .map(|node| node.id)
        .find(|node| Some(*node) != leader.leader())
        .expect("another");
    leader.transfer_leader(to).await.expect("hands over");
    let now = cluster.leader().await;
    assert_eq!(now.leader(), Some(to));
    let error = now.transfer_leader(NodeId(9)).await.expect_err("no such replica");
    assert!(error.to_string().contains("n9 holds no voting replica"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clock_follows_another_one_that_is_wrong_by_days_but_not_by_years() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    // The wall clock reads `1_700_000_000_000`. Another partition's leader may briefly have been
    // days ahead, and scans must span both partitions.
    for ahead_ms in [1_000, 20 * 24 * 3_600_000] {
        let to = Version::from_ms(1_700_000_000_000 + ahead_ms);
        assert!(leader.advance_clock(to).await.expect("advances") >= to);
    }
    let error = leader
        .advance_clock(Version::from_ms(1_700_000_000_000 + 365 * 24 * 3_600_000))
        .await
        .expect_err("absurd");
    assert!(error.to_string().contains("lies in the future"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_lone_voter_is_never_stale() {
    let node = TestNode::new(1);
    let groups = Groups::open(config(&node, &Wires::default())).await.expect("opens");
    let lone = groups
        .create(Descriptor::new(PARTITION, KeyRange::all(), &[NodeId(1)]))
        .await
        .expect("creates");
    lone.initialize().await.expect("initialises");
    tokio::time::timeout(WAIT, lone.leadership().wait_for(Option::is_some))
        .await
        .expect("in time")
        .expect("runs");
    lone.write(put("k", "v", None)).await.expect("writes");
    // Let some idle time pass, which must not make the replica look stale.
    tokio::time::sleep(Duration::from_millis(50)).await;
    let bound = ReadLevel::BoundedStale { age_ms_max: 0 };
    assert_eq!(get(&lone, &bound, "k").await.expect("reads"), Some("v".into()));
    groups.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_that_ends_before_what_was_applied_is_refused() {
    let node = TestNode::new(1);
    let groups = Groups::open(config(&node, &Wires::default())).await.expect("opens");
    let lone = groups
        .create(Descriptor::new(PARTITION, KeyRange::all(), &[NodeId(1)]))
        .await
        .expect("creates");
    lone.initialize().await.expect("initialises");
    tokio::time::timeout(WAIT, lone.leadership().wait_for(Option::is_some))
        .await
        .expect("in time")
        .expect("runs");
    lone.write(put("k", "v", None)).await.expect("writes");
    groups.flush().await.expect("flushes");
    groups.shutdown().await;
    // Replace the log that holds the entries with a new, empty one.
    let other = TestNode { engine: node.engine.clone(), ..TestNode::new(1) };
    let begun = config(&other, &Wires::default());
    drop(kontiki_storage::log::Log::open(begun.disk, begun.store, begun.log).expect("begins"));
    let Err(fault) = Groups::open(config(&other, &Wires::default())).await else {
        panic!("opened without its log's end")
    };
    assert!(fault.to_string().contains("it ends at nothing, but entry"), "{fault}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_is_gone_is_dialled_at_a_measured_pace() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let gone = [NodeId(1), NodeId(2), NodeId(3)]
        .into_iter()
        .find(|node| leader.leader() != Some(*node))
        .expect("two follow");
    cluster.wires.cut(gone, true);
    let before = cluster.wires.dialled(gone);
    let since = tokio::time::Instant::now();
    while since.elapsed() < Duration::from_secs(1) {
        leader.write(put("k", "v", None)).await.expect("two of three are enough");
    }
    let dialled = cluster.wires.dialled(gone) - before;
    assert!(dialled < 100, "dialled {dialled} times in a second");
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_has_answered_again_waits_for_no_further_backoff() {
    let (cluster, leader, fsync_ms) = super::window::start(0).await;
    fsync_ms.store(5, Ordering::Relaxed);
    let at = (cluster.place_of(&leader) + 1) % 3;
    let follower = cluster.group(at);
    let reaches = async |index: Option<u64>| {
        while follower.log().last_index() < index {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };

    // These writes need several appends, and the absence is long enough for the longest backoff.
    cluster.wires.cut(cluster.nodes[at].id, true);
    let value = "v".repeat(64 * 1024);
    for _ in 0..40 {
        leader.write(put("k", &value, None)).await.expect("two of three are enough");
    }
    tokio::time::sleep(Duration::from_secs(4)).await;
    let first_missed = follower.log().last_index().map(|index| index + 1);
    cluster.wires.cut(cluster.nodes[at].id, false);

    tokio::time::timeout(WAIT, reaches(first_missed)).await.expect("replication resumes");
    let resumed = Instant::now();
    tokio::time::timeout(WAIT, reaches(leader.log().last_index())).await.expect("it catches up");
    assert!(resumed.elapsed() < Duration::from_millis(50), "{:?}", resumed.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_for_others_are_refused() {
    let cluster = Cluster::start().await;
    let groups = cluster.groups[0].as_ref().expect("running");
    let good = envelope(NodeId(2), ReplicaId(2), NodeId(1), ReplicaId(1));
    let wrong = [
        (Envelope { cluster: ClusterId([8; 16]), ..good.clone() }, "of cluster"),
        (Envelope { to_node: NodeId(3), ..good.clone() }, "meant for n3"),
        (Envelope { to_store: StoreId([9; 16]), ..good.clone() }, "meant for store"),
        (Envelope { format: 2, ..good.clone() }, "message format 2"),
        (Envelope { partition: PartitionId(77), ..good.clone() }, "p77 is not open"),
        (Envelope { to_replica: ReplicaId(9), ..good.clone() }, "meant for replica r9"),
        (Envelope { from_node: NodeId(3), ..good.clone() }, "lives on n2"),
        (
            Envelope { kind: 1, payload: Bytes::from_static(b"\x01junk"), ..good.clone() },
            "does not parse",
        ),
        (good, "message kind 99"),
    ];
    for (message, expected) in wrong {
        let Err(TransportError::Rejected { why, .. }) = groups.receive(message).await else {
            panic!("{expected}: not refused")
        };
        assert!(why.contains(expected), "{why}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_lost_what_it_acknowledged_is_reported_and_harms_no_other() {
    let mut cluster = Cluster::start().await;
    // On a busy machine the leader may change, so several attempts may be needed. A new leader
    // probes each follower's log afresh, and does not notice the lost entries.
    for _ in 0..5 {
        let leader = cluster.leader().await;
        let Some((node, why)) = lose_what_was_acknowledged(&mut cluster, &leader).await else {
            continue;
        };
        assert!(why.contains("older copy") && why.contains(&node.to_string()), "{why}");
        let fault = leader.status().fault;
        assert!(fault.is_none(), "the leader's replica lives: {fault:?}");
        cluster.write("k", "newest").await;
        let leader = cluster.leader().await;
        assert_eq!(
            get(&leader, &ReadLevel::Linearizable, "k").await.expect("reads"),
            Some("newest".into())
        );
        return;
    }
    panic!("the leader changed each time");
}

/// A connection never duplicates messages, but a sender that reconnects resends the unanswered
/// ones. Any message may therefore arrive again, and late.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_that_come_once_more_and_late_change_nothing() {
    let mut cluster = Cluster::start().await;
    cluster.wires.keep();

    for round in 0..3 {
        for number in 0..10 {
            cluster.write(&format!("k{number}"), &format!("{round}")).await;
        }
        // Force a new leader and term, so that the old leader's messages become outdated.
        let leader = cluster.leader().await;
        let at = cluster.place_of(&leader);
        drop(leader);
        cluster.crash(at).await;
        cluster.write("between", &format!("{round}")).await;
        cluster.open(at).await;
    }

    let last = cluster.write("last", "written").await.version;
    let messages = cluster.wires.kept();
    let kinds = [codec::kind::APPENDS, codec::kind::VOTE];
    for kind in kinds {
        assert!(
            messages.iter().any(|(_, message)| message.kind == kind),
            "no message of kind {kind} was sent"
        );
    }

    // Replay the messages in their original order, then in reverse.
    for (to, message) in messages.iter().chain(messages.iter().rev()) {
        let at = cluster.nodes.iter().position(|node| node.id == *to).expect("one of the three");
        if matches!(message.kind, codec::kind::APPEND | codec::kind::APPENDS) {
            let again = futures::stream::iter([message.clone()]).boxed();
            drop(cluster.groups(at).receive_stream(again).collect::<Vec<_>>().await);
        }
        // A refusal is an acceptable reply too.
        drop(cluster.groups(at).receive(message.clone()).await);
    }

    for group in cluster.running() {
        assert!(group.status().fault.is_none(), "{:?}", group.status().fault);
        assert_eq!(get(&group, &seen(last), "last").await.expect("reads"), Some("written".into()));
        for number in 0..10 {
            assert_eq!(
                get(&group, &seen(last), &format!("k{number}")).await.expect("reads"),
                Some("2".into())
            );
        }
    }
    cluster.write("after", "v").await;
}

/// Restores an older copy of a follower's directory and waits until the leader reports it. Returns
/// `None` if the leader loses its leadership.
async fn lose_what_was_acknowledged(
    cluster: &mut Cluster,
    leader: &Group,
) -> Option<(NodeId, String)> {
    let at =
        cluster.nodes.iter().position(|node| Some(node.id) != leader.leader()).expect("a follower");
    cluster.stop(at).await;
    let backup = cluster.nodes[at].copy();
    cluster.open(at).await;

    // The follower itself acknowledges an entry that the backup lacks.
    let written = leader.write(put("k", "new", None)).await.ok()?.version;
    assert_eq!(
        get(&cluster.group(at), &seen(written), "k").await.expect("there"),
        Some("new".into())
    );

    // Wait until the leader has the acknowledgement, because an unacknowledged entry does not count
    // as lost.
    let replica = cluster.group(at).replica();
    eventually("it is acknowledged", async || {
        !leader.is_leader() || leader.membership().lag(replica) == Some(0)
    })
    .await;
    cluster.stop(at).await;
    cluster.nodes[at] = backup;
    cluster.open(at).await;

    let reported = async {
        loop {
            let status = leader.status();
            match status.reverted.first() {
                Some(reported) => return Some(reported.clone()),
                None if !leader.is_leader() => return None,
                // A new append makes the follower contradict its earlier acknowledgement.
                None => drop(leader.write(put("other", "v", None)).await),
            }
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(WAIT, reported).await.expect("the loss is seen")
}

/// Builds a message of an unknown kind between two replicas.
pub(crate) fn envelope(
    from_node: NodeId,
    from_replica: ReplicaId,
    to_node: NodeId,
    to_replica: ReplicaId,
) -> Envelope {
    Envelope {
        cluster: ClusterId([7; 16]),
        from_node,
        from_store: StoreId::default(),
        from_incarnation: Incarnation::UNKNOWN,
        from_level: Level::NEWEST,
        to_node,
        to_store: StoreId::default(),
        to_incarnation: Incarnation::UNKNOWN,
        partition: PARTITION,
        from_replica,
        to_replica,
        kind: 99,
        format: 1,
        payload: Bytes::new(),
        attachments: vec![],
    }
}
