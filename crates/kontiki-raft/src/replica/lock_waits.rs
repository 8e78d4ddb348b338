//! Lets reads, writes and expirations wait for the locks of transactions, and keeps new
//! transactions from overtaking them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use kontiki_observe::blocked;
use kontiki_storage::locks::Locks;
use kontiki_types::txn::{Spans, Step, TxnId, TxnStep, blind_writes};
use kontiki_types::{CallError, limits};
use parking_lot::Mutex;
use tokio::sync::{Mutex as FifoMutex, OwnedMutexGuard};
use tokio::time::{Duration, Instant, timeout_at};

use crate::replica::claims::{Claim, Claims};
use crate::replica::shared::Shared;

/// How long a `Prepare` waits for expiring keys to be deleted. This is half of the timeout of the
/// transaction's locks in other partitions.
const EXPIRY_TIMEOUT: Duration = Duration::from_millis(limits::LOCK_PATIENCE_MS / 2);

/// The calls that wait for locks on one replica.
pub(super) struct LockWaits {
    shared: Arc<Shared>,
    /// The number of waits that the node has not yet collected for its metrics.
    count: AtomicU64,
    claims: Claims,
    expiry_claims: Claims,
    queues: Mutex<Queues>,
}

/// For each locked key, the queue of the transactions that want to lock it next.
#[derive(Default)]
struct Queues {
    by_key: BTreeMap<Bytes, Weak<FifoMutex<()>>>,
    /// The number of queues that were left after the unused ones were last purged.
    len_after_purge: usize,
}

impl Queues {
    fn of(&mut self, key: Bytes) -> Arc<FifoMutex<()>> {
        if self.by_key.len() > 2 * self.len_after_purge {
            self.by_key.retain(|_, queue| queue.strong_count() > 0);
            self.len_after_purge = self.by_key.len();
        }

        let queue = self.by_key.get(&key).and_then(Weak::upgrade).unwrap_or_default();
        self.by_key.insert(key, Arc::downgrade(&queue));
        queue
    }
}

/// The head of one key's queue. Dropping it lets the next transaction wait for the key.
pub(super) struct Turn {
    key: Bytes,
    _head: OwnedMutexGuard<()>,
}

impl LockWaits {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        let queues = Mutex::default();
        Self {
            shared,
            count: AtomicU64::new(0),
            claims: Claims::default(),
            expiry_claims: Claims::default(),
            queues,
        }
    }

    /// Waits until a step that has run into the locks of `holder` is worth proposing again.
    ///
    /// Of the transactions that wait to lock one key, only the first can succeed, so they queue for
    /// it. The caller keeps its `turn` until its step is applied. All other steps are proposed
    /// together, because one log entry can answer them all.
    pub(super) async fn wait_for_turn(
        &self,
        step: &Step<Bytes>,
        holder: TxnId,
        turn: &mut Option<Turn>,
        until: Instant,
    ) -> Result<(), CallError> {
        let keys: Spans = match step {
            Step::Txn(_, step) => step
                .part()
                .into_iter()
                .flat_map(|part| blind_writes(part.conditions(), part.ops()))
                .collect(),
            Step::Write(_) | Step::Ends(..) | Step::Pinned(_) => Spans::default(),
        };

        loop {
            let locked = self.shared.reader.locks().first_locked(&keys);
            match locked {
                Some((key, _)) if turn.as_ref().is_none_or(|turn| turn.key != key) => {
                    // Leave the former queue first, so that two steps never wait for each other's
                    // turns.
                    *turn = None;
                    let queue = self.queues.lock().of(key.clone());
                    let head =
                        timeout_at(until, queue.lock_owned()).await.map_err(|_| self.locked())?;
                    *turn = Some(Turn { key, _head: head });
                }
                Some((_, txn)) => self.wait(until, |locks| locks.get(&txn).is_none()).await?,
                None if self.shared.reader.locks().get(&holder).is_some() => {
                    *turn = None;
                    self.wait(until, |locks| locks.get(&holder).is_none()).await?;
                }
                None => return Ok(()),
            }
        }
    }

    /// Waits until `is_free` returns true for the lock table.
    pub(super) async fn wait(
        &self,
        until: Instant,
        is_free: impl Fn(&Locks) -> bool,
    ) -> Result<(), CallError> {
        self.count.fetch_add(1, Ordering::Relaxed);
        self.shared.proposer.hurry();
        let mut applied = self.shared.applied.clone();
        match blocked(
            None,
            timeout_at(until, applied.wait_for(|_| is_free(&self.shared.reader.locks()))),
        )
        .await
        {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(self.shared.stopped(&"it was shut down")),
            Err(_) => Err(self.locked()),
        }
    }

    /// Returns the number of waits since the last call.
    pub(super) fn take_count(&self) -> u64 {
        self.count.swap(0, Ordering::Relaxed)
    }

    /// Claims the keys of a blocked writer or of a read barrier.
    pub(super) fn claim(&self, keys: Spans) -> Claim {
        self.claims.add(keys)
    }

    /// Briefly delays a transaction step whose keys a blocked writer has claimed.
    pub(super) async fn yield_to_writers(&self, step: &TxnStep) {
        blocked(None, self.claims.give_way(step)).await;
    }

    /// Claims keys that are about to expire, or to be frozen for a merge.
    pub(super) fn claim_for_expiry(&self, keys: Spans) -> Claim {
        self.expiry_claims.add(keys)
    }

    /// Delays a `Prepare` that would lock expiring keys, or keys of a partition that is about to be
    /// frozen for a merge. Every attempt is delayed, even after it has waited for a lock. Otherwise
    /// it would take the lock that the expiry or the merge is waiting for.
    pub(super) async fn yield_to_expiry(&self, step: &TxnStep) {
        if let TxnStep::Prepare { txn, .. }
        | TxnStep::PrepareBranches { txn, .. }
        | TxnStep::PreparePage { txn, .. } = step
            && self.shared.reader.locks().get(txn).is_none()
        {
            blocked(
                None,
                Box::pin(self.expiry_claims.outwait(step, Instant::now() + EXPIRY_TIMEOUT)),
            )
            .await;
        }
    }

    /// Returns the error for a call that has waited too long for a lock.
    pub(super) fn locked(&self) -> CallError {
        CallError::unavailable(format!(
            "a transaction holds keys of {} that this call needs; `kontiki txn list` shows it",
            self.shared.partition
        ))
    }
}
