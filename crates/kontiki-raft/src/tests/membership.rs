//! Tests membership changes during writes.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use futures::FutureExt as _;
use kontiki_types::{CallError, Descriptor, NodeId, Reject, ReplicaId, Retry, Role};

use crate::testing::cluster::{Cluster, descriptor_on, eventually, get, put, seen};
use crate::{Group, LogRetention, MembershipSeen};

fn none() -> BTreeSet<kontiki_types::ReplicaId> {
    BTreeSet::new()
}

/// Puts the group into joint consensus, as an interrupted change leaves it: the first of the two
/// entries is written, but not the second.
pub(crate) async fn begin_joint(leader: &Group, without: &Group) {
    let members = leader.raft().metrics();
    let now = openraft::async_runtime::watch::WatchReceiver::borrow_watched(&members)
        .membership_config
        .membership()
        .clone();
    let all: BTreeSet<u64> = now.voter_ids().collect();
    let fewer: BTreeSet<u64> =
        all.iter().copied().filter(|id| *id != without.replica().0).collect();
    let nodes: std::collections::BTreeMap<_, _> =
        now.nodes().map(|(id, node)| (*id, *node)).collect();
    let joint = crate::base::type_config::Membership::new(vec![all, fewer], nodes).expect("valid");
    let payload = openraft::EntryPayload::Membership(joint.clone());
    leader.raft().append_membership(joint, payload, []).await.expect("appended");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_to_go_hands_over_first() {
    let cluster = Cluster::start().await;
    let old = cluster.leader().await;
    old.write(put("k", "v", None)).await.expect("writes");
    let gone: BTreeSet<_> = [old.replica()].into();
    cluster
        .on_leader("the removal", async |leader| {
            leader.change_voters(&none(), &gone, leader.membership().seen).await
        })
        .await;
    let leader = cluster.leader().await;
    assert_ne!(leader.replica(), old.replica(), "it did not take its own vote away");
    let members = leader.membership();
    assert!(
        !members.is_joint() && !members.votes(old.replica()) && members.voters[0].len() == 2,
        "{members:?}"
    );
    assert!(!members.nodes.contains_key(&old.replica()), "the replica that lost its vote has left");
    let written = cluster.write("k", "w").await.version;
    assert_eq!(get(&leader, &seen(written), "k").await.expect("reads"), Some("w".into()));
    // Repeating the change has no effect.
    leader.change_voters(&none(), &gone, MembershipSeen::default()).await.expect("done already");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_step_that_was_decided_on_another_membership_is_refused() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let before = leader.membership();
    assert!(
        before.committed && before.learners().is_empty() && before.lag(leader.replica()).is_some(),
        "{before:?}"
    );
    let others: Vec<_> =
        before.nodes.keys().copied().filter(|replica| *replica != leader.replica()).collect();
    leader.change_voters(&none(), &[others[0]].into(), before.seen).await.expect("removed");
    let error = leader
        .change_voters(&none(), &[others[1]].into(), before.seen)
        .await
        .expect_err("the guard is old");
    assert!(error.to_string().contains("have changed meanwhile"), "{error}");
    assert!(leader.membership().votes(others[1]));
    let stranger = kontiki_types::ReplicaId(77);
    let error = leader.change_voters(&[stranger].into(), &none(), leader.membership().seen).await;
    assert!(
        matches!(error, Err(CallError::Reject(Reject::Invalid { .. }))),
        "a voter that was never a learner: {error:?}"
    );
    for group in cluster.running().filter(|group| group.replica() != leader.replica()) {
        let error = group.finish_joint(MembershipSeen::default()).await;
        assert!(matches!(error, Err(CallError::Retry(Retry::NotLeader { .. }))), "{error:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_that_was_interrupted_is_finished_by_the_next_leader() {
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let gone =
        cluster.running().find(|group| group.replica() != leader.replica()).expect("a follower");
    begin_joint(&leader, &gone).await;
    assert!(leader.membership().is_joint());
    let at = cluster.place_of(&leader);
    drop(leader);
    cluster.crash(at).await;
    // The new voter set has two members and needs both for a majority, so there is no leader until
    // the crashed one is back.
    cluster.open(at).await;
    let next = cluster.leader().await;
    let left = next.membership();
    assert!(left.is_joint(), "it was not finished by itself: {left:?}");
    cluster.write("k", "a joint group serves").await;
    cluster
        .on_leader("the end", async |leader| leader.finish_joint(leader.membership().seen).await)
        .await;
    let members = cluster.leader().await.membership();
    assert!(
        !members.is_joint() && members.voters[0].len() == 2 && !members.votes(gone.replica()),
        "{members:?}"
    );
    cluster.write("k", "done").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_voter_is_replaced_in_one_joint_change() {
    let mut cluster =
        Cluster::start_with(3, LogRetention { every_ms: 5, ..LogRetention::default() }).await;
    let leader = cluster.leader().await;
    leader.write(put("before", "v", None)).await.expect("writes");

    let dead =
        cluster.running().find(|group| group.replica() != leader.replica()).expect("a follower");
    let gone = dead.replica();
    let gone_at = cluster.place_of(&dead);
    drop(dead);
    cluster.crash(gone_at).await;

    let at = cluster.add_node(4).await;
    let new = cluster.join(&leader, at).await;
    cluster.add_learner(new, cluster.nodes[at].id).await;
    cluster.caught_up(new).await;

    let before = cluster.write("while it joins", "w").await.version;
    let add: BTreeSet<_> = [new].into();
    let remove: BTreeSet<_> = [gone].into();
    let memberships = memberships_of(&leader);
    cluster
        .on_leader("the change", async |leader| {
            leader.change_voters(&add, &remove, leader.membership().seen).await
        })
        .await;

    let now = cluster.leader().await.membership();
    assert!(
        !now.is_joint() && now.votes(new) && !now.votes(gone) && !now.nodes.contains_key(&gone),
        "{now:?}"
    );

    // There are never two or four voters, because the replacement is one joint change that needs
    // both majorities.
    let voters = |sets: &Vec<BTreeSet<u64>>| sets.iter().map(BTreeSet::len).collect::<Vec<_>>();
    let passed: Vec<_> = memberships.await.expect("followed").iter().map(voters).collect();
    assert!(passed.iter().all(|sizes| *sizes == [3] || *sizes == [3, 3]), "{passed:?}");

    // Another of the three original voters dies. The remaining one and the new voter form a
    // majority and have all the data.
    let old = cluster
        .running()
        .map(|group| group.replica())
        .find(|replica| *replica != leader.replica() && *replica != new);
    let old_at = cluster
        .running()
        .find(|group| Some(group.replica()) == old)
        .map(|group| cluster.place_of(&group))
        .expect("runs");
    cluster.crash(old_at).await;
    let written = cluster.write("after", "x").await.version;
    assert!(written > before);

    let newcomer = cluster.group(at);
    for (name, value) in [("before", "v"), ("while it joins", "w"), ("after", "x")] {
        assert_eq!(
            get(&newcomer, &seen(written), name).await.expect("reads"),
            Some(value.into()),
            "{name}"
        );
    }
}

/// Begins to move a follower's replica to a new node, whose replica has caught up as a learner.
/// Returns the leader, the joining and the leaving replica, and the descriptor that cancels the
/// move.
async fn begin_move(cluster: &mut Cluster) -> (Group, ReplicaId, ReplicaId, Descriptor) {
    let at = cluster.add_node(4).await;
    let joining = cluster.join(&cluster.leader().await, at).await;
    cluster.add_learner(joining, NodeId(4)).await;
    cluster.caught_up(joining).await;
    let leader = cluster.leader().await;
    let mut cancelled = Descriptor::clone(&leader.descriptor());
    cancelled.replicas.retain(|replica| replica.id != joining);
    cancelled.epoch.conf += 1;
    let leaving = cancelled
        .replicas
        .iter()
        .find(|replica| replica.id != leader.replica())
        .expect("a follower")
        .id;
    (leader, joining, leaving, cancelled)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_whose_cancellation_is_in_flight_does_not_change_the_voters() {
    let mut cluster = Cluster::start_patient().await;
    let (leader, joining, leaving, cancelled) = begin_move(&mut cluster).await;
    // The cancellation's caller gives up after the first poll.
    assert!(leader.set_descriptor(cancelled.clone()).now_or_never().is_none());
    let promoted =
        leader.change_voters(&[joining].into(), &[leaving].into(), leader.membership().seen).await;
    let error = promoted.expect_err("the cancellation was first");
    assert!(error.to_string().contains("have changed meanwhile"), "{error}");
    assert_eq!(*leader.descriptor(), cancelled);
    assert!(!leader.membership().votes(joining));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_is_not_cancelled_after_the_voter_has_left() {
    let cluster = Cluster::start_patient().await;
    let leader = cluster.leader().await;
    let mut removing = Descriptor::clone(&leader.descriptor());
    let mut cancelled = Descriptor::clone(&leader.descriptor());
    cancelled.epoch.conf = removing.epoch.conf + 2;
    removing.epoch.conf += 1;
    let leaving = removing
        .replicas
        .iter_mut()
        .find(|replica| replica.id != leader.replica())
        .expect("a follower");
    leaving.role = Role::Leaving;
    let remove = [leaving.id].into();
    leader.set_descriptor(removing).await.expect("newer");
    leader.change_voters(&none(), &remove, leader.membership().seen).await.expect("removed");
    let error = leader.set_descriptor(cancelled).await.expect_err("it is too late");
    assert!(error.to_string().contains("has left already"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_whose_voter_change_is_in_flight_is_not_cancelled() {
    let mut cluster = Cluster::start_patient().await;
    let (leader, joining, leaving, cancelled) = begin_move(&mut cluster).await;
    let add = [joining].into();
    let remove = [leaving].into();
    let seen = leader.membership().seen;
    let (promoted, cancellation) = tokio::join!(
        biased;
        leader.change_voters(&add, &remove, seen),
        leader.set_descriptor(cancelled)
    );
    promoted.expect("it was first");
    let error = cancellation.expect_err("the joining replica votes");
    assert!(error.to_string().contains("votes already"), "{error}");
    assert_eq!(leader.descriptor().node_of(joining), Some(NodeId(4)));
}

/// Records every membership that a replica sees until there is a different, non-joint set of three
/// voters.
fn memberships_of(group: &Group) -> tokio::task::JoinHandle<Vec<Vec<BTreeSet<u64>>>> {
    use openraft::async_runtime::watch::WatchReceiver;
    let mut metrics = group.raft().metrics();
    let sets = |metrics: &openraft::RaftMetrics<crate::base::type_config::TypeConfig>| {
        metrics.membership_config.membership().get_joint_config().clone()
    };
    let first = sets(&metrics.borrow_watched());
    tokio::spawn(async move {
        let mut seen = vec![first.clone()];
        loop {
            let now = sets(&metrics.borrow_watched());
            if seen.last() != Some(&now) {
                seen.push(now.clone());
            }
            if (now.len() == 1 && now != first) || metrics.changed().await.is_err() {
                return seen;
            }
        }
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_could_not_apply_is_opened_again_and_catches_up() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let follower =
        cluster.running().find(|group| group.replica() != leader.replica()).expect("a follower");
    let at = cluster.place_of(&follower);
    cluster.nodes[at].engine.fail_next(std::io::ErrorKind::StorageFull);
    cluster.write("k", "two are enough").await;
    eventually("it has stopped", async || {
        follower.is_stopped_by_disk() && follower.status().fault.is_some()
    })
    .await;
    let written = cluster.write("k", "they go on").await.version;
    eventually("it is open again", async || !cluster.groups(at).reopen_stopped().await.is_empty())
        .await;
    let again = cluster.group(at);
    assert_eq!((again.replica(), again.status().fault), (follower.replica(), None));
    assert_eq!(get(&again, &seen(written), "k").await.expect("reads"), Some("they go on".into()));
    assert!(again.status().term >= leader.status().term, "it has not forgotten its vote");
}

/// The leader makes a replica a member as soon as its node reports it open, and never asks for its
/// creation again. A replica that was not durable by then would be lost for good in a crash.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_is_not_open_before_it_is_durable_however_often_it_is_asked_for() {
    let mut cluster = Cluster::start().await;
    let at = cluster.add_node(4).await;
    let ask = async |cluster: &Cluster| {
        cluster.groups(at).create_empty(descriptor_on(4), ReplicaId(4)).await.err()
    };
    cluster.nodes[at].unflushable.store(true, Ordering::SeqCst);
    for _ in 0..2 {
        assert!(ask(&cluster).await.is_some(), "nothing of it is durable");
    }
    cluster.nodes[at].unflushable.store(false, Ordering::SeqCst);
    assert!(ask(&cluster).await.is_none());
    cluster.crash_keeping(at, 0).await;
    cluster.open(at).await;
    assert_eq!(cluster.group(at).replica(), ReplicaId(4));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_newer_descriptor_is_put_in_force_and_an_older_one_is_not() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let mut newer = leader.descriptor().as_ref().clone();
    let old = newer.clone();
    newer.epoch.conf += 1;
    newer.replicas[1].role = Role::Leaving;
    leader.set_descriptor(newer.clone()).await.expect("newer");
    leader.set_descriptor(newer.clone()).await.expect("it is in force already");
    assert_eq!(*leader.descriptor(), newer);
    let error = leader.set_descriptor(old).await;
    assert!(matches!(error, Err(CallError::Reject(Reject::StaleEpoch { .. }))), "{error:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_joins_begins_with_a_snapshot_also_if_another_one_leads_by_then() {
    let mut cluster =
        Cluster::start_with(3, LogRetention { every_ms: 20, ..LogRetention::default() }).await;
    cluster.write("a", "1").await;
    let at = cluster.add_node(4).await;
    let leader = cluster.leader().await;
    let replica = cluster.join(&leader, at).await;
    cluster.wires.cut(NodeId(4), true);
    cluster.add_learner(replica, NodeId(4)).await;
    let added_by = cluster.leader().await;
    assert!(added_by.membership().trimmed);
    let next = hand_to_whole_log(&cluster).await;
    cluster.wires.cut(NodeId(4), false);
    cluster.caught_up(replica).await;
    let value = get(&cluster.group(at), &seen(cluster.leader().await.reader().clock()), "a").await;
    assert_eq!(value.expect("reads"), Some("1".into()));
    assert_eq!(
        cluster.groups(at).snapshot_stats().installed,
        1,
        "it replays nothing that is older than its descriptor"
    );

    // Now the replica is a caught-up voter, so any leader may probe its log just as it probes the
    // founding members.
    let add = [replica].into();
    let remove = [added_by.replica()].into();
    let voting = cluster.on_leader("the votes", async |leader| {
        leader.change_voters(&add, &remove, leader.membership().seen).await
    });
    voting.await;
    let last = hand_to_whole_log(&cluster).await;
    assert_ne!(last.replica(), next.replica());
    cluster.caught_up(replica).await;
    cluster.write("k", "v").await;
}

/// Transfers leadership to a voter whose log still begins with the group's first entry. Such a
/// voter exists because each replica trims its own log.
async fn hand_to_whole_log(cluster: &Cluster) -> Group {
    let leader = cluster.leader().await;
    let voters: BTreeSet<_> = leader.membership().voters.into_iter().flatten().collect();
    let whole = |group: &Group| {
        voters.contains(&group.replica()) && !group.membership().trimmed && !group.is_leader()
    };
    let next = cluster.running().find(whole).expect("one that did not lead yet");
    // On a busy machine a transfer may time out, so retry it.
    cluster
        .on_leader("handed over", async |leader| leader.transfer_leader(next.node()).await)
        .await;
    next
}
