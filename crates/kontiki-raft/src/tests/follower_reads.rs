//! Tests of linearizable reads on followers, one for each step of the proof in
//! `docs/internals/design/raft.md`.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures::future::{join, join_all};
use kontiki_types::command::Committed;
use kontiki_types::read::ReadData;
use kontiki_types::reshape::Split;
use kontiki_types::txn::{self, Branch, Decision, StepReply, TxnId, TxnStep};
use kontiki_types::{
    CallError, NodeId, PartitionId, Read, ReadLevel, Reject, Retry, SessionId, Token, Version,
};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::storage::RaftLogStorage;
use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::timeout;

use crate::base::codec::{batched, kind};
use crate::base::type_config::{LeaderId, LogId, Vote};
use crate::testing::Part;
use crate::testing::cluster::{Cluster, WAIT, descriptor, eventually, get, put, seen, user};
use crate::{Group, LogRetention};

async fn read(follower: &Group, name: &str) -> Result<Option<Bytes>, CallError> {
    let reply = follower.read_as_follower(&Read::Get { keys: vec![user(name)] }, 0, WAIT).await?;
    let ReadData::Values(mut rows) = reply.data else { panic!("asked for values") };
    Ok(rows.pop().flatten().map(|row| row.value))
}

/// Waits until the follower serves a read, which must find `value`. On a busy machine it may apply
/// too slowly at first.
async fn serves(follower: &Group, value: &'static str) {
    eventually("the follower serves the read", async || {
        read(follower, "k").await.inspect(|found| assert_eq!(*found, Some(value.into()))).is_ok()
    })
    .await;
}

async fn redirects(follower: &Group) {
    let found = read(follower, "k").await;
    assert!(matches!(found, Err(CallError::Retry(Retry::NotLeader { .. }))), "{found:?}");
}

/// Writes the value `old`, and returns the leader and the followers once each of them serves that
/// value.
async fn settled(cluster: &Cluster) -> (Group, Vec<Group>) {
    cluster.write("k", "old").await;
    let leader = cluster.leader().await;
    let followers: Vec<_> =
        cluster.running().filter(|group| group.replica() != leader.replica()).collect();
    join_all(followers.iter().map(|follower| serves(follower, "old"))).await;
    (leader, followers)
}

/// Holds back the appends and heartbeats from one replica to another, but not its replies.
fn hold_appends(cluster: &Cluster, from: &Group, to: &Group, hold: bool) {
    for part in [Part::Streams, Part::Calls] {
        cluster.wires.hold((from.node(), to.node(), part), hold);
    }
}

fn stall_applies(cluster: &Cluster, of: &Group, stall: bool) {
    cluster.nodes[cluster.place_of(of)].held_back.store(stall, Ordering::SeqCst);
}

/// Saves a newer vote directly to the log. This simulates a vote that the Raft core has made
/// durable but has not published yet.
async fn vote_for_another(group: &Group) {
    let vote =
        Vote { leader_id: LeaderId { term: group.term() + 1, node_id: 9 }, committed: false };
    group.log().clone().save_vote(&vote).await.expect("saved");
}

fn sent(cluster: &Cluster, kind: u32) -> Vec<Bytes> {
    cluster
        .wires
        .kept()
        .into_iter()
        .filter(|(_, message)| message.kind == kind)
        .map(|(_, message)| message.payload)
        .collect()
}

/// Holds back the reply to one read, awaits `meanwhile`, and begins a second read just before it
/// releases the reply. Returns the result of the second read. On a runtime with one thread, the
/// leader answers a request as soon as it is delivered.
async fn late_read(
    cluster: &Cluster,
    leader: &Group,
    follower: &Group,
    meanwhile: impl Future,
) -> Result<Option<Bytes>, CallError> {
    let hold_replies =
        |hold| cluster.wires.hold((leader.node(), follower.node(), Part::Answers), hold);
    hold_replies(true);
    cluster.wires.keep();
    let second = async {
        // Yield instead of sleeping. Later reads stay queued behind an unanswered round only
        // briefly, and a sleep would take longer than that.
        while sent(cluster, kind::READ_INDEXES).is_empty() {
            yield_now().await;
        }
        meanwhile.await;
        join(read(follower, "k"), async { hold_replies(false) }).await.0
    };
    timeout(6 * WAIT, join(read(follower, "k"), second)).await.expect("in time").1
}

