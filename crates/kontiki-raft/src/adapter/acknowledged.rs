//! Tracks what each follower has acknowledged to this leader. This detects a follower that has lost
//! entries, and proves that a quorum still accepts this leader.
//!
//! openraft assumes that a follower never loses acknowledged entries. A data directory that was
//! replaced by an older copy of itself breaks that assumption: the next append conflicts below the
//! index that the follower had acknowledged. openraft would panic or, without debug assertions,
//! count the lost entries as replicated. The network layer therefore remembers each follower's
//! highest acknowledged entry and hides contradicting replies from openraft. openraft treats the
//! follower as unreachable, and the group's status reports the reason.
//!
//! Each reply is credited with the send time of its own request. A reply that was in flight while
//! the other replicas elected a new leader is therefore never mistaken for a recent one. This
//! includes the replies to leadership checks and to the heartbeats of quiescent groups, which
//! openraft does not see.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use kontiki_types::{NodeId, ReplicaId};
use parking_lot::Mutex;
use tokio::time::{Duration, Instant};

use crate::base::type_config::{LogId, Vote};

/// A follower that has not replied for this long no longer prevents log trimming. It gets a
/// snapshot when it returns.
pub(crate) const SILENT_AFTER: Duration = Duration::from_secs(10);

/// What each follower has acknowledged to the current leader.
#[derive(Default)]
pub(crate) struct Acknowledged {
    followers: Mutex<BTreeMap<u64, Follower>>,
    /// One past the highest commit index sent to any follower.
    sent_commit_next: AtomicU64,
    /// Entries below this index are scheduled for purging.
    purge_before: AtomicU64,
    /// The number of splits that this leader has proposed but not applied.
    pub(crate) splits_under_way: AtomicU64,
}

struct Follower {
    node: NodeId,
    vote: Vote,
    /// The index of the last entry that the follower has acknowledged.
    matched: Option<u64>,
    /// When `matched` last rose.
    matched_at: Option<Instant>,
    /// The send time of the newest message that the follower has replied to.
    heard: Option<Instant>,
    /// Like `heard`, but only for replies from the follower's Raft core. A follower answers
    /// ReadIndex leadership checks from its stored vote, even after the core has stopped.
    lived: Option<Instant>,
    /// When the reply to the message of `lived` arrived.
    replied_at: Option<Instant>,
    reverted: Option<String>,
}

/// The timing of a follower's reply.
pub(super) struct ReplyTiming {
    pub(super) arrived_at: Instant,
    pub(super) took: Duration,
}

impl Acknowledged {
    /// Records that the follower has acknowledged all entries up to `matched` to the leader that
    /// holds `vote`.
    pub(crate) fn matched(&self, to: (ReplicaId, NodeId), vote: &Vote, matched: Option<LogId>) {
        let mut followers = self.followers.lock();
        let matched = matched.map(|id| id.index);
        if let Some(follower) =
            entry(&mut followers, to, vote).filter(|follower| matched > follower.matched)
        {
            follower.matched = matched;
            follower.matched_at = Some(Instant::now());
        }
    }

    /// Of the followers that have the entry at `index`, returns the one that acknowledged last, and
    /// the time of that acknowledgement.
    pub(crate) fn last_to_match(&self, index: u64) -> Option<(NodeId, Instant)> {
        let followers = self.followers.lock();
        let holders = followers.values().filter(|follower| follower.matched >= Some(index));
        holders
            .filter_map(|follower| Some((follower.node, follower.matched_at?)))
            .max_by_key(|(_, at)| *at)
    }

    /// Returns the first log index that a follower lacks, if the follower has reported its progress
    /// to the leader of `term`. openraft learns this index a moment later.
    pub(crate) fn next_of(&self, replica: ReplicaId, term: u64) -> Option<u64> {
        let followers = self.followers.lock();
        followers
            .get(&replica.0)
            .filter(|follower| follower.vote.leader_id.term == term)?
            .matched
            .map(|matched| matched + 1)
    }

    /// Records that `committed` is about to be sent to a follower as the commit index. The follower
    /// may apply and serve those entries before the leader does.
    pub(crate) fn note_commit_sent(&self, committed: Option<LogId>) {
        self.sent_commit_next.fetch_max(committed.map_or(0, |id| id.index + 1), Ordering::Relaxed);
    }

    /// Returns one past the highest commit index that this leader has sent. A follower may have
    /// applied all entries below it.
    pub(crate) fn sent_commit_next(&self) -> u64 {
        self.sent_commit_next.load(Ordering::Relaxed)
    }

    /// Returns whether this leader has proposed a split that it has not applied yet.
    pub(crate) fn is_splitting(&self) -> bool {
        self.splits_under_way.load(Ordering::Acquire) > 0
    }

