//! Writes and transaction steps. Lock conflicts are detected only during apply. After a conflict,
//! the leader waits until the lock is released and proposes the step again. A write that meets no
//! lock therefore needs no lock table lookup before it enters the log.

use bytes::Bytes;
use kontiki_observe::{Blocker, blocked};
use kontiki_storage::locks::Locks;
use kontiki_storage::machine::{Access, Survey};
use kontiki_storage::simulation;
use kontiki_types::report::{Millis, StageTime};
use kontiki_types::txn::{Spans, Step, StepReply, Txn, TxnStep};
use kontiki_types::{
    CallError, Condition, Epoch, NodeId, Op, PartitionId, Reply, Retry, Version, Write, WriteReply,
    key, limits,
};
use tokio::time::{Duration, Instant};

use super::{Group, LOCK_WAIT_MAX, unexpected};
use crate::log::read_queue::ReadKind;
use crate::replica::claims::Claim;
use crate::replica::lock_waits::Turn;
use crate::replica::proposer::overloaded;
use crate::replica::survey::Surveyed;
use crate::replica::timeline::Causes;

/// How long a small `Prepare` may wait in the proposal queue. This is half of the transaction
/// coordinator's timeout for one attempt.
const PREPARE_QUEUE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the `Commit` of a read barrier waits for write intents. Meanwhile it holds read locks
/// in other partitions.
const BARRIER_WAIT: Duration = Duration::from_millis(250);

/// What a step holds from its first lock conflict on. It is boxed, because most steps have none.
struct LockWait {
    until: Instant,
    turn: Option<Turn>,
    _claim: Option<Claim>,
}

impl Group {
    /// Replicates and applies one write, and returns its reply. Works only on the leader. The
    /// caller must check the limits.
    pub async fn write(&self, write: Write<Bytes>) -> Result<WriteReply, CallError> {
        self.shared().leads().await?;
        let wait = Duration::from_millis(limits::LOCK_PATIENCE_MS);
        self.written(self.propose_step(Step::Write(write), Version::ZERO, wait, None).await?)
    }

    /// Like [`Group::write`], but the write gets a version above `after`. Waits at most `wait` for
    /// locks. It also waits at most `wait` to be proposed, and is then refused with `Overloaded`.
    pub async fn write_after(
        &self,
        write: Write<Bytes>,
        after: Version,
        wait: Duration,
    ) -> Result<WriteReply, CallError> {
        self.shared().leads().await?;
        let after = if after > self.reader().clock() {
            self.check_not_far_ahead(after).map(|()| after)?
        } else {
            Version::ZERO
        };
        self.written(self.propose_step(Step::Write(write), after, wait, Some(wait)).await?)
    }

    fn written(&self, reply: StepReply) -> Result<WriteReply, CallError> {
        match reply {
            StepReply::Written(reply) => Ok(reply),
            StepReply::Locked(_) => Err(self.inner.lock_waits.locked()),
            other => Err(unexpected(Reply::Steps(vec![other]))),
        }
    }

    /// Replicates and applies one step of a transaction. A `Prepare` waits at most `wait` for
    /// locks.
    pub async fn step(
        &self,
        epoch: Epoch,
        step: TxnStep,
        wait: Duration,
    ) -> Result<StepReply, CallError> {
        self.shared().leads().await?;
        limits::at_most(
            "bytes of a transaction with the bounds of its partitions",
            step.size_bytes(),
            limits::STEP_BYTES_MAX,
        )?;
        let barrier = barrier_keys(&step);
        let _claim = barrier.clone().map(|keys| self.claim_keys(keys));
        if let Some(keys) = barrier.as_ref().filter(|_| step.is_commit()) {
            simulation::probe("read-barrier", true);
            // A `Commit` that runs into a lock aborts its attempt.
            let is_free = |locks: &Locks| !locks.hide(keys, Version::MAX);
            let _ =
                Box::pin(self.inner.lock_waits.wait(Instant::now() + BARRIER_WAIT, is_free)).await;
        }

        let mut queue_timeout = None;
        match &step {
            TxnStep::Prepare { txn, .. }
            | TxnStep::PrepareBranches { txn, .. }
            | TxnStep::PreparePage { txn, .. } => {
                // Only a transaction's first attempt waits for blocked writers. Later attempts hold
                // claims on their own keys, so two of them could wait for each other.
                if txn.attempt == 0 && barrier.is_none() {
                    self.inner.lock_waits.yield_to_writers(&step).await;
                }
                check_room(&self.reader().locks())?;
                let allowance = limits::replication_allowance(step.size_bytes());
                queue_timeout = Some(PREPARE_QUEUE_TIMEOUT + allowance / 2);
            }
            TxnStep::Commit(commit)
            | TxnStep::CommitBranches { commit, .. }
            | TxnStep::CommitPage(commit) => self.check_not_far_ahead(commit.vote.version)?,
            // These steps release locks, and are never refused.
            TxnStep::Abort { .. } | TxnStep::Resolve { .. } | TxnStep::Forget { .. } => {}
        }
        self.propose_step(Step::Txn(epoch, Box::new(step)), Version::ZERO, wait, queue_timeout)
            .await
    }

