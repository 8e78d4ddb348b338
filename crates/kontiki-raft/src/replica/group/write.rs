//! Writes and transaction steps. Lock conflicts are detected only during apply. After a conflict, the leader waits until
//! the lock is released and proposes the step again. A write that meets no lock therefore needs no lock table lookup before
//! it enters the log.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use kontiki_observe::{Blocker, blocked};
use kontiki_storage::locks::Locks;
use kontiki_storage::machine::Survey;
use kontiki_types::report::{Millis, StageTime};
use kontiki_types::txn::{Step, StepReply, TxnStep};
use kontiki_types::{CallError, Epoch, NodeId, Op, PartitionId, Reply, Retry, Version, Write, WriteReply, limits};
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Duration, Instant, timeout, timeout_at};

use super::{Group, LOCK_WAIT_MAX, unexpected};
use crate::replica::claims::Claim;
use crate::replica::proposer::overloaded;
use crate::replica::read_index::is_quorum;
use crate::replica::timeline::Causes;

/// How long a small `Prepare` may wait in the proposal queue. This is half of the transaction coordinator's timeout for one
/// attempt.
const PREPARE_QUEUE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a `Prepare` waits for expiring keys to be deleted. This is half of the timeout of the transaction's locks in other
/// partitions.
const EXPIRY_TIMEOUT: Duration = Duration::from_millis(limits::LOCK_PATIENCE_MS / 2);
/// A majority that takes longer than this to answer an append counts as lost, not as slow.
const SLOW_MAJORITY_WITHIN: Duration = Duration::from_secs(4);
/// How long the leader waits for a leadership check before it refuses a write. The wait is short, because it delays the callers
/// of an isolated leader in finding the new leader.
const CHECK_TIMEOUT: Duration = Duration::from_millis(50);

impl Group {
    /// Replicates and applies one write, and returns its reply. Works only on the leader. The caller must check the limits.
    pub async fn write(&self, write: Write<Bytes>) -> Result<WriteReply, CallError> {
        self.write_within(write, Version::ZERO, Duration::from_millis(limits::LOCK_PATIENCE_MS), None).await
    }

    /// Like [`Group::write`], but the write gets a version above `after`. Waits at most `wait` for locks. It also waits at
    /// most `wait` to be proposed, and is then refused with `Overloaded`.
    pub async fn write_after(&self, write: Write<Bytes>, after: Version, wait: Duration) -> Result<WriteReply, CallError> {
        self.write_within(write, after, wait, Some(wait)).await
    }

    async fn write_within(
        &self,
        write: Write<Bytes>,
        mut after: Version,
        wait: Duration,
        patience: Option<Duration>,
    ) -> Result<WriteReply, CallError> {
        self.leads().await?;
        if after > self.inner.reader.clock() {
            self.check_not_far_ahead(after)?;
        } else {
            after = Version::ZERO;
        }
        match self.propose_step(Step::Write(write), after, wait, patience).await? {
            StepReply::Written(reply) => Ok(reply),
            StepReply::Locked(_) => Err(self.locked()),
            other => Err(unexpected(Reply::Steps(vec![other]))),
        }
    }

    /// Replicates and applies one step of a transaction. A `Prepare` waits at most `wait` for locks.
    pub async fn step(&self, epoch: Epoch, step: TxnStep, wait: Duration) -> Result<StepReply, CallError> {
        self.leads().await?;
        limits::at_most("bytes of a transaction with the bounds of its partitions", step.size_bytes(), limits::STEP_BYTES_MAX)?;
        let mut patience = None;
        match &step {
            TxnStep::Prepare { txn, .. } | TxnStep::PrepareBranches { txn, .. } | TxnStep::PreparePage { txn, .. } => {
                // Only a transaction's first attempt waits for blocked writers. Later attempts hold claims on their own keys, so
                // two of them could wait for each other.
                if txn.attempt == 0 {
                    blocked(None, self.inner.claims.give_way(&step)).await;
                }
                check_room(&self.inner.reader.locks())?;
                let allowance = Duration::from_secs((step.size_bytes() / limits::SLOW_LINK_BYTES_PER_SECOND) as u64);
                patience = Some(PREPARE_QUEUE_TIMEOUT + allowance / 2);
            }
            TxnStep::Commit(commit) | TxnStep::CommitBranches { commit, .. } | TxnStep::CommitPage(commit) => {
                self.check_not_far_ahead(commit.vote.version)?
            }
            // These steps release locks, and are never refused.
            TxnStep::Abort { .. } | TxnStep::Resolve { .. } | TxnStep::Forget { .. } => {}
        }
        self.propose_step(Step::Txn(epoch, Box::new(step)), Version::ZERO, wait, patience).await
    }

