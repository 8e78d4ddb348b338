//! Gives the scans of an idle partition a recent version.
//!
//! The clock of an idle partition stays at its last write, and retention is measured from a
//! version's timestamp. A replica keeps such an old version readable only as long as it remembers
//! when the clock advanced past that version. It forgets this on a restart, split or move. A recent
//! version stays readable regardless.

use std::time::Duration;

use kontiki_raft::Group;
use kontiki_types::{ClockKind, Read, ReadLevel, Version};
use tokio::time::timeout;

use super::Local;

/// The version of a scan is never older than the retention period divided by this. Scans advance
/// the clock at most once in that interval, which limits the number of log entries that they cause.
const MOVES_PER_RETENTION: u32 = 8;
/// How long a read waits for the clock to advance.
const MOVE_TIMEOUT: Duration = Duration::from_millis(400);

impl Local {
    /// Returns the version to which the partition's clock should advance, if any, before a scan
    /// picks the version at which it reads all its pages.
    #[inline]
    pub(super) fn recent_version(
        &self,
        group: &Group,
        level: &ReadLevel,
        read: &Read,
    ) -> Option<Version> {
        let picks_version = matches!(read, Read::Scan(_) | Read::Count(_) | Read::Clock);
        if !picks_version || *level != ReadLevel::Linearizable {
            return None;
        }
        let clock = group.reader().clock();
        let now_ms = self.this.wall_ms();
        let is_old = Duration::from_millis(now_ms.saturating_sub(clock.ms()))
            > self.this.feeds.retention / MOVES_PER_RETENTION;
        // A partition that was never written has no rows to page through.
        let is_due =
            is_old && clock > Version::ZERO && group.descriptor().clock == ClockKind::Hybrid;
        (is_due && (self.on_follower || group.is_leader())).then(|| Version::from_ms(now_ms))
    }
}

/// Advances a partition's clock. A failure is ignored, because a partition that accepts no writes,
/// such as one with full disks, may still be readable.
pub(super) async fn move_clock(group: &Group, to: Version, wait: Duration) {
    let _ = timeout(MOVE_TIMEOUT.min(wait / 4), group.advance_clock(to)).await;
}