    /// Proposes a write or another operation (`Step`), and retries it after lock conflicts. Waits
    /// at most `wait` for locks, and at most `queue_timeout` in the proposer's queue.
    pub(super) async fn propose_step(
        &self,
        mut step: Step<Bytes>,
        after: Version,
        wait: Duration,
        queue_timeout: Option<Duration>,
    ) -> Result<StepReply, CallError> {
        if step.grants() {
            Box::pin(self.track_grants()).await;
        }

        let queue_timeout = queue_timeout.filter(|_| self.partition() != PartitionId::SYSTEM);
        let mut surveyed = Surveyed { queue_timeout, ..Surveyed::default() };
        if let Some(survey) = Survey::of(&self.reader().descriptor(), &step) {
            surveyed = Box::pin(self.inner.surveyor.survey(&step, survey, queue_timeout)).await?;
        }
        if let Some(lookups) = self.reader().lookups(&step) {
            surveyed.weight = Box::pin(self.inner.surveyor.weigh(lookups, surveyed.weight)).await?;
        }
        if !is_blind_put(&step) && self.reader().is_engine_damaged() {
            Box::pin(self.refuse_if_unreadable(&step)).await?;
        }

        // Locks are checked when the entry is applied. A step that meets one is handed back, and
        // proposed again once it is released.
        let mut waiting = None::<Box<LockWait>>;
        loop {
            if let Step::Txn(_, step) = &step {
                self.inner.lock_waits.yield_to_expiry(step).await;
            }

            let timestamp = if step.needs_time() {
                Some(Box::pin(self.timestamp(queue_timeout)).await?)
            } else {
                None
            };
            let holder = match self
                .shared()
                .proposer
                .step(step, surveyed.weight, after, timestamp, surveyed.queue_timeout)
                .await
            {
                Ok((StepReply::Locked(holder), Some(returned))) => {
                    step = *returned;
                    holder
                }
                Ok((StepReply::Rejected(reject), _)) => return Err(reject.into()),
                Ok((reply, _)) => return Ok(reply),
                Err(error @ CallError::Retry(Retry::Overloaded { .. })) => {
                    return Err(Box::pin(self.shared().refusal(error)).await);
                }
                Err(error) => return Err(Box::pin(self.shared().named(error)).await),
            };

            // Release the reserved memory before waiting, because the lock's holder may need it in
            // order to finish.
            drop(surveyed.reserved.take());
            let claim = || match &step {
                Step::Write(write) => Some(self.claim(write.ops.iter())),
                Step::Txn(_, step) => step.part().map(|part| self.claim(part.ops())),
                Step::Ends(..) | Step::Pinned(_) => None,
            };
            let waiting = waiting.get_or_insert_with(|| {
                Box::new(LockWait {
                    until: Instant::now() + wait.min(LOCK_WAIT_MAX),
                    turn: None,
                    _claim: claim(),
                })
            });
            let until = waiting.until;
            let released = Box::pin(self.inner.lock_waits.wait_for_turn(
                &step,
                holder,
                &mut waiting.turn,
                until,
            ));
            if Instant::now() >= until
                || blocked(Some(Blocker::Txn(holder)), released).await.is_err()
            {
                return Ok(StepReply::Locked(holder));
            }
        }
    }

