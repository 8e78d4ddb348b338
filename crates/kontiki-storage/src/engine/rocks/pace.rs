//! Throttles compactions so that they leave CPU time for other work. RocksDB compacts as fast as it
//! can, and keeps a core busy for seconds while requests wait. So a compaction works in short
//! bursts, and after each one sleeps three times as long as it worked. It sleeps less, or not at
//! all, when level 0 tables accumulate, because RocksDB eventually stops all writes if compaction
//! falls behind.
//!
//! ```text
//!   writes, flushes, installations ── level 0 tables ──► Pace ──► a compaction's Turns: work 5 ms, sleep 15 ms, work ...
//! ```
//!
//! All engines of a process share RocksDB's threads. So no compaction sleeps while another one
//! waits for a thread, or while a caller waits for a manual compaction.
//!
//! RocksDB has no setting for this. The sleeps happen in the compaction filter, which RocksDB calls
//! for each record on the compaction's own thread.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The bytes written between two checks of the number of level 0 tables.
const WRITTEN_BYTES: u64 = 4 * 1024 * 1024;
/// The number of level 0 tables at which RocksDB starts to compact them.
pub(super) const TABLES_USUAL: u64 = 4;
/// How long a compaction works between two sleeps.
const WORK: Duration = Duration::from_millis(5);
/// The maximum work time from which a sleep is computed. Time spent waiting for a CPU must not
/// lengthen the sleep.
const WORK_COUNTED_MAX: Duration = Duration::from_millis(10);
/// The bytes read between two clock checks. Each record counts for `RECORD_BYTES` more than its
/// size.
const READ_BYTES: usize = 16 * 1024;
const RECORD_BYTES: usize = 64;

/// The count of urgent compactions, shared by all engines of the process. Throttling is suspended
/// while it is above zero.
static WAITING: LazyLock<Waiting> = LazyLock::new(Waiting::default);

/// Counts the urgent compactions: those that wait for a thread, and those for which a caller waits.
type Waiting = Arc<AtomicU32>;

/// Suspends throttling for all compactions of the process while it is held.
pub(super) struct Urgent(Waiting);

impl Drop for Urgent {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The compaction throttle of one engine.
#[derive(Default)]
pub(super) struct Pace {
    written_bytes: AtomicU64,
    /// The ratio of a compaction's sleep time to its work time.
    rests: AtomicU32,
    waiting: Waiting,
    /// Holds a guard that suspends throttling while a compaction of this engine waits for a thread.
    queued: Mutex<Option<Urgent>>,
}

impl Pace {
    /// Creates the throttle of an engine that shares its threads with the other engines of this
    /// process.
    pub(super) fn in_process() -> Self {
        Self { waiting: WAITING.clone(), ..Self::default() }
    }

    /// Suspends throttling until the returned guard is dropped.
    pub(super) fn urgent(&self) -> Urgent {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        Urgent(self.waiting.clone())
    }

    /// Records whether a compaction of this engine is waiting for a thread.
    pub(super) fn set_queued(&self, is_queued: bool) {
        *self.queued.lock() = is_queued.then(|| self.urgent());
    }

    /// Adjusts the pace to the number of tables that wait to be compacted.
    pub(super) fn set(&self, tables: u64) {
        let rests = match tables / TABLES_USUAL {
            0 | 1 => 3,
            2 => 1,
            _ => 0,
        };
        self.rests.store(rests, Ordering::Relaxed);
    }

    /// Counts written bytes, and returns whether it is time to check the number of level 0 tables.
    pub(super) fn wrote(&self, bytes: usize) -> bool {
        let before = self.written_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        before / WRITTEN_BYTES != (before + bytes as u64) / WRITTEN_BYTES
    }

    /// Returns the bytes written since the database was opened.
    pub(super) fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Relaxed)
    }

    /// Returns how long to sleep after working for `worked`.
    fn rest(&self, worked: Duration) -> Duration {
        if self.waiting.load(Ordering::Relaxed) > 0 {
            return Duration::ZERO;
        }
        worked.min(WORK_COUNTED_MAX) * self.rests.load(Ordering::Relaxed)
    }
}

/// Alternates one compaction between work and sleep.
pub(super) struct DutyCycle {
    since: Instant,
    read_bytes: usize,
}

impl DutyCycle {
    pub(super) fn begin() -> Self {
        Self { since: Instant::now(), read_bytes: 0 }
    }

    /// Counts a record that was read, and sleeps if a sleep is due.
    pub(super) fn step(&mut self, pace: &Pace, bytes: usize) {
        self.read_bytes += bytes + RECORD_BYTES;
        if self.read_bytes < READ_BYTES {
            return;
        }
        self.read_bytes = 0;
        let worked = self.since.elapsed();
        if worked >= WORK {
            std::thread::sleep(pace.rest(worked));
            self.since = Instant::now();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_is_behind_rests_less() {
        let pace = Pace::default();
        let rest = |tables| {
            pace.set(tables);
            pace.rest(WORK) / 5
        };
        assert_eq!(
            [0, 7, 8, 11, 12, 36, 5].map(rest),
            [3, 3, 1, 1, 0, 0, 3].map(Duration::from_millis)
        );
        assert_eq!(pace.rest(Duration::from_secs(9)), 3 * WORK_COUNTED_MAX);
    }

    #[test]
    fn no_compaction_rests_while_another_engine_needs_the_thread() {
        let running = Pace::default();
        let other = Pace { waiting: running.waiting.clone(), ..Pace::default() };
        running.set(0);
        other.set_queued(true);
        assert_eq!(running.rest(WORK), Duration::ZERO);
        other.set_queued(false);
        assert_eq!(running.rest(WORK), 3 * WORK);
        let asked_for = other.urgent();
        assert_eq!(running.rest(WORK), Duration::ZERO);
        drop(asked_for);
        other.set_queued(true);
        drop(other);
        assert_eq!(running.rest(WORK), 3 * WORK, "an engine that is closed waits for nothing");
    }

    #[test]
    fn one_looks_after_each_few_mebibytes() {
        let pace = Pace::default();
        let looks = (0..64).filter(|_| pace.wrote(1024 * 1024)).count();
        assert_eq!(looks, 16);
    }

    #[test]
    fn a_compaction_rests_between_its_records() {
        let pace = Pace::default();
        pace.set(0);
        let since = Instant::now();
        let mut duty_cycle = DutyCycle::begin();
        for _ in 0..4 {
            let piece = Instant::now();
            while piece.elapsed() < WORK {}
            duty_cycle.step(&pace, READ_BYTES);
        }
        assert!(since.elapsed() >= 4 * 4 * WORK);
    }
}