#[tokio::test]
async fn one_message_to_the_leader_serves_all_waiting_reads_of_all_groups() {
    let cluster = Cluster::start_patient().await;
    let (leader, followers) = settled(&cluster).await;
    let split = Split {
        epoch: descriptor().epoch,
        at: user("m"),
        child_is_left: false,
        child: PartitionId(3),
        first: leader.node(),
    };
    leader.split(split).await.expect("split");
    let groups = cluster.groups(cluster.place_of(&followers[0]));
    let child = groups.await_open(PartitionId(3), WAIT).await.expect("opened");
    eventually("the child serves", async || {
        child.leader() == Some(leader.node()) && read(&child, "z").await.is_ok()
    })
    .await;
    serves(&followers[0], "old").await;
    let moved = read(&followers[0], "z").await;
    assert!(matches!(moved, Err(CallError::Reject(Reject::StaleEpoch { .. }))), "{moved:?}");

    cluster.wires.cut(followers[1].node(), true);
    cluster.wires.keep();
    let reads = (0..8).flat_map(|_| [read(&followers[0], "k"), read(&child, "z")]);
    assert!(join_all(reads).await.iter().all(Result::is_ok));
    let asked: Vec<_> = sent(&cluster, kind::READ_INDEXES)
        .iter()
        .map(|sent| batched::decode_addresses(sent))
        .collect();
    assert!(matches!(&asked[..], [Ok(addresses)] if addresses.len() == 2), "{asked:?}");
    assert!(sent(&cluster, kind::VOTES).is_empty(), "the two are a majority");
}

