//! The read index of a group (Ongaro's dissertation, section 6.4): a linearizable read waits for a leadership check
//! that begins after it. `read_index/rounds.rs` makes the checks of all groups of a node together.
//!
//! ```text
//!   reads ── wait ──> round ── whom have you voted for? ──> the other voters
//!                       <────────────── its vote ────────── from its log: Raft has nothing to do with it
//! ```
//!
//! When a majority, this replica included, has voted for no newer leader, none had been elected when the round began.
//! So everything that was acknowledged before the round is applied here. This leader applies its own entries before it
//! acknowledges them. Those of its predecessors come before its own first entry, and it begins no check before that is
//! applied. A follower may have applied more, and answered reads from it: the read waits for that, too.
//!
//! openraft's read index is not used: it wakes the core of each replica, and it mistakes old answers for new ones (see
//! `adapter/acknowledged.rs`).

pub(crate) mod rounds;

use std::sync::Arc;

use kontiki_types::{CallError, NodeId, PartitionId, ReplicaId, Retry, limits};
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::time::Instant;

use self::rounds::Rounds;
use crate::adapter::acknowledged::Acknowledged;
use crate::adapter::log_store::GroupLog;
use crate::adapter::raft::Raft;
use crate::base::transport::Address;
use crate::base::type_config::{StoredMembership, Vote};
use crate::replica::bypass::Bypass;

/// The entry before which everything must be applied; in most cases it is already. `None`: the leader has applied no
/// entry of its own yet.
type Outcome = Result<Option<u64>, CallError>;

/// Where the reads of one replica wait.
pub(crate) struct ReadIndex {
    pub(crate) partition: PartitionId,
    pub(crate) replica: ReplicaId,
    pub(crate) raft: Raft,
    pub(crate) acknowledged: Arc<Acknowledged>,
    pub(crate) log: GroupLog,
    /// Watches the next index to apply.
    pub(crate) applied: watch::Receiver<u64>,
    pub(crate) rounds: Rounds,
    pub(crate) bypass: Bypass,
    /// One for each read that may wait.
    pub(crate) places: Semaphore,
}

impl ReadIndex {
    /// Returns when this replica, as the leader, may answer a linearizable read from its state machine.
    pub(crate) async fn wait(self: &Arc<Self>) -> Result<(), CallError> {
        let _place = self.places.try_acquire().map_err(|_| overloaded())?;
        let all_before = loop {
            if let Some(all_before) = self.rounds.join(self.clone())?.await.map_err(|_| self.stopped())?? {
                break all_before;
            }
            // A new leader may have much to apply. Readers set their own timeouts.
            let mut metrics = self.raft.metrics();
            while self.leading()?.is_none() {
                self.bypass.or(metrics.changed()).await.ok_or_else(|| self.deposed(None))?.map_err(|_| self.stopped())?;
            }
        };
        if *self.applied.borrow() < all_before {
            let applied = async { self.applied.clone().wait_for(|next| *next >= all_before).await.map(drop) };
            Box::pin(self.bypass.or(applied)).await.ok_or_else(|| self.deposed(None))?.map_err(|_| self.stopped())?;
        }
        Ok(())
    }

    /// This leader's vote, and the members of its group; `None` until it has applied an entry of its own.
    fn leading(&self) -> Result<Option<(Vote, Arc<StoredMembership>)>, CallError> {
        let metrics = self.raft.metrics();
        let now = metrics.borrow_watched();
        let members = &now.membership_config;
        if !now.state.is_leader() {
            let leader = now.current_leader.and_then(|leader| members.get_node(&leader));
            return Err(self.deposed(leader.map(|leader| NodeId(leader.node))));
        }
        let leader_id = now.vote.leader_id;
        let is_ready = now.last_applied.is_some_and(|applied| applied.leader_id == leader_id);
        Ok(is_ready.then(|| (Vote { leader_id, committed: true }, members.clone())))
    }