    /// Proposes a write or another operation (`Step`), and retries it after lock conflicts. Waits at most `wait` for locks, and
    /// at most `patience` in the proposer's queue.
    pub(super) async fn propose_step(
        &self,
        mut step: Step<Bytes>,
        after: Version,
        wait: Duration,
        patience: Option<Duration>,
    ) -> Result<StepReply, CallError> {
        if step.grants() {
            Box::pin(self.track_grants()).await;
        }
        let mut patience = patience.filter(|_| self.partition() != PartitionId::SYSTEM);
        let mut reserved = None;
        if let Some(survey) = Survey::of(&self.inner.reader.descriptor(), &step) {
            (patience, reserved) = Box::pin(self.survey(&step, survey, patience)).await?;
        }
        let mut waiting = None;
        loop {
            if let Step::Txn(_, step) = &step {
                self.yield_to_expiry(step).await;
            }
            let timestamp = if step.needs_time() { Some(Box::pin(self.lease_timestamp()).await?) } else { None };
            let holder = match self.inner.proposer.step(step, after, timestamp, patience).await {
                Ok((StepReply::Locked(holder), Some(returned))) => {
                    step = *returned;
                    holder
                }
                Ok((StepReply::Rejected(reject), _)) => return Err(reject.into()),
                Ok((reply, _)) => return Ok(reply),
                Err(error @ CallError::Retry(Retry::Overloaded { .. })) => return Err(Box::pin(self.refusal(error)).await),
                Err(error) => return Err(self.named(error).await),
            };
            // Release the reserved memory before waiting, because the lock's holder may need it in order to finish.
            drop(reserved.take());
            let claim = || match &step {
                Step::Write(write) => Some(self.claim(write.ops.iter())),
                Step::Txn(_, step) => step.part().map(|part| self.claim(part.ops())),
                Step::Ends(..) | Step::Pinned(_) => None,
            };
            let until = waiting.get_or_insert_with(|| (Instant::now() + wait.min(LOCK_WAIT_MAX), claim())).0;
            let released = Box::pin(self.await_locks(until, |locks| locks.get(&holder).is_none()));
            if Instant::now() >= until || blocked(Some(Blocker::Txn(holder)), released).await.is_err() {
                return Ok(StepReply::Locked(holder));
            }
        }
    }

    /// Delays a `Prepare` that would lock expiring keys, or keys of a partition that is about to be frozen for a merge. Every
    /// attempt is delayed, even after it has waited for a lock. Otherwise it would take the lock that the expiry or the merge is
    /// waiting for.
    async fn yield_to_expiry(&self, step: &TxnStep) {
        if let TxnStep::Prepare { txn, .. } | TxnStep::PrepareBranches { txn, .. } | TxnStep::PreparePage { txn, .. } = step
            && self.inner.reader.locks().get(txn).is_none()
        {
            blocked(None, Box::pin(self.inner.expiry_claims.outwait(step, Instant::now() + EXPIRY_TIMEOUT))).await;
        }
    }

    /// Returns the error for a write that could not be proposed: `overloaded`, unless there is an [outage](Group::outage).
    pub(super) async fn refusal(&self, overloaded: CallError) -> CallError {
        // A follower answers appends only once it has stored them, but it answers a leadership check at once. So the check
        // distinguishes a slow majority from a lost one. Its result is ignored, because the check records the followers' replies,
        // which `outage` then examines.
        if self.disk().hang().is_none() && self.has_working_majority() && !self.is_confirmed() {
            let _ = timeout(CHECK_TIMEOUT, self.inner.read_index.wait()).await;
        }
        self.outage().unwrap_or(overloaded)
    }

