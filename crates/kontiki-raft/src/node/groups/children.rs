//! Starts the child replicas that splits create, and stops the replicas that merges absorb.
//!
//! ```text
//!   parent applies the split ── one batch ──> the log records the commit ──> Born ──> child opens ──> all vote for its first replica
//! ```
//!
//! Creating a child needs no flush. All groups share one ordered log, so a vote or entry of the
//! child survives a crash only together with the parent's split entry and its commit index. When
//! the parent reopens, it replays up to that index and creates the same child again.
//!
//! The child's keys are unavailable until it has a leader, so its first election takes shortcuts.
//! The first replica in the descriptor skips the pre-vote, and the others vote for it before its
//! request arrives. All votes are then written at the same time.

use std::sync::{Arc, Weak};
use std::time::Duration;

use kontiki_types::{Fault, PartitionId, ReplicaId, limits};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

use super::Groups;
use crate::adapter::state_machine::RangeChange;
use crate::base::type_config::{LeaderId, Vote, VoteRequest, child_start_position};
use crate::replica::group::Group;

/// After a split, the i-th replica in the new partition's descriptor campaigns after i times this
/// interval, if there is no leader by then.
const CAMPAIGN_INTERVAL: Duration = Duration::from_millis(150);
/// How long a partition created by a split campaigns eagerly. After that, its elections are left to
/// Raft's own timers.
const CAMPAIGN_FOR: Duration = Duration::from_secs(3);
/// How long a vote request or a leader's first append waits for a split to create the replica that
/// it is addressed to. A refusal would cost the sender a whole campaign interval or a backoff.
const VOTE_WAITS: Duration = Duration::from_millis(100);
/// The maximum number of messages that may wait at the same time for a split to create their
/// replica.
const VOTES_WAITING_MAX: usize = 64;
/// How long a request to create a replica waits for the task that handles a split to open that
/// replica first.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause before a retry after a disk fault.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The state that a node uses to start the replicas that splits create.
pub(super) struct Children {
    /// Reports applied splits and merges. The channel can be unbounded, because the number of
    /// partitions limits the number of pending messages.
    pub(super) range_change_sender: mpsc::UnboundedSender<RangeChange>,
    range_change_receiver: Mutex<Option<mpsc::UnboundedReceiver<RangeChange>>>,
    /// Notified whenever a replica has been opened.
    pub(super) opened: watch::Sender<()>,
    /// A counter in the form of an `Arc`: it has one extra reference for each replica created by a
    /// split that is not open yet.
    waiting: Arc<()>,
    votes: Semaphore,
    times: Mutex<Vec<Duration>>,
}

impl Children {
    pub(super) fn new() -> Self {
        let (range_change_sender, range_change_receiver) = mpsc::unbounded_channel();
        let range_change_receiver = Mutex::new(Some(range_change_receiver));
        let votes = Semaphore::new(VOTES_WAITING_MAX);
        Self {
            range_change_sender,
            range_change_receiver,
            opened: watch::Sender::new(()),
            waiting: Arc::default(),
            votes,
            times: Mutex::default(),
        }
    }
}

impl Groups {
    /// Handles splits and merges until the groups stop. Each gets its own task, so none waits for
    /// another's flush.
    pub(crate) async fn follow_range_changes(groups: Weak<Self>) {
        let Some(mut range_change_receiver) =
            groups.upgrade().and_then(|groups| groups.children.range_change_receiver.lock().take())
        else {
            return;
        };
        while let Some(change) = range_change_receiver.recv().await {
            let Some(groups) = groups.upgrade() else { return };
            tokio::spawn(async move {
                match change {
                    RangeChange::Split { child, at, is_logged, unopened } => {
                        groups.start_child(child, at, is_logged, unopened).await
                    }
                    RangeChange::Absorbed(partition, replica) => {
                        groups.remove_absorbed(partition, replica).await
                    }
                }
            });
        }
    }

    async fn start_child(
        &self,
        child: PartitionId,
        since: Instant,
        is_logged: bool,
        unopened: Arc<()>,
    ) {
        let waiting = self.children.waiting.clone();
        let group = loop {
            let opened = self.open_child(child, is_logged).await;
            if let Some(fault) = self.failures.first("opening a child", Some(child), &opened) {
                tracing::warn!(partition = %child, %fault, "a new partition cannot be opened yet");
            }
            match opened {
                Ok(Some(group)) => break group,
                Ok(None) => return,
                Err(_) => {}
            }
            if self.stopping.run_until_cancelled(sleep(RETRY_AFTER)).await.is_none() {
                return;
            }
        };
        if let Some(parent) = self.parent_of(child) {
            group.continue_from(&parent);
        }
        drop((waiting, unopened));
        let campaigning = timeout(CAMPAIGN_FOR, campaign_until_leader_known(&group));
        if let Some(Ok(())) = self.stopping.run_until_cancelled(campaigning).await {
            let mut times = self.children.times.lock();
            if times.len() < limits::PARTITIONS_MAX as usize {
                times.push(since.elapsed());
            }
        }
    }

    /// Starts an election if a split has just created this replica and it is the first in its
    /// descriptor. Must be called before the replica receives messages. Otherwise it could learn of
    /// a leader first, and would then campaign against it.
    pub(super) async fn campaign_after_split(&self, group: &Group) {
        let is_first =
            group.descriptor().replicas.first().is_some_and(|first| first.id == group.replica());
        if is_first && is_new_child(group) {
            // An error means that the replica has stopped.
            let _ = group.raft().trigger().elect(false).await;
        }
    }

