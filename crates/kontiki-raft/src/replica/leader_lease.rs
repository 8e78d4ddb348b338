//! Tracks a leader's lease after openraft has stopped honouring it.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::time::{Duration, Instant};

/// The lease of a leader that this replica has presumed dead. Once a lease is revoked, openraft
/// does not honour it again in the same term. If the leader turns out to be alive, its lease is
/// tracked here.
#[derive(Default)]
pub(crate) struct Lease {
    /// Whether this replica has ever revoked a leader's lease. Most replicas never do.
    was_ended: AtomicBool,
    /// The arrival time of the leader's most recent message, if one has arrived since its lease was
    /// revoked.
    heard: Mutex<Option<Instant>>,
}

impl Lease {
    pub(crate) fn end(&self) {
        self.was_ended.store(true, Ordering::Relaxed);
        *self.heard.lock() = None;
    }

    /// Records that a message from the leader has arrived.
    pub(crate) fn note_heard(&self) {
        if self.was_ended.load(Ordering::Relaxed) {
            *self.heard.lock() = Some(Instant::now());
        }
    }

    /// Returns whether the leader's lease was revoked, but a message from the leader has arrived
    /// since then and less than `lease` ago.
    pub(crate) fn holds(&self, lease: Duration) -> bool {
        self.heard.lock().is_some_and(|heard| heard.elapsed() < lease)
    }
}