    /// Refuses a transaction whose part in this partition is known to need damaged data. Its
    /// coordinator would retry that step beyond the caller's deadline, and the caller would not
    /// learn the reason.
    pub async fn check_readable(&self, txn: &Txn) -> Result<(), CallError> {
        if !self.reader().is_engine_damaged() {
            return Ok(());
        }
        let write = Write {
            conditions: txn.write.conditions.clone(),
            ops: txn.ops().cloned().collect(),
            ..txn.write
        };
        Box::pin(self.refuse_if_unreadable(&Step::Write(write))).await
    }

    /// Refuses a step that would stop the partition's only voter, because applying it would read
    /// damaged data.
    async fn refuse_if_unreadable(&self, step: &Step<Bytes>) -> Result<(), CallError> {
        let reader = self.reader().clone();
        let descriptor = reader.descriptor();
        if descriptor.replicas.iter().filter(|replica| replica.votes()).count() > 1 {
            return Ok(());
        }

        let access = Access::of(step, key::namespace_of(&descriptor.range.start));
        match self.shared().disk.read(ReadKind::Other, move || reader.try_reads(&access)).await? {
            // A fault would tell the caller that the write may have been applied.
            Err(CallError::Fault(fault)) => Err(CallError::unavailable(format!(
                "the write needs keys that cannot be read: {fault}"
            ))),
            tried => tried,
        }
    }

    /// Marks the keys of a writer that is blocked by a lock as awaited, so that new transactions
    /// let the writer go first.
    pub fn claim<'a>(&self, ops: impl Iterator<Item = &'a Op<Bytes>>) -> Claim {
        self.claim_keys(ops.map(Op::span).collect())
    }

    /// Like [`Group::claim`], for any keys.
    pub fn claim_keys(&self, keys: Spans) -> Claim {
        self.inner.lock_waits.claim(keys)
    }

    /// Returns how long a recent write spent in each stage between `queued_at` and `now`, or an
    /// empty list if that is no longer known. `peer` describes a follower that the write has waited
    /// for. `apply` is reported as the cause of the apply stage's duration.
    pub fn stages_of_write(
        &self,
        queued_at: Instant,
        now: Instant,
        peer: &dyn Fn(NodeId) -> String,
        apply: String,
    ) -> Vec<StageTime> {
        self.inner.timeline.stages(
            queued_at,
            now,
            &Causes { peer, uncommitted: &|| self.why_uncommitted(peer), apply },
        )
    }

    fn why_uncommitted(&self, peer: &dyn Fn(NodeId) -> String) -> String {
        let status = self.status();
        let behind = status
            .voters
            .iter()
            .filter(|node| **node != self.node() && !status.caught_up.contains(node));
        let mut waits: Vec<_> =
            behind.map(|node| format!("no answer from {node}{}", peer(*node))).collect();
        waits.push(match self.log().fsync_of(status.applied_next) {
            Some(took) => format!("own fsync {}", Millis::from(took)),
            None => "own fsync not finished".to_owned(),
        });
        waits.join("; ")
    }

    /// Returns how many times reads and writes have waited for a lock since the last call.
    pub fn take_lock_waits(&self) -> u64 {
        self.inner.lock_waits.take_count()
    }
}

/// Returns the keys that a step locks, if it belongs to a read barrier. A barrier locks many keys
/// at once, so overlapping transactions would starve it unless it claimed them.
fn barrier_keys(step: &TxnStep) -> Option<Spans> {
    let part = step.part().filter(|part| part.is_read_barrier())?;
    Some(part.conditions().map(Condition::span).collect())
}

fn is_blind_put(step: &Step<Bytes>) -> bool {
    matches!(
        step,
        Step::Write(write)
            if write.conditions.is_empty() && write.ops.iter().all(|op| matches!(
                op,
                Op::Put { .. }
            ))
    )
}

fn check_room(locks: &Locks) -> Result<(), CallError> {
    if locks.iter().len() >= limits::PREPARED_MAX {
        return Err(overloaded(
            "the number of transactions with locks in one partition",
            limits::PREPARED_MAX,
        ));
    }
    if locks.size_bytes() >= limits::PREPARED_BYTES_MAX {
        return Err(overloaded(
            "the size in bytes of transactions with locks in one partition",
            limits::PREPARED_BYTES_MAX,
        ));
    }
    Ok(())
}
