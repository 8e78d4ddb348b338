//! What a node has observed of the namespace's Raft group, for metrics and health checks.

use std::mem::DropGuard;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use kontiki_types::pinned::{Call, Status};
use parking_lot::Mutex;

#[derive(Default)]
pub(crate) struct Figures {
    status: Mutex<Status>,
    /// The newest term in which a leader was seen.
    led_term: AtomicU64,
    /// The number of terms in which a leader was seen.
    pub(crate) leader_changes: AtomicU64,
    /// The number of writes that this node is waiting for.
    pub(crate) pending: AtomicU64,
    /// The number of writes that ended without a decision, because they timed out, were cancelled
    /// or found the cluster overloaded.
    pub(crate) failed: AtomicU64,
}

impl Figures {
    /// Returns the status that the nearest replica reported last.
    pub(crate) fn status(&self) -> Status {
        self.status.lock().clone()
    }

    pub(super) fn note(&self, status: &Status, term: u64) {
        if status.leader.is_some() && self.led_term.fetch_max(term, Relaxed) < term {
            self.leader_changes.fetch_add(1, Relaxed);
        }
        self.status.lock().clone_from(status);
    }

    /// If the call is a write, counts it as pending until the returned guard is dropped. The guard
    /// holds whether the write was decided.
    pub(super) fn propose(
        &self,
        call: &Call,
    ) -> Option<DropGuard<bool, impl FnOnce(bool) + use<'_>>> {
        matches!(call, Call::Change(_)).then(|| {
            self.pending.fetch_add(1, Relaxed);
            DropGuard::new(false, move |is_decided| {
                self.pending.fetch_sub(1, Relaxed);
                if !is_decided {
                    self.failed.fetch_add(1, Relaxed);
                }
            })
        })
    }
}