    /// Opens a replica that a split has created. Returns `None` if the replica was removed in the
    /// meantime, or if the engine has lost it, in which case the parent will replay the split and
    /// create it again.
    async fn open_child(
        &self,
        child: PartitionId,
        is_logged: bool,
    ) -> Result<Option<Group>, Fault> {
        let _one_at_a_time = self.creating.lock(child).await;
        if self.stopping.is_cancelled() {
            return Ok(None);
        }
        if let Some(group) = self.get(child) {
            return Ok(Some(group));
        }
        if !is_logged {
            self.flush().await?;
        }
        let Some(machine) = self.open_machine(child).await? else { return Ok(None) };
        self.start(machine).await.map(Some)
    }

    /// Takes the lock for creating a partition's replica. If a split has just created that replica,
    /// lets the split's own task open it first. Any other way of opening it flushes the engine, and
    /// the new partition's keys would be unavailable during the flush.
    pub(super) async fn lock_after_split(&self, partition: PartitionId) -> impl Sized {
        let lock = self.creating.lock(partition).await;
        if self.get(partition).is_some() || self.parent_of(partition).is_none() {
            return lock;
        }
        drop(lock);
        self.await_open(partition, OPEN_TIMEOUT).await;
        self.creating.lock(partition).await
    }

    /// Returns the replica whose last split has created a partition.
    fn parent_of(&self, partition: PartitionId) -> Option<Group> {
        let is_parent = |parent: &&Group| {
            parent.reader().last_child().is_some_and(|child| child.id == partition)
        };
        self.all().iter().find(is_parent).cloned()
    }

    /// Keeps a partition's replica from being opened, until the returned guard is dropped.
    #[cfg(test)]
    pub(crate) async fn hold_opening(&self, partition: PartitionId) -> impl Sized {
        self.creating.lock(partition).await
    }

    async fn remove_absorbed(&self, partition: PartitionId, replica: ReplicaId) {
        loop {
            let removed = self.remove(partition, replica, false).await;
            if let Some(fault) =
                self.failures.first("removing a merged replica", Some(partition), &removed)
            {
                tracing::warn!(
                    %partition,
                    %fault,
                    "a replica that was merged into its neighbour is not removed yet"
                );
            }
            if removed.is_ok()
                || self.stopping.run_until_cancelled(sleep(RETRY_AFTER)).await.is_none()
            {
                return;
            }
        }
    }

    /// Waits for a partition's replica to open and returns it. Returns `None` if it does not open
    /// in time.
    pub async fn await_open(&self, partition: PartitionId, within: Duration) -> Option<Group> {
        let mut opened = self.children.opened.subscribe();
        let _ = timeout(within, opened.wait_for(|()| self.get(partition).is_some())).await;
        self.get(partition)
    }

    /// Briefly delays a message for a replica that a split may be about to create on this node.
    pub(crate) async fn await_child(&self, partition: PartitionId) {
        if self.get(partition).is_none()
            && let Ok(_place) = self.children.votes.try_acquire()
        {
            self.await_open(partition, VOTE_WAITS).await;
        }
    }

    /// Returns how many replicas have been created on this node by splits but are not open yet.
    pub fn births_waiting(&self) -> usize {
        Arc::strong_count(&self.children.waiting) - 1
    }

    /// Returns one duration for each replica that a split has created since the last call: the time
    /// from applying the split on this node until the new partition's leader was known.
    pub fn take_birth_times(&self) -> Vec<Duration> {
        std::mem::take(&mut *self.children.times.lock())
    }
}

/// Returns whether the replica was created by a split and has not voted yet.
fn is_new_child(group: &Group) -> bool {
    group.log().vote().is_some_and(|vote| vote.leader_id == child_start_position().leader_id)
}

/// Votes for the replica `first` in the new partition's first election, without waiting for its
/// request. Returns `false` if the replica has voted before.
///
/// This builds and handles exactly the vote request that `first` sends, and stores the vote as
/// usual. To Raft, that request merely arrives twice.
async fn vote_after_split(group: &Group, first: ReplicaId) -> bool {
    let start = child_start_position();
    if !is_new_child(group) {
        return false;
    }
    let vote = Vote {
        leader_id: LeaderId { term: start.leader_id.term + 1, node_id: first.0 },
        committed: false,
    };
    group.elections().vote(VoteRequest::new(vote, Some(start)), false).await.is_ok()
}

/// Campaigns until a leader is known, after a delay that depends on the replica's position in the
/// descriptor. Pre-votes keep these campaigns from disrupting an elected leader.
async fn campaign_until_leader_known(group: &Group) {
    let replicas = &group.descriptor().replicas;
    let turn = replicas.iter().take_while(|replica| replica.id != group.replica()).count();
    let interval = group.shared().latency.allow(CAMPAIGN_INTERVAL, 2);
    let campaigning = async {
        let has_voted = match replicas.first() {
            Some(first) => first.id == group.replica() || vote_after_split(group, first.id).await,
            None => false,
        };
        for _ in 0..turn.max(has_voted.into()) {
            sleep(interval).await;
        }
        while group.elect().await.is_ok() {
            sleep(interval).await;
        }
        std::future::pending().await
    };
    let mut leadership = group.leadership();
    tokio::select! {
        biased;
        Ok(_) = leadership.wait_for(Option::is_some) => {}
        () = campaigning => {}
    }
}
