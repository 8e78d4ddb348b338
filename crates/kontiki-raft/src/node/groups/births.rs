//! Starts the child replicas that splits create, and stops the replicas that merges absorb. The code calls the creation of
//! a child its "birth".
//!
//! ```text
//!   parent applies the split ── one batch ──> the log records the commit ──> Born ──> child opens ──> its first replica campaigns
//! ```
//!
//! Creating a child needs no flush. All groups share one ordered log, so a vote or entry of the child survives a crash only
//! together with the parent's split entry and its commit index. When the parent reopens, it replays up to that index and
//! creates the same child again.

use std::sync::{Arc, Weak};
use std::time::Duration;

use kontiki_types::{Fault, PartitionId, ReplicaId, limits};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::Groups;
use crate::adapter::state_machine::Reshaped;
use crate::replica::group::Group;

/// The i-th replica in a child's descriptor campaigns after i times this interval, if there is no leader by then.
const STANDS_AFTER: Duration = Duration::from_millis(150);
/// After this time a child's elections are left to Raft's own timers.
const STANDS_FOR: Duration = Duration::from_secs(3);
/// How long a vote request waits for its replica to be created. A refusal would cost the candidate a whole campaign
/// interval.
const VOTE_WAITS: Duration = Duration::from_millis(100);
/// The maximum number of vote requests that wait at the same time.
const VOTES_WAITING_MAX: usize = 64;
/// The pause before a retry after a disk fault.
const AGAIN_AFTER: Duration = Duration::from_secs(1);

/// The state that a node uses to start the children of splits.
pub(super) struct Births {
    /// Can be unbounded, because each message corresponds to a partition.
    pub(super) tell: mpsc::UnboundedSender<Reshaped>,
    told: Mutex<Option<mpsc::UnboundedReceiver<Reshaped>>>,
    /// Notified whenever a replica has been opened.
    pub(super) opened: watch::Sender<()>,
    /// Has one extra reference for each child that is not open yet.
    waiting: Arc<()>,
    votes: Semaphore,
    times: Mutex<Vec<Duration>>,
}

impl Births {
    pub(super) fn new() -> Self {
        let (tell, told) = mpsc::unbounded_channel();
        let (told, votes) = (Mutex::new(Some(told)), Semaphore::new(VOTES_WAITING_MAX));
        Self { tell, told, opened: watch::Sender::new(()), waiting: Arc::default(), votes, times: Mutex::default() }
    }
}

impl Groups {
    /// Handles splits and merges until the groups stop. Each gets its own task, so none waits for another's flush.
    pub(crate) async fn follow_reshapes(groups: Weak<Self>, stopping: CancellationToken) {
        let Some(mut told) = groups.upgrade().and_then(|groups| groups.births.told.lock().take()) else { return };
        while let Some(Some(reshaped)) = stopping.run_until_cancelled(told.recv()).await {
            let Some(groups) = groups.upgrade() else { return };
            tokio::spawn(async move {
                match reshaped {
                    Reshaped::Born { child, at, is_logged, unopened } => groups.bring_up(child, at, is_logged, unopened).await,
                    Reshaped::Absorbed(partition, replica) => groups.bury(partition, replica).await,
                }
            });
        }
    }

    async fn bring_up(&self, child: PartitionId, since: Instant, is_logged: bool, unopened: Arc<()>) {
        let waiting = self.births.waiting.clone();
        let group = loop {
            match self.open_born(child, is_logged).await {
                Ok(Some(group)) => break group,
                Ok(None) => return,
                Err(fault) => tracing::warn!(partition = %child, %fault, "a new partition cannot be opened yet"),
            }
            if self.stopping.run_until_cancelled(sleep(AGAIN_AFTER)).await.is_none() {
                return;
            }
        };
        drop((waiting, unopened));
        if let Some(Ok(())) = self.stopping.run_until_cancelled(timeout(STANDS_FOR, group.stand_until_led())).await {
            let mut times = self.births.times.lock();
            if times.len() < limits::PARTITIONS_MAX as usize {
                times.push(since.elapsed());
            }
        }
    }

    /// Opens the child of a split. Returns `None` if the replica was removed in the meantime, or if the engine has lost it
    /// and its parent will create it again.
    async fn open_born(&self, child: PartitionId, is_logged: bool) -> Result<Option<Group>, Fault> {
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

    /// Keeps a partition's replica from being opened, until the returned guard is dropped.
    #[cfg(test)]
    pub(crate) async fn hold_opening(&self, partition: PartitionId) -> impl Sized {
        self.creating.lock(partition).await
    }

    async fn bury(&self, partition: PartitionId, replica: ReplicaId) {
        while let Err(fault) = self.remove(partition, replica, false).await {
            tracing::warn!(%partition, %fault, "a replica that was merged into its neighbour is not removed yet");
            if self.stopping.run_until_cancelled(sleep(AGAIN_AFTER)).await.is_none() {
                return;
            }
        }
    }

    /// Waits for a partition's replica to open and returns it. Returns `None` if it does not open in time.
    pub async fn await_open(&self, partition: PartitionId, within: Duration) -> Option<Group> {
        let mut opened = self.births.opened.subscribe();
        let _ = timeout(within, opened.wait_for(|()| self.get(partition).is_some())).await;
        self.get(partition)
    }

    /// Briefly delays a vote request for a replica that a split may be about to create on this node.
    pub(crate) async fn await_birth(&self, partition: PartitionId) {
        if self.get(partition).is_none()
            && let Ok(_place) = self.births.votes.try_acquire()
        {
            self.await_open(partition, VOTE_WAITS).await;
        }
    }

    /// Returns how many children have been created on this node but are not open yet.
    pub fn births_waiting(&self) -> usize {
        Arc::strong_count(&self.births.waiting) - 1
    }

    /// Returns, for each child created since the last call, the time from applying the split on this node until a leader
    /// was known.
    pub fn take_birth_times(&self) -> Vec<Duration> {
        std::mem::take(&mut *self.births.times.lock())
    }
}

impl Group {
    /// Campaigns until a leader is known, after a delay that depends on this replica's position in the descriptor.
    /// Pre-votes keep a child that starts late from disrupting an elected leader.
    async fn stand_until_led(&self) {
        let replicas = &self.descriptor().replicas;
        let turn = replicas.iter().take_while(|replica| replica.id != self.replica()).count();
        let standing = async {
            for _ in 0..turn {
                sleep(STANDS_AFTER).await;
            }
            while self.elect().await.is_ok() {
                sleep(STANDS_AFTER).await;
            }
            std::future::pending().await
        };
        let mut leadership = self.leadership();
        tokio::select! {
            biased;
            Ok(_) = leadership.wait_for(Option::is_some) => {}
            () = standing => {}
        }
    }
}