    /// Returns an `Unavailable` error if no write can be proposed because the disk hangs or the quorum is lost. That error
    /// replaces `Overloaded`, because a caller retries `Overloaded` on the same node and would never find the successor of an
    /// isolated leader.
    pub(super) fn outage(&self) -> Option<CallError> {
        if let Some(hang) = self.disk().hang() {
            return Some(CallError::unavailable(hang.to_string()));
        }
        if self.has_working_majority() && self.is_confirmed() {
            return None;
        }
        let why = "nodes are down, or their disks or the network are stalled";
        Some(CallError::unavailable(format!("no majority of {} answers its leader: {why}", self.partition())))
    }

    /// Returns whether a majority has confirmed this leader within its lease.
    fn is_confirmed(&self) -> bool {
        self.led_ago(&self.raft().metrics().borrow_watched()).is_some_and(|ago| ago <= self.quiescence().lease())
    }

    /// Returns whether this replica is the leader, and a majority has answered its appends or heartbeats lately.
    fn has_working_majority(&self) -> bool {
        let watched = self.raft().metrics();
        let now = watched.borrow_watched();
        let since = Instant::now().checked_sub(SLOW_MAJORITY_WITHIN.max(self.quiescence().lease()));
        let alive: Vec<_> = self.acknowledged().alive_since(now.current_term, since).iter().map(|replica| replica.0).collect();
        now.state.is_leader() && is_quorum(&now.membership_config, self.replica(), &alive)
    }

    /// Marks the keys of a writer that is blocked by a lock as awaited, so that new transactions let the writer go first.
    pub fn claim<'a>(&self, ops: impl Iterator<Item = &'a Op<Bytes>>) -> Claim {
        self.inner.claims.add(ops.map(Op::span).collect())
    }

    /// Waits until `is_free` returns true for the lock table.
    pub(super) async fn await_locks(&self, until: Instant, is_free: impl Fn(&Locks) -> bool) -> Result<(), CallError> {
        self.inner.lock_waits.fetch_add(1, Ordering::Relaxed);
        self.inner.proposer.hurry();
        let mut applied = self.applied();
        match blocked(None, timeout_at(until, applied.wait_for(|_| is_free(&self.inner.reader.locks())))).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(self.stopped(&"it was shut down")),
            Err(_) => Err(self.locked()),
        }
    }

    /// Returns how long a recent write spent in each stage between `queued_at` and `now`, or an empty list if that is no longer
    /// known. `peer` describes a follower that the write has waited for. `apply` is reported as the cause of the apply stage's
    /// duration.
    pub fn stages_of_write(
        &self,
        queued_at: Instant,
        now: Instant,
        peer: &dyn Fn(NodeId) -> String,
        apply: String,
    ) -> Vec<StageTime> {
        self.inner.timeline.stages(queued_at, now, &Causes { peer, uncommitted: &|| self.why_uncommitted(peer), apply })
    }

    fn why_uncommitted(&self, peer: &dyn Fn(NodeId) -> String) -> String {
        let status = self.status();
        let behind = status.voters.iter().filter(|node| **node != self.node() && !status.caught_up.contains(node));
        let mut waits: Vec<_> = behind.map(|node| format!("no answer from {node}{}", peer(*node))).collect();
        waits.push(match self.log().fsync_of(status.applied_next) {
            Some(took) => format!("own fsync {}", Millis::from(took)),
            None => "own fsync not finished".to_owned(),
        });
        waits.join("; ")
    }

    /// Returns how many times reads and writes have waited for a lock since the last call.
    pub fn take_lock_waits(&self) -> u64 {
        self.inner.lock_waits.swap(0, Ordering::Relaxed)
    }

    fn locked(&self) -> CallError {
        CallError::unavailable(format!(
            "a transaction holds keys of {} that this call needs; `kontiki txn list` shows it",
            self.partition()
        ))
    }
}

fn check_room(locks: &Locks) -> Result<(), CallError> {
    if locks.iter().len() >= limits::PREPARED_MAX {
        return Err(overloaded("the number of transactions with locks in one partition", limits::PREPARED_MAX));
    }
    if locks.size_bytes() >= limits::PREPARED_BYTES_MAX {
        return Err(overloaded("the size in bytes of transactions with locks in one partition", limits::PREPARED_BYTES_MAX));
    }
    Ok(())
}
