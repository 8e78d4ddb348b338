//! Decides which dates of backups can be believed. There are three clocks, and any of them may be
//! wrong: the cluster's, the store's, and that of the machine which restores.

use super::history::Member;
use crate::report::wall_ms;

/// The time that selects the newest backup.
pub(crate) const LATEST: u64 = u64::MAX;
/// Clocks that differ by no more than this agree.
const OFFSET_MS_MAX: u64 = 5000;

/// The time that a restore asks for.
#[derive(Clone, Copy)]
pub(super) struct Moment {
    pub at_ms: u64,
    pub now_ms: u64,
}

/// Whether one time is later than another by more than clocks usually differ.
pub(crate) fn is_after(one_ms: u64, other_ms: u64) -> bool {
    one_ms > other_ms.saturating_add(OFFSET_MS_MAX)
}

impl Moment {
    pub(super) fn new(at_ms: u64) -> Self {
        Self { at_ms, now_ms: wall_ms() }
    }

    pub(super) fn is_future(self) -> bool {
        self.at_ms != LATEST && is_after(self.at_ms, self.now_ms)
    }

    /// Whether a backup is dated after its manifest was written, or in the future.
    pub(super) fn is_ahead(self, backup: &Member<'_>) -> bool {
        is_after(backup.time_ms, backup.found.completed_ms)
            || (!self.is_future() && is_after(backup.time_ms, self.now_ms))
    }

    /// Whether both its version and the store date a backup after the requested time, although the
    /// cluster's wall clock does not.
    pub(super) fn is_backdated(self, backup: &Member<'_>) -> bool {
        let version_ms = backup.manifest.version.ms();
        is_after(version_ms, self.at_ms) && !is_after(version_ms, backup.found.completed_ms)
    }

    /// Returns a backup that precedes `chosen` in its history although the clocks say that it is
    /// newer. Then `chosen` may hold writes from after the requested time, or may not be the
    /// newest.
    pub(super) fn contradiction<'a>(
        self,
        earlier: &[Member<'a>],
        chosen: &Member<'_>,
    ) -> Option<Member<'a>> {
        earlier.iter().rev().copied().find(|other| {
            let is_order_known = other.sequence.and(chosen.sequence).is_some();
            let is_dated_later = is_after(other.time_ms, chosen.time_ms)
                && !(is_order_known && self.at_ms == LATEST);
            let is_written_later = !is_order_known
                && self.is_ahead(chosen)
                && other.found.completed_ms > chosen.found.completed_ms;
            !self.is_ahead(other) && (is_dated_later || is_written_later)
        })
    }
}