    /// Records that the entries before `next` are scheduled for purging. openraft postpones the
    /// purge while it is sending any of them.
    pub(crate) fn purges_before(&self, next: u64) {
        self.purge_before.fetch_max(next, Ordering::Relaxed);
    }

    /// Returns the first index that is not scheduled for purging.
    pub(crate) fn kept_from(&self) -> u64 {
        self.purge_before.load(Ordering::Relaxed)
    }

    /// Returns whether an entry is scheduled for purging.
    pub(crate) fn is_to_be_purged(&self, index: u64) -> bool {
        index < self.kept_from()
    }

    /// Records that the follower replied to a message that the leader with `vote` sent at
    /// `sent_at`. The follower knew of no newer leader then.
    pub(crate) fn heard(&self, to: (ReplicaId, NodeId), vote: &Vote, sent_at: Instant) {
        let mut followers = self.followers.lock();
        if let Some(follower) = entry(&mut followers, to, vote) {
            follower.heard = follower.heard.max(Some(sent_at));
            if follower.lived < Some(sent_at) {
                follower.lived = Some(sent_at);
                follower.replied_at = Some(Instant::now());
            }
        }
    }

    /// Returns the timing of the newest reply that [`Self::heard`] has recorded for the leader with
    /// `vote`.
    pub(super) fn last_reply(&self, replica: ReplicaId, vote: &Vote) -> Option<ReplyTiming> {
        let followers = self.followers.lock();
        let follower = followers.get(&replica.0).filter(|follower| follower.vote == *vote)?;
        let arrived_at = follower.replied_at?;
        Some(ReplyTiming { arrived_at, took: arrived_at - follower.lived? })
    }

    /// Like `heard`, for the reply to a leadership check, which does not involve the follower's
    /// Raft core.
    pub(crate) fn voted(&self, to: (ReplicaId, NodeId), vote: &Vote, sent_at: Instant) {
        let mut followers = self.followers.lock();
        if let Some(follower) = entry(&mut followers, to, vote) {
            follower.heard = follower.heard.max(Some(sent_at));
        }
    }

    /// Returns the latest time at which a quorum confirmed this leader. A majority of each voter
    /// set has replied to a message that the leader of `term` sent at or after that time. `leader`
    /// counts as having confirmed itself at `now`.
    pub(crate) fn led_at(
        &self,
        leader: ReplicaId,
        term: u64,
        voters: &[BTreeSet<u64>],
        now: Instant,
    ) -> Option<Instant> {
        let followers = self.followers.lock();
        let heard = |voter: &u64| match followers.get(voter) {
            _ if *voter == leader.0 => Some(now),
            known => known.filter(|follower| follower.vote.leader_id.term == term)?.heard,
        };
        let majority = |set: &BTreeSet<u64>| {
            let mut heard: Vec<_> = set.iter().map(heard).collect();
            heard.sort_unstable_by(|a, b| b.cmp(a));
            heard.get(set.len() / 2).copied().flatten()
        };
        voters.iter().map(majority).min().flatten()
    }

    /// Returns the followers whose Raft cores have replied to a message that the leader of `term`
    /// sent after `since`.
    pub(crate) fn alive_since(&self, term: u64, since: Option<Instant>) -> Vec<ReplicaId> {
        let followers = self.followers.lock();
        let alive = followers
            .iter()
            .filter(|(_, follower)| follower.vote.leader_id.term == term && follower.lived > since);
        alive.map(|(replica, _)| ReplicaId(*replica)).collect()
    }

    /// Checks a follower's reply that it has a different entry at `conflict`, or none. Fails with
    /// an explanation if the follower had already acknowledged that entry.
    pub(crate) fn conflicted(
        &self,
        to: (ReplicaId, NodeId),
        vote: &Vote,
        conflict: &LogId,
    ) -> Result<(), String> {
        let mut followers = self.followers.lock();
        let Some(follower) = entry(&mut followers, to, vote) else { return Ok(()) };
        let Some(matched) = follower.matched.filter(|matched| conflict.index <= *matched) else {
            return Ok(());
        };
        let (replica, node) = to;
        let why = format!(
            "replica {replica} on {node} had acknowledged the log up to entry {matched} and does \
             not have entry {} any more: the data directory of {node} is an older copy of itself; \
             take that node out and join it again with an empty directory",
            conflict.index
        );
        if follower.reverted.is_none() {
            tracing::error!("{why}");
        }
        follower.reverted = Some(why.clone());
        Err(why)
    }

    /// Returns the followers that have lost entries which they acknowledged to the leader of
    /// `term`.
    pub(crate) fn reverted(&self, term: u64) -> Vec<(NodeId, String)> {
        let followers = self.followers.lock();
        let of_term = followers.values().filter(|follower| follower.vote.leader_id.term == term);
        of_term.filter_map(|follower| Some((follower.node, follower.reverted.clone()?))).collect()
    }
}

