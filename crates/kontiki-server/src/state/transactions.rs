//! What does this node know of the transactions in progress? Its calls, its coordinators and its
//! resolver (`txn/resolver.rs`) share this state. None of it survives a restart, and none needs to.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::DropGuard;
use std::sync::Arc;

use kontiki_types::PartitionId;
use kontiki_types::txn::TxnId;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::commit_queue::CommitQueue;
use super::turn_table::TurnTable;

/// When the resolver first saw each transaction's lock or commit decision on this node's replicas.
pub(crate) type FirstSeen = BTreeMap<(PartitionId, TxnId), Instant>;

/// The node's in-memory transaction state.
#[derive(Default)]
pub(crate) struct Transactions {
    /// The turns on the busy keys that this node leads.
    pub turns: TurnTable,
    /// The order of the commits that compete for the same keys.
    pub queue: CommitQueue,
    resolved: Mutex<BTreeSet<TxnId>>,
    preparing: Mutex<Vec<TxnId>>,
    first_seen: Mutex<Arc<FirstSeen>>,
}

impl Transactions {
    /// Records that a coordinator is waiting for the votes on a large transaction. Its locks may be
    /// old, but the resolvers must not abort it until the returned guard is dropped.
    pub(crate) fn begin_preparing(&self, txn: TxnId) -> impl Drop {
        self.preparing.lock().push(txn);
        DropGuard::new(txn, |txn| {
            let mut preparing = self.preparing.lock();
            if let Some(at) = preparing.iter().position(|id| *id == txn) {
                preparing.swap_remove(at);
            }
        })
    }

    pub(crate) fn is_preparing(&self, txn: &TxnId) -> bool {
        self.preparing.lock().contains(txn)
    }

    /// Records that all participants have resolved a committed transaction, so that its commit
    /// decision can be deleted.
    pub(crate) fn note_resolved(&self, txn: TxnId) {
        self.resolved.lock().insert(txn);
    }

    /// Returns the transactions that were resolved since the last call.
    pub(crate) fn take_resolved(&self) -> BTreeSet<TxnId> {
        std::mem::take(&mut *self.resolved.lock())
    }

    pub(crate) fn first_seen(&self) -> Arc<FirstSeen> {
        self.first_seen.lock().clone()
    }

    pub(crate) fn set_first_seen(&self, seen: FirstSeen) {
        *self.first_seen.lock() = Arc::new(seen);
    }
}
