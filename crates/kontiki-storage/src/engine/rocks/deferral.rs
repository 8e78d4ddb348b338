//! Defers compactions during an import of large values, so that the values are rewritten less
//! often.
//!
//! Every compaction of level 0 rewrites the whole level below it. If level 0 collects gigabytes
//! instead of a few tables, that happens far more rarely. The price is paid by reads, which search
//! every table of level 0, and in disk space and memory for the larger compactions. So compactions
//! are deferred only while hardly anything is read, and while there is plenty of both.
//!
//! ```text
//!   writes, reads ──► Deferral ── every two seconds ──► Portion ──► priority: when RocksDB compacts level 0
//!   free space, size of the tables ──┘                         └──► level0:   when writes are slowed down
//! ```
//!
//! **Invariant:** only thresholds change. Nothing of this is stored, and the tables are ordinary
//! ones.
#![allow(
    clippy::disallowed_methods,
    reason = "it paces RocksDB's own threads, which no simulation runs"
)]

use std::ops::RangeInclusive;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// The sizes of the values for which compactions are deferred. Smaller values have too many keys
/// for the filters of level 0, which stay in memory. Larger ones take too much memory in a
/// compaction, which holds a value of each table.
pub(super) const LARGE_VALUE_BYTES: RangeInclusive<usize> = 2 * 1024..=65 * 1024;
/// The time over which writes and reads are compared.
const WINDOW: Duration = Duration::from_secs(2);
/// An import outlasts a pause of this length, as a split or a stalled disk causes.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// The lowest rate of an import. A slower one would leave many tables in level 0 for a long time.
const BYTES_PER_SECOND_MIN: u64 = 2 * MIB;
/// The bytes of large values that an import writes at least: for each other byte, for each point
/// read, and for each cursor.
const BYTES_PER_OTHER_BYTE: u64 = 4;
const BYTES_PER_READ: u64 = 32 * KIB;
const BYTES_PER_CURSOR: u64 = 256 * KIB;
/// With fewer tables in level 0, compaction keeps up, and a short burst of writes is not worth a
/// deferral.
const TABLES_MIN: usize = 8;
/// The limits of a portion.
const TABLES_MAX: u64 = 96;
const PORTION_BYTES_MAX: u64 = 2 * GIB;
/// A portion follows the free space in steps of this size.
const STEP_BYTES: u64 = 512 * MIB;
/// The free space that portions never count on. It is well above a node's disk reserve, and leaves
/// nothing on a small volume.
const SPARED_BYTES: u64 = 5 * GIB;
/// The free space that is needed, in portions. A compaction writes up to three, while up to two
/// more arrive.
const FREE_PORTIONS: u64 = 6;

/// How much level 0 collects before it is compacted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Portion {
    pub(super) tables: u64,
    /// The mean size of a table when the import was recognised.
    pub(super) table_bytes: u64,
}

/// What limits a portion.
pub(super) struct Room {
    pub(super) free_bytes: u64,
    /// How many table files may be open.
    pub(super) open_tables_max: u64,
    /// The size of each table in level 0.
    pub(super) table_sizes: Vec<u64>,
}

/// Recognises imports.
pub(super) struct Deferral {
    /// The bytes of large values that were written in this window.
    large_bytes: AtomicU64,
    /// How many such bytes it takes to outweigh the other work of this window.
    required_bytes: AtomicU64,
    /// The start of this window, and the decision that was made then.
    decided: Mutex<(Instant, Option<Portion>)>,
}

impl Deferral {
    pub(super) fn new() -> Self {
        Self {
            large_bytes: AtomicU64::new(0),
            required_bytes: AtomicU64::new(0),
            decided: Mutex::new((Instant::now(), None)),
        }
    }

    /// Counts a batch of `bytes`, of which `large_bytes` are in large values.
    pub(super) fn note_write(&self, bytes: usize, large_bytes: usize) {
        self.large_bytes.fetch_add(large_bytes as u64, Relaxed);
        self.required_bytes
            .fetch_add(bytes.saturating_sub(large_bytes) as u64 * BYTES_PER_OTHER_BYTE, Relaxed);
    }

    pub(super) fn note_read(&self) {
        self.required_bytes.fetch_add(BYTES_PER_READ, Relaxed);
    }

    pub(super) fn note_cursor(&self) {
        self.required_bytes.fetch_add(BYTES_PER_CURSOR, Relaxed);
    }