/// Returns the follower's record, or `None` if the reply belongs to an earlier leadership. A new
/// leadership starts with a fresh record, because the leader probes each follower again.
fn entry<'a>(
    followers: &'a mut BTreeMap<u64, Follower>,
    to: (ReplicaId, NodeId),
    vote: &Vote,
) -> Option<&'a mut Follower> {
    let (replica, node) = to;
    let fresh = || Follower {
        node,
        vote: *vote,
        matched: None,
        matched_at: None,
        heard: None,
        lived: None,
        replied_at: None,
        reverted: None,
    };
    let follower = followers.entry(replica.0).or_insert_with(fresh);
    if follower.vote < *vote {
        *follower = fresh();
    }
    (follower.vote == *vote).then_some(follower)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::type_config::LeaderId;

    const TO: (ReplicaId, NodeId) = (ReplicaId(2), NodeId(20));

    fn vote(term: u64) -> Vote {
        Vote { leader_id: LeaderId { term, node_id: 1 }, committed: true }
    }

    fn log_id(term: u64, index: u64) -> LogId {
        LogId { leader_id: LeaderId { term, node_id: 1 }, index }
    }

    #[test]
    fn what_was_acknowledged_cannot_conflict_in_the_same_leadership() {
        let acknowledged = Acknowledged::default();
        acknowledged.conflicted(TO, &vote(3), &log_id(2, 90)).expect("nothing is acknowledged yet");
        acknowledged.matched(TO, &vote(3), Some(log_id(2, 50)));
        acknowledged.matched(TO, &vote(3), Some(log_id(2, 40)));
        acknowledged.conflicted(TO, &vote(3), &log_id(2, 51)).expect("behind what it has");
        assert!(acknowledged.reverted(3).is_empty());
        let why =
            acknowledged.conflicted(TO, &vote(3), &log_id(2, 50)).expect_err("it had that one");
        assert!(why.contains("entry 50") && why.contains("n20"), "{why}");
        assert_eq!(acknowledged.reverted(3), [(NodeId(20), why)]);
        assert!(acknowledged.reverted(4).is_empty(), "another leadership");
        acknowledged.conflicted(TO, &vote(4), &log_id(2, 10)).expect("a new leadership asks again");
        assert!(acknowledged.reverted(4).is_empty());
        acknowledged.matched(TO, &vote(4), Some(log_id(4, 60)));
        acknowledged.heard(TO, &vote(3), Instant::now());
        acknowledged
            .conflicted(TO, &vote(4), &log_id(4, 60))
            .expect_err("a late answer to the old one has changed nothing");
    }

    #[test]
    fn a_leader_is_proven_by_a_majority_of_each_set_of_voters() {
        let acknowledged = Acknowledged::default();
        let start = Instant::now();
        let at = |ms| start + std::time::Duration::from_millis(ms);
        let led = |term, voters: &[&[u64]]| {
            let voters: Vec<_> = voters.iter().map(|set| set.iter().copied().collect()).collect();
            acknowledged.led_at(ReplicaId(1), term, &voters, at(100))
        };
        assert_eq!(led(3, &[&[1]]), Some(at(100)), "the only voter needs no other");
        assert_eq!(led(3, &[&[1, 2, 3]]), None, "no follower has answered");

        for (replica, ms) in [(2, 10), (3, 20), (2, 5), (4, 30)] {
            acknowledged.heard((ReplicaId(replica), NodeId(replica)), &vote(3), at(ms));
        }

        assert_eq!(led(3, &[&[1, 2, 3]]), Some(at(20)));
        assert_eq!(led(3, &[&[1, 2, 3, 4, 5]]), Some(at(20)));
        assert_eq!(led(3, &[&[1, 2, 3, 4]]), Some(at(20)), "three of four");
        assert_eq!(led(3, &[&[2, 3, 4]]), Some(at(20)), "a leader that does not vote");
        assert_eq!(led(3, &[&[1, 4, 5], &[1, 2, 5]]), Some(at(10)), "the set that was heard less");
        assert_eq!(led(3, &[&[1, 4, 5], &[1, 5, 6]]), None, "one set has not answered");
        assert_eq!(led(4, &[&[1, 2, 3]]), None, "another leadership begins from scratch");

        // A reply to a leadership check comes from the log, and does not prove that the Raft core
        // is running.
        acknowledged.voted((ReplicaId(5), NodeId(5)), &vote(3), at(40));
        assert_eq!(led(3, &[&[1, 5, 6]]), Some(at(40)));

        let mut alive = acknowledged.alive_since(3, Some(at(15)));
        alive.sort_unstable();
        assert_eq!(alive, [ReplicaId(3), ReplicaId(4)]);
    }
}