    fn deposed(&self, leader: Option<NodeId>) -> CallError {
        Retry::NotLeader { partition: self.partition, leader }.into()
    }

    fn stopped(&self) -> CallError {
        CallError::unavailable(format!("the replica of {} has stopped", self.partition))
    }
}

/// The leadership check of one group, in one round.
struct Check {
    index: Arc<ReadIndex>,
    vote: Vote,
    members: Arc<StoredMembership>,
    /// The entry after the last one that a follower may have applied when the round began.
    told_next: u64,
    /// The other voters that know of no newer leader.
    confirmed: Vec<u64>,
    has_newer: bool,
    /// Empty once they are answered.
    reads: Vec<oneshot::Sender<Outcome>>,
}

impl Check {
    /// Begins a check for reads that have come before. `None`: they are answered already.
    fn begin(index: Arc<ReadIndex>, mut reads: Vec<oneshot::Sender<Outcome>>) -> Option<Self> {
        let leading = index.leading();
        let Ok(Some((vote, members))) = leading else {
            answer(&mut reads, &leading.map(|_| None));
            return None;
        };
        let told_next = index.acknowledged.told_next();
        let mut check = Self { index, vote, members, told_next, confirmed: Vec::new(), has_newer: false, reads };
        check.pass_if_confirmed();
        check.is_open().then_some(check)
    }

    fn is_open(&self) -> bool {
        !self.reads.is_empty()
    }

    /// The other voters.
    fn voters(&self) -> impl Iterator<Item = (NodeId, Address)> {
        let (partition, from, sets) = (self.index.partition, self.index.replica, self.members.membership().get_joint_config());
        let others = self.members.nodes().filter(move |(id, _)| **id != from.0 && sets.iter().any(|set| set.contains(id)));
        others.map(move |(id, node)| (NodeId(node.node), Address { partition, from, to: ReplicaId(*id) }))
    }

    /// Whether these replicas and the leader are a majority of each set of voters.
    fn is_quorum(&self, others: &[u64]) -> bool {
        let counts = |voter: &&u64| **voter == self.index.replica.0 || others.contains(voter);
        self.members.membership().get_joint_config().iter().all(|set| set.iter().filter(counts).count() > set.len() / 2)
    }

    /// Notes the vote that a replica had at some time after `since`.
    fn note(&mut self, voter: (ReplicaId, NodeId), theirs: Option<Vote>, since: Instant) {
        if theirs <= Some(self.vote) {
            self.index.acknowledged.voted(voter, &self.vote, since);
            self.confirmed.push(voter.0.0);
            self.pass_if_confirmed();
        } else {
            self.has_newer = true;
        }
    }

    fn pass_if_confirmed(&mut self) {
        if self.is_quorum(&self.confirmed) {
            // This replica counts as confirming itself, and may have voted for another one meanwhile.
            let is_deposed = self.index.log.vote() > Some(self.vote);
            answer(&mut self.reads, &if is_deposed { Err(self.index.deposed(None)) } else { Ok(Some(self.told_next)) });
        }
    }

    /// Ends a check that no majority has confirmed.
    fn fail(mut self) {
        let why = "nodes are down, or another leader may have been elected";
        let error = match self.has_newer {
            true => self.index.deposed(None),
            false => CallError::unavailable(format!("no majority of {} confirmed the read: {why}", self.index.partition)),
        };
        answer(&mut self.reads, &Err(error));
    }
}

fn overloaded() -> CallError {
    let (what, limit) = ("reads that wait for a majority".to_owned(), limits::READS_QUEUED_MAX as u64);
    Retry::Overloaded { what, limit, retry_after_ms: 50 }.into()
}

fn answer(reads: &mut Vec<oneshot::Sender<Outcome>>, outcome: &Outcome) {
    reads.drain(..).for_each(|read| drop(read.send(outcome.clone())));
}
