//! Adoption: a partition adds to its session table a session that another partition opened, so that
//! a client needs only one session for all its keys.
//!
//! An unknown session may also be one that this partition has evicted. If it were adopted again,
//! its retried writes would be applied a second time. So the partition keeps a watermark for each
//! *opener* (a partition that opens sessions): the newest of that opener's sessions that was
//! evicted here. Only newer sessions are adopted. The versions of one opener come from one clock,
//! so skew between the partitions' clocks does not matter.
//!
//! Below cluster level 10, most evictions are not recorded. Tracking therefore starts with a log
//! entry, and assumes that every session the partition could have known by then may have been
//! evicted.
//!
//! **Invariant:** once a partition has forgotten a session's reply to a write of one of its keys,
//! that session is never adopted again, either by this partition or by a successor after a split or
//! merge.

use std::collections::BTreeMap;

use kontiki_types::limits::SESSION_WATERMARKS_MAX;
use kontiki_types::{ClockKind, PartitionId, SessionId, Version};
use serde::{Deserialize, Serialize};

use super::{Session, Sessions};

/// Upper bounds on the opening versions of the sessions that a partition may have evicted,
/// including evictions before a split or merge. The bounds only increase.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Watermarks {
    /// The watermark for the sessions of all partitions. Any session opened at or below this
    /// version may have been evicted.
    floor: Version,
    /// The upper bound for the sessions that each partition has opened. Each is above `floor`.
    by_opener: BTreeMap<PartitionId, Version>,
}

impl Watermarks {
    /// Whether the session may have been evicted.
    pub(super) fn covers(&self, id: SessionId) -> bool {
        id.opened <= *self.by_opener.get(&id.partition).unwrap_or(&self.floor)
    }

    /// Records an eviction, and returns whether that has changed anything.
    pub(super) fn cover(&mut self, id: SessionId) -> bool {
        if self.covers(id) {
            return false;
        }
        self.by_opener.insert(id.partition, id.opened);
        if self.by_opener.len() > SESSION_WATERMARKS_MAX {
            self.raise_floor(self.by_opener.values().copied().min().unwrap_or_default());
        }
        true
    }

    /// Combines these eviction bounds with those of the other partition in a merge.
    pub(super) fn include(&mut self, other: Self) {
        self.raise_floor(other.floor);
        for (partition, opened) in other.by_opener {
            self.cover(SessionId { partition, opened });
        }
    }

    fn raise_floor(&mut self, to: Version) {
        self.floor = self.floor.max(to);
        self.by_opener.retain(|_, opened| *opened > self.floor);
    }
}

impl Sessions {
    /// Whether all evictions are recorded.
    pub(crate) fn tracks_evictions(&self) -> bool {
        self.watermarks.is_some()
    }

    /// Records all evictions from now on, and adopts no session that was opened at or below
    /// `floor`. `now` is the partition's clock.
    pub(crate) fn track_evictions(&mut self, floor: Version, now: Version) {
        let watermarks = self.watermarks.get_or_insert_with(|| {
            // Until now, the table has held only this partition's own sessions and those inherited
            // in a split or merge.
            let mut first =
                Watermarks { floor: self.inheritance.range_changed_at, by_opener: BTreeMap::new() };
            first.cover(SessionId { partition: self.partition, opened: now });
            first
        });
        watermarks.raise_floor(floor);
        self.is_inheritance_dirty = true;
    }

    /// Returns whether an unknown session may be added to the table. Another partition must have
    /// opened it, and this partition must be certain that it has never evicted the session.
    pub(crate) fn may_adopt(&self, id: SessionId) -> bool {
        // If this partition opened the session and does not know it, the session was either evicted
        // or never opened. The highest partition id is reserved for other records in the engine.
        let is_foreign =
            ![self.partition, PartitionId(0), PartitionId(u64::MAX)].contains(&id.partition);
        is_foreign && self.watermarks.as_ref().is_some_and(|watermarks| !watermarks.covers(id))
    }

    /// Adds an unknown session for which [`Sessions::may_adopt`] holds. `now` is the partition's
    /// clock, and not below the version at which the session was opened.
    pub(crate) fn adopt(&mut self, id: SessionId, now: Version) {
        debug_assert!(!self.ids.contains(&id) && self.may_adopt(id) && id.opened <= now);
        self.add(id, Session { is_adopted: true, ..Session::new(now) }, ClockKind::Hybrid);
    }
}