#[tokio::test]
async fn a_late_read_does_not_take_the_reply_to_an_earlier_request() {
    let cluster = Cluster::start_patient().await;
    let (leader, followers) = settled(&cluster).await;
    let found = late_read(&cluster, &leader, &followers[0], async {}).await;
    assert!(
        found.is_err() || sent(&cluster, kind::READ_INDEXES).len() > 1,
        "served without a request of its own"
    );

    // The follower lacks the write, so it could serve the read only by wrongly using a read index
    // from before the write.
    hold_appends(&cluster, &leader, &followers[0], true);
    let found = late_read(&cluster, &leader, &followers[0], cluster.write("k", "new")).await;
    assert!(matches!(found, Err(CallError::Retry(Retry::NotLeader { .. }))), "{found:?}");
    hold_appends(&cluster, &leader, &followers[0], false);
    serves(&followers[0], "new").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_has_voted_for_another_leader_redirects() {
    let cluster = Cluster::start_patient().await;
    let (_, followers) = settled(&cluster).await;
    vote_for_another(&followers[0]).await;
    redirects(&followers[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_has_voted_for_another_sends_no_read_index() {
    let cluster = Cluster::start_patient().await;
    let (leader, followers) = settled(&cluster).await;
    vote_for_another(&leader).await;
    redirects(&followers[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_of_five_voters_confirm_no_read() {
    let cluster = Cluster::start_with(5, LogRetention::default()).await;
    let (_, followers) = settled(&cluster).await;
    followers[2..].iter().for_each(|other| cluster.wires.cut(other.node(), true));
    serves(&followers[0], "old").await;
    cluster.wires.cut(followers[1].node(), true);
    redirects(&followers[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_or_a_voter_with_an_old_membership_and_the_leader_confirm_no_read() {
    let mut cluster = Cluster::start_patient().await;
    let (leader, followers) = settled(&cluster).await;
    let at = cluster.add_node(4).await;
    let added = cluster.join(&leader, at).await;
    cluster.add_learner(added, NodeId(4)).await;
    let learner = cluster.group(at);
    serves(&learner, "old").await;
    followers.iter().for_each(|voter| cluster.wires.cut(voter.node(), true));
    redirects(&learner).await;

    cluster.wires.cut(followers[0].node(), false);
    cluster.wires.cut(learner.node(), true);
    serves(&followers[0], "old").await;
    hold_appends(&cluster, &leader, &followers[0], true);
    let changing = leader.clone();
    tokio::spawn(async move {
        changing.change_voters(&[added].into(), &BTreeSet::new(), changing.membership().seen).await
    });
    eventually("the leader counts four voters", async || leader.membership().votes(added)).await;
    assert!(!followers[0].membership().votes(added), "the follower counts three");
    redirects(&followers[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_sends_no_read_index_before_its_first_entry() {
    let cluster = Cluster::start_patient().await;
    let (old, followers) = settled(&cluster).await;
    let new = &followers[0];
    let follower = &followers[1];
    stall_applies(&cluster, new, true);
    old.transfer_leader(new.node()).await.expect("transferred");
    eventually("the follower knows the new leader", async || follower.leader() == Some(new.node()))
        .await;
    assert_eq!(new.shared().read_index.index_for(follower.replica()).await, None);
    stall_applies(&cluster, new, false);
    serves(follower, "old").await;
    serves(&old, "old").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_applies_late_redirects() {
    let cluster = Cluster::start_patient().await;
    let (_, followers) = settled(&cluster).await;
    stall_applies(&cluster, &followers[0], true);
    cluster.write("k", "new").await;
    redirects(&followers[0]).await;
    // The second read finds that the first has already passed the commit index to the Raft core.
    redirects(&followers[0]).await;
    stall_applies(&cluster, &followers[0], false);
    serves(&followers[0], "new").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_serves_nothing_older_than_another_follower_has() {
    let cluster = Cluster::start_patient().await;
    let (leader, followers) = settled(&cluster).await;
    stall_applies(&cluster, &leader, true);
    hold_appends(&cluster, &leader, &followers[0], true);
    let writer = leader.clone();
    let writing = tokio::spawn(async move { writer.write(put("k", "new", None)).await });
    let has_it = async || {
        get(&followers[1], &seen(Version::ZERO), "k")
            .await
            .is_ok_and(|found| found == Some("new".into()))
    };
    eventually("one follower has it", has_it).await;
    redirects(&followers[0]).await;
    assert!(!writing.is_finished(), "the leader has not applied it");
    stall_applies(&cluster, &leader, false);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_on_the_leader_wait_for_the_index_that_it_has_sent_to_a_follower() {
    let cluster = Cluster::start_patient().await;
    let (leader, followers) = settled(&cluster).await;
    // Simulate the state between a commit and the next append, which usually lasts only
    // milliseconds.
    let before = leader.log().committed().expect("there");
    let committed = LogId { index: before.index + 1, ..before };
    leader.log().clone().save_committed(Some(committed)).await.expect("saved");
    let index =
        leader.shared().read_index.index_for(followers[0].replica()).await.expect("it leads");
    assert_eq!((index.committed, index.next), (committed, committed.index + 1));
    assert_eq!(leader.acknowledged().sent_commit_next(), index.next);
}

/// Writes the value `new`. The follower gets its entry, but no append that commits it.
async fn write_unannounced(cluster: &Cluster) -> (Group, Group) {
    let (leader, followers) = settled(cluster).await;
    let hold_replies = |follower: &Group, hold| {
        cluster.wires.hold((follower.node(), leader.node(), Part::Answers), hold)
    };
    followers.iter().for_each(|follower| hold_replies(follower, true));
    let writer = leader.clone();
    let last_next = leader.status().last_next;
    let writing = tokio::spawn(async move { writer.write(put("k", "new", None)).await });
    eventually("the follower has the entry", async || followers[0].status().last_next > last_next)
        .await;
    hold_appends(cluster, &leader, &followers[0], true);
    hold_replies(&followers[1], false);
    writing.await.expect("ends").expect("written");
    assert_eq!(
        followers[0].status().applied_next,
        last_next,
        "no append has brought the commit index"
    );
    (leader, followers[0].clone())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_reply_brings_the_commit_index_to_the_follower() {
    let cluster = Cluster::start_patient().await;
    let (_, follower) = write_unannounced(&cluster).await;
    serves(&follower, "new").await;
}

/// Returns whether the follower reaches the leader's clock without asking another replica.
async fn catches_up(follower: &Group, leader: &Group) -> bool {
    let mut token = Token::default();
    token.observe(leader.partition(), leader.reader().clock());
    follower.read_if_ready(&ReadLevel::AtLeast(token), &Read::Clock, WAIT).await.is_ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_response_to_a_write_brings_the_commit_index_to_the_follower() {
    let cluster = Cluster::start_patient().await;
    let (leader, follower) = write_unannounced(&cluster).await;
    assert!(!catches_up(&follower, &leader).await);

    follower.note_commit(leader.report_commit().expect("it has committed"));
    eventually("the follower applies the write", async || catches_up(&follower, &leader).await)
        .await;
}

/// The leader of a later term may have replaced the entry that the follower has at that index.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_index_of_another_term_commits_nothing() {
    let cluster = Cluster::start_patient().await;
    let (leader, follower) = write_unannounced(&cluster).await;
    let vote = follower.log().vote();

    let committed = leader.report_commit().expect("it has committed");
    follower.note_commit(Committed { term: committed.term + 1, ..committed });
    assert!(!catches_up(&follower, &leader).await);
    assert_eq!(follower.status().committed_next, committed.index);
    assert_eq!(follower.log().vote(), vote);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_redirects_a_read_that_meets_a_write_intent() {
    let cluster = Cluster::start_patient().await;
    let (leader, followers) = settled(&cluster).await;
    let session = SessionId { partition: PartitionId(3), opened: Version(1) };
    let txn = TxnId { session, sequence: 1, fingerprint: 0, attempt: 0 };
    let part = txn::Part {
        ops: [(0..).zip(put("k", "new", None).ops).collect(), vec![]],
        ..txn::Part::default()
    };
    let step = async |step| leader.step(descriptor().epoch, step, WAIT).await.expect("applied");
    let StepReply::Voted(vote) = step(TxnStep::Prepare { txn, anchor: user("anchor"), part }).await
    else {
        panic!("no vote")
    };
    eventually("the follower serves other keys", async || {
        read(&followers[0], "other").await.is_ok()
    })
    .await;
    // The partition that decides the transaction (its anchor) may have acknowledged the commit by
    // now.
    redirects(&followers[0]).await;
    let decision = Some(Decision { version: Version(vote.version.0 + 1), branch: Branch::Then });
    step(TxnStep::Resolve { txn, decision }).await;
    serves(&followers[0], "new").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_with_older_access_rules_redirects() {
    let cluster = Cluster::start_patient().await;
    let (leader, followers) = settled(&cluster).await;
    cluster.groups(cluster.place_of(&leader)).report_rules_version(watch::channel(7).1);
    assert!(followers[0].confirm_as_follower(6, WAIT).await.is_err());
    followers[0].confirm_as_follower(7, WAIT).await.expect("the same rules");
}

/// A Raft core publishes its metrics each time it runs, so unchanged metrics show that no read has
/// woken it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_on_followers_wake_no_quiescent_replica() {
    let cluster = Cluster::start().await;
    let (_, followers) = settled(&cluster).await;
    // A timer that was set before the group quiesced may still fire once, but a read that wakes a
    // core does so every time.
    eventually("reads leave all cores asleep", async || {
        let mut cores: Vec<_> = cluster.running().map(|group| group.raft().metrics()).collect();
        cores.iter_mut().for_each(|core| drop(core.borrow_and_update()));
        let were_resting = cluster.running().all(|group| group.is_resting());
        for follower in followers.iter().cycle().take(20) {
            serves(follower, "old").await;
        }
        were_resting
            && cores
                .iter_mut()
                .all(|core| futures::FutureExt::now_or_never(core.changed()).is_none())
    })
    .await;
    assert!(followers.iter().all(Group::is_following));
}
