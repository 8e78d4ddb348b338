//! What a node has observed of the namespace's Raft group, for metrics and health checks.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use kontiki_types::CallError;
use kontiki_types::pinned::{Answer, Call, Status};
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

    /// If the call is a write, counts it as pending until the returned guard is dropped.
    pub(super) fn propose(&self, call: &Call) -> Option<Proposal<'_>> {
        matches!(call, Call::Change(_)).then(|| {
            self.pending.fetch_add(1, Relaxed);
            Proposal { figures: self, is_decided: false }
        })
    }
}

/// A guard for a write that is in progress.
pub(super) struct Proposal<'a> {
    figures: &'a Figures,
    is_decided: bool,
}

impl Proposal<'_> {
    pub(super) fn end(mut self, result: &Result<Answer, CallError>) {
        self.is_decided =
            matches!(result, Ok(_) | Err(CallError::Denied(_) | CallError::Reject(_)));
    }
}

impl Drop for Proposal<'_> {
    fn drop(&mut self) {
        self.figures.pending.fetch_sub(1, Relaxed);
        if !self.is_decided {
            self.figures.failed.fetch_add(1, Relaxed);
        }
    }
}