    /// Returns what level 0 should collect, or `None` if compactions should run as usual. Calls
    /// `room` only during an import.
    pub(super) fn portion(&self, room: impl FnOnce() -> Option<Room>) -> Option<Portion> {
        let mut decided = self.decided.lock();
        let elapsed = decided.0.elapsed();
        let before = decided.1;
        let least = elapsed.as_secs() * BYTES_PER_SECOND_MIN;
        let is_paused = before.is_some()
            && self.large_bytes.load(Relaxed).max(self.required_bytes.load(Relaxed)) < least;
        let window = if is_paused { PAUSE_MAX } else { WINDOW };
        if elapsed >= window {
            let required = self.required_bytes.swap(0, Relaxed).max(least);
            let is_import = self.large_bytes.swap(0, Relaxed) >= required;
            *decided = (
                Instant::now(),
                is_import.then(room).flatten().and_then(|room| room.portion(before)),
            );
        }
        decided.1
    }

    /// Makes the next call of [`Deferral::portion`] decide, unless an import has paused.
    #[cfg(test)]
    pub(super) fn end_window(&self) {
        self.decided.lock().0 = Instant::now() - WINDOW;
    }
}

impl Room {
    fn portion(&self, before: Option<Portion>) -> Option<Portion> {
        let table_bytes = match (before, self.table_sizes.len()) {
            (Some(before), _) => before.table_bytes,
            (None, ..TABLES_MIN) => return None,
            (None, tables) => self.table_sizes.iter().sum::<u64>() / tables as u64,
        };
        let bytes = PORTION_BYTES_MAX.min(
            self.free_bytes.saturating_sub(SPARED_BYTES) / FREE_PORTIONS / STEP_BYTES * STEP_BYTES,
        );
        let tables = bytes.checked_div(table_bytes)?.min(TABLES_MAX).min(self.open_tables_max / 3);
        (tables >= TABLES_MIN as u64).then_some(Portion { tables, table_bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn room(free_gib: u64, tables: usize, table_mib: u64) -> Room {
        Room {
            free_bytes: free_gib * GIB,
            open_tables_max: 1024,
            table_sizes: vec![table_mib * MIB; tables],
        }
    }

    #[test]
    fn a_portion_fits_the_disk_and_the_open_files() {
        let tables = |room: Room| room.portion(None).map_or(0, |portion| portion.tables);
        assert_eq!(
            [1000, 17, 16, 8, 7, 0].map(|free_gib| tables(room(free_gib, 8, 32))),
            [64, 64, 48, 16, 0, 0]
        );
        assert_eq!(tables(room(100, 8, 1)), TABLES_MAX);
        assert_eq!(tables(Room { open_tables_max: 64, ..room(100, 8, 1) }), 21);
        assert_eq!(tables(room(100, 7, 32)), 0, "compaction keeps up");
        let begun = room(100, 8, 32).portion(None);
        assert_eq!(room(100, 0, 32).portion(begun), begun, "an import outlasts its compactions");
        assert_eq!(room(7, 50, 32).portion(begun), None, "the disk is filling up");
    }

    #[test]
    fn reads_small_values_and_a_long_pause_each_end_the_deferral() {
        let deferral = Deferral::new();
        let is_deferred = |large_mib: usize, other_mib: usize, reads, cursors| {
            deferral.note_write((large_mib + other_mib) << 20, large_mib << 20);
            (0..reads).for_each(|_| deferral.note_read());
            (0..cursors).for_each(|_| deferral.note_cursor());
            deferral.end_window();
            deferral.portion(|| Some(room(100, 8, 32))).is_some()
        };
        for (large_mib, other_mib, reads, cursors) in
            [(60, 1, 2000, 0), (60, 1, 0, 250), (60, 20, 0, 0)]
        {
            assert!(is_deferred(60, 1, 100, 10));
            assert!(!is_deferred(large_mib, other_mib, reads, cursors));
        }
        assert!(!is_deferred(1, 0, 0, 0), "a trickle is no import");
        assert!(is_deferred(60, 0, 0, 0) && is_deferred(0, 0, 0, 0));
        deferral.decided.lock().0 -= PAUSE_MAX;
        assert_eq!(deferral.portion(|| Some(room(100, 8, 32))), None);
    }
}
