//! Starts the replicas that splits have borne, and ends those that merges have absorbed.
//!
//! ```text
//!   parent's apply ── one batch ──> the log notes that the split is committed ──> Born ──> open ──> the first one stands
//! ```
//!
//! A birth flushes nothing. The log is one ordered file for all groups, so a vote or an entry of the child survives a
//! crash only together with the parent's entry and its commit point. The parent replays up to there when it opens, and
//! bears the same child again.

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

/// The i-th replica of a child's descriptor stands for election after i times this, if none leads by then.
const STANDS_AFTER: Duration = Duration::from_millis(150);
/// After this time a child's elections are left to Raft's own timers.
const STANDS_FOR: Duration = Duration::from_secs(3);
/// How long a vote waits for the birth of its replica. A refusal costs the candidate a whole turn.
const VOTE_WAITS: Duration = Duration::from_millis(100);
/// Votes that wait at once.
const VOTES_WAITING_MAX: usize = 64;
/// Between two attempts after a fault of the disk.
const AGAIN_AFTER: Duration = Duration::from_secs(1);

/// What the births on one node share.
pub(super) struct Births {
    /// Needs no bound: each message stands for a partition.
    pub(super) tell: mpsc::UnboundedSender<Reshaped>,
    told: Mutex<Option<mpsc::UnboundedReceiver<Reshaped>>>,
    /// Ticks when a replica has been opened.
    pub(super) opened: watch::Sender<()>,
    /// Has one more owner for each child that is not open yet.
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
    /// Follows splits and merges until the groups stop. Each gets a task of its own: none waits for another's flush.
    pub(crate) async fn follow_reshapes(groups: Weak<Self>, stopping: CancellationToken) {
        let Some(mut told) = groups.upgrade().and_then(|groups| groups.births.told.lock().take()) else { return };
        while let Some(Some(reshaped)) = stopping.run_until_cancelled(told.recv()).await {
            let Some(groups) = groups.upgrade() else { return };
            tokio::spawn(async move {
                match reshaped {
                    Reshaped::Born { child, at, is_logged } => groups.bring_up(child, at, is_logged).await,
                    Reshaped::Absorbed(partition, replica) => groups.bury(partition, replica).await,
                }
            });
        }
    }

    async fn bring_up(&self, child: PartitionId, since: Instant, is_logged: bool) {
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
        drop(waiting);
        if let Some(Ok(())) = self.stopping.run_until_cancelled(timeout(STANDS_FOR, group.stand_until_led())).await {
            let mut times = self.births.times.lock();
            if times.len() < limits::PARTITIONS_MAX as usize {
                times.push(since.elapsed());
            }
        }
    }

    /// `None`: the replica was removed meanwhile, or the engine has lost it, and its parent will bear it again.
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

    async fn bury(&self, partition: PartitionId, replica: ReplicaId) {
        while let Err(fault) = self.remove(partition, replica, false).await {
            tracing::warn!(%partition, %fault, "a replica that was absorbed is not cleared away yet");
            if self.stopping.run_until_cancelled(sleep(AGAIN_AFTER)).await.is_none() {
                return;
            }
        }
    }

    /// The replica of a partition, as soon as it is open; `None` if it is not within the time.
    pub async fn await_open(&self, partition: PartitionId, within: Duration) -> Option<Group> {
        let mut opened = self.births.opened.subscribe();
        let _ = timeout(within, opened.wait_for(|()| self.get(partition).is_some())).await;
        self.get(partition)
    }

    /// Lets a vote wait a moment for a replica that may be about to be born here.
    pub(crate) async fn await_birth(&self, partition: PartitionId) {
        if self.get(partition).is_none()
            && let Ok(_place) = self.births.votes.try_acquire()
        {
            self.await_open(partition, VOTE_WAITS).await;
        }
    }

    /// How many children were born here and are not open yet.
    pub fn births_waiting(&self) -> usize {
        Arc::strong_count(&self.births.waiting) - 1
    }

    /// For each child since the last call, the time from the split's apply here until a leader was known.
    pub fn take_birth_times(&self) -> Vec<Duration> {
        std::mem::take(&mut *self.births.times.lock())
    }
}

impl Group {
    /// Stands for election in this replica's turns. Pre-votes keep a late birth from disturbing a leader.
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
