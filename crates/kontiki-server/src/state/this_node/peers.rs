//! Whether the other nodes reach this one.

use std::sync::atomic::Ordering;

use super::Parts;

impl Parts {
    /// Records that another member has opened a connection to this node, and sent a message that is meant for it.
    pub(crate) fn note_reached(&self) {
        if !self.is_reached() {
            self.is_reached.store(true, Ordering::Relaxed);
        }
    }

    /// Returns whether [`Self::note_reached`] was called.
    pub(crate) fn is_reached(&self) -> bool {
        self.is_reached.load(Ordering::Relaxed)
    }
}
