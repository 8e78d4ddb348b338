//! Fits the log to the space that the disk has left for it, which other programs can take at any
//! time.
//!
//! ```text
//!   room = free space + the log's own size - the node's reserve        the log's limit = room / 4        a segment = limit / 8
//! ```
//!
//! A user's or group's quota does not show in the free space. Once a write has met one, the room is
//! at most what the log had then. Nor does it show when the quota is raised or other files are
//! deleted, so that bound doubles while no write meets the quota.

use tokio::time::{Duration, Instant};

const MIB: u64 = 1 << 20;
/// The log may take this fraction of the room. The rest is for the data, and for what is written
/// between two trims.
const ROOM_PARTS: u64 = 4;
/// The log shrinks by whole segments, so its limit must hold several.
const SEGMENTS_PER_LIMIT: u64 = 8;
/// The smallest limit. Every trim needs a flush, and a smaller log would save next to nothing.
const LIMIT_BYTES_MIN: u64 = SEGMENTS_PER_LIMIT * MIB;
/// The log is checked again before writes at this rate can have added as much as its limit.
const BYTES_PER_MS: u64 = 128 * 1024;
const INTERVAL_MS_MIN: u64 = 100;
/// The time after which the room within a quota doubles. It is long, because writes fail briefly if
/// the quota is met again.
const QUOTA_DOUBLES_AFTER: Duration = Duration::from_secs(600);

/// The bytes that the log and new data can share, as far as they are known.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LogRoom {
    on_disk: Option<u64>,
    /// The room within a quota, and when it was last changed.
    within_quota: Option<(u64, Instant)>,
}

impl LogRoom {
    /// Records a measurement of the disk, taken when the log had `log_bytes`.
    pub(crate) fn note_disk(&mut self, free_bytes: u64, reserve_bytes: u64, log_bytes: u64) {
        self.on_disk = Some(free_bytes.saturating_add(log_bytes).saturating_sub(reserve_bytes));
    }

    /// Records that a quota was reached when the log had `log_bytes`.
    pub(crate) fn note_quota(&mut self, log_bytes: u64, now: Instant) {
        // A smaller room gives the same limit, and would only take longer to grow.
        self.within_quota = Some((log_bytes.max(LIMIT_BYTES_MIN * ROOM_PARTS), now));
    }

    /// Doubles the room within a quota, if no write has met the quota for long enough.
    pub(crate) fn relax_quota(&mut self, now: Instant) {
        if let Some((bytes, since)) = self.within_quota
            && now.duration_since(since) >= QUOTA_DOUBLES_AFTER
        {
            self.within_quota = Some((bytes.saturating_mul(2), now));
        }
    }

    /// Returns the most that the log should hold.
    pub(crate) fn log_bytes_max(self) -> u64 {
        let room = self.on_disk.into_iter().chain(self.within_quota.map(|(bytes, _)| bytes)).min();
        room.map_or(u64::MAX, |room| (room / ROOM_PARTS).max(LIMIT_BYTES_MIN))
    }

    /// Returns the longest time between two checks of the log's size.
    pub(crate) fn interval_ms_max(self) -> u64 {
        (self.log_bytes_max() / BYTES_PER_MS).max(INTERVAL_MS_MIN)
    }

    /// Returns the most that a segment should hold. It is a power of two, so that it rarely
    /// changes, and segments can be reused.
    pub(crate) fn segment_bytes_max(self) -> u64 {
        1 << (self.log_bytes_max() / SEGMENTS_PER_LIMIT).ilog2()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_follows_the_free_space_and_stays_below_a_quota() {
        let mib = |room: LogRoom| {
            [room.log_bytes_max(), room.segment_bytes_max()].map(|bytes| bytes / MIB)
        };
        let mut room = LogRoom::default();
        assert_eq!(room.log_bytes_max(), u64::MAX);

        for (free, log, expected) in
            [(288, 0, [40, 4]), (88, 200, [40, 4]), (10, 20, [8, 1]), (8320, 0, [2048, 256])]
        {
            room.note_disk(free * MIB, 128 * MIB, log * MIB);
            assert_eq!(mib(room), expected, "{free} MiB are free, and the log has {log}");
        }

        room.note_quota(256 * MIB, Instant::now());
        assert_eq!(mib(room), [64, 8]);
    }

    #[test]
    fn the_log_grows_back_after_a_quota_up_to_the_free_space() {
        let start = Instant::now();
        let mut room = LogRoom::default();
        room.note_disk(200 * MIB, 0, 0);
        room.note_quota(0, start);

        for (minutes, expected) in [(9, 8), (10, 16), (19, 16), (20, 32), (30, 50), (40, 50)] {
            room.relax_quota(start + Duration::from_secs(minutes * 60));
            assert_eq!(room.log_bytes_max() / MIB, expected, "after {minutes} minutes");
        }
    }
}
