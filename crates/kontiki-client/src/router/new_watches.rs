//! Keeps a client's writes from overtaking the watches that it has created before them.
//!
//! A watch needs a round trip to find the version at which it starts, and a write that is sent
//! meanwhile may get a lower one. Such a write reports its version, and the watch starts below it.
//! No write waits for a watch.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use kontiki_types::txn::Txn;
use kontiki_types::{KeyRange, Op, Version};
use parking_lot::Mutex;
use tokio::sync::watch;

/// The watches of one client that have no start version yet.
#[derive(Default)]
pub(crate) struct NewWatches {
    /// Each watch's range, and the lowest version that a write has reported to it.
    by_number: Mutex<BTreeMap<u64, (KeyRange, watch::Sender<Version>)>>,
    next_number: AtomicU64,
    /// Whether `by_number` has entries, so that other writes take no lock.
    has_any: AtomicBool,
}

impl NewWatches {
    /// Follows the writes to `range` that are sent from now on.
    pub(crate) fn add(self: &Arc<Self>, range: KeyRange) -> EarlyWrites {
        let (sender, lowest) = watch::channel(Version::MAX);
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let mut by_number = self.by_number.lock();
        by_number.insert(number, (range, sender));
        self.has_any.store(true, Ordering::Relaxed);
        EarlyWrites { watches: Arc::clone(self), number, lowest }
    }

    /// Returns the watches to which a write must report. They wait for it until the result is
    /// dropped.
    #[inline]
    pub(super) fn affected_by(&self, txn: &Txn) -> Affected {
        if self.has_any.load(Ordering::Relaxed) { self.look_up(txn) } else { Affected(Vec::new()) }
    }

    fn look_up(&self, txn: &Txn) -> Affected {
        // The keys of a lease may be anywhere in its namespace.
        let span = |op: &Op<Bytes>| {
            if matches!(op, Op::End { .. }) {
                KeyRange::namespace(txn.namespace())
            } else {
                op.span()
            }
        };
        let spans: Vec<KeyRange> = txn.ops().map(span).collect();
        let by_number = self.by_number.lock();
        let affected =
            by_number.values().filter(|(range, _)| spans.iter().any(|span| span.overlaps(range)));
        Affected(affected.map(|(_, lowest)| lowest.clone()).collect())
    }
}

/// The new watches that one write affects.
pub(super) struct Affected(Vec<watch::Sender<Version>>);

impl Affected {
    #[inline]
    pub(super) fn report(&self, version: Version) {
        for lowest in &self.0 {
            lowest.send_modify(|lowest| *lowest = version.min(*lowest));
        }
    }
}

/// The writes that were sent between the creation of one watch and its start.
pub(crate) struct EarlyWrites {
    watches: Arc<NewWatches>,
    number: u64,
    lowest: watch::Receiver<Version>,
}

impl EarlyWrites {
    /// Stops following further writes.
    pub(crate) fn close(&self) {
        let mut by_number = self.watches.by_number.lock();
        by_number.remove(&self.number);
        self.watches.has_any.store(!by_number.is_empty(), Ordering::Relaxed);
    }

    /// Closes, waits for the writes in flight, and returns the highest version that is below all
    /// that have succeeded.
    pub(crate) async fn preceding_version(&self) -> Version {
        self.close();
        let mut lowest = self.lowest.clone();
        while lowest.changed().await.is_ok() {}
        let version = *lowest.borrow();
        Version(version.0.saturating_sub(1))
    }
}

impl Drop for EarlyWrites {
    fn drop(&mut self) {
        self.close();
    }
}
