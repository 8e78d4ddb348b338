//! Lets reads, writes and expirations wait for the locks of transactions, and keeps new transactions from overtaking them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kontiki_observe::blocked;
use kontiki_storage::locks::Locks;
use kontiki_types::txn::{Spans, TxnStep};
use kontiki_types::{CallError, limits};
use tokio::time::{Duration, Instant, timeout_at};

use crate::replica::claims::{Claim, Claims};
use crate::replica::shared::Shared;

/// How long a `Prepare` waits for expiring keys to be deleted. This is half of the timeout of the transaction's locks in other
/// partitions.
const EXPIRY_TIMEOUT: Duration = Duration::from_millis(limits::LOCK_PATIENCE_MS / 2);

/// The calls that wait for locks on one replica.
pub(super) struct LockWaits {
    shared: Arc<Shared>,
    /// The number of waits that the node has not yet collected for its metrics.
    count: AtomicU64,
    claims: Claims,
    expiry_claims: Claims,
}

impl LockWaits {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, count: AtomicU64::new(0), claims: Claims::default(), expiry_claims: Claims::default() }
    }

    /// Waits until `is_free` returns true for the lock table.
    pub(super) async fn wait(&self, until: Instant, is_free: impl Fn(&Locks) -> bool) -> Result<(), CallError> {
        self.count.fetch_add(1, Ordering::Relaxed);
        self.shared.proposer.hurry();
        let mut applied = self.shared.applied.clone();
        match blocked(None, timeout_at(until, applied.wait_for(|_| is_free(&self.shared.reader.locks())))).await {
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

    /// Delays a `Prepare` that would lock expiring keys, or keys of a partition that is about to be frozen for a merge. Every
    /// attempt is delayed, even after it has waited for a lock. Otherwise it would take the lock that the expiry or the merge is
    /// waiting for.
    pub(super) async fn yield_to_expiry(&self, step: &TxnStep) {
        if let TxnStep::Prepare { txn, .. } | TxnStep::PrepareBranches { txn, .. } | TxnStep::PreparePage { txn, .. } = step
            && self.shared.reader.locks().get(txn).is_none()
        {
            blocked(None, Box::pin(self.expiry_claims.outwait(step, Instant::now() + EXPIRY_TIMEOUT))).await;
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
