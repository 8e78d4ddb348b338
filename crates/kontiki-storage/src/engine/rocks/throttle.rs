//! Slows writes down gradually while compaction is behind.
//!
//! RocksDB's own slowdown lets writes run at full speed up to a threshold, and then lowers their
//! rate with every flush. A bulk load therefore alternates between bursts and near standstill, and
//! calls time out although the average rate is fine. Here the rate depends only on the number of
//! level 0 tables, and falls slowly. It settles near the rate that compaction sustains. A lack of
//! disk space counts like more tables (see `headroom`).
//!
//! ```text
//!   level 0 tables               below 12   12   18   24   30   36   48   64
//!   MiB/s per compaction thread  unlimited  64   32   16    8    4    1   RocksDB stops writes
//! ```

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The number of level 0 tables at which the write rate limit begins. By then, compactions no
/// longer sleep (see `pace`).
pub(super) const TABLES_MIN: u64 = 12;
/// The write rate limit at `TABLES_MIN` tables, per compaction thread.
const FIRST_BYTES_PER_SECOND: f64 = 64.0 * 1024.0 * 1024.0;
/// The write rate limit halves with each increase by this many level 0 tables.
const TABLES_PER_HALVING: f64 = 6.0;
/// With at least this many level 0 tables, writes make so little progress that a hanging compaction
/// counts as a hanging disk.
const TABLES_SEVERE: u64 = 36;
/// Writers may run this far ahead of the limit, so that small batches do not each sleep.
const AHEAD_MAX: Duration = Duration::from_millis(5);
/// The longest delay that one batch causes, however large it is.
const DELAY_MAX: Duration = Duration::from_secs(2);

/// The write rate limit of one engine.
pub(super) struct Throttle {
    compaction_threads: u32,
    tables: AtomicU64,
    /// The time by which the rate limit will have allowed all batches admitted so far.
    paid_at: Mutex<Instant>,
}

impl Throttle {
    pub(super) fn new(compaction_threads: u32) -> Self {
        Self { compaction_threads, tables: AtomicU64::new(0), paid_at: Mutex::new(Instant::now()) }
    }

    /// Sets the number of flushed tables that wait to be compacted.
    pub(super) fn set(&self, tables: u64) {
        self.tables.store(tables, Ordering::Relaxed);
    }

    /// Charges a batch against the rate limit and returns `true`, unless the batch would have to
    /// wait.
    pub(super) fn try_admit(&self, bytes: usize) -> bool {
        let is_admitted = !self.is_delaying();
        if is_admitted {
            self.charge(bytes);
        }
        is_admitted
    }

    /// Charges a batch against the rate limit, and blocks until it may be written.
    pub(super) fn admit(&self, bytes: usize) {
        std::thread::sleep(self.charge(bytes));
    }

    /// Returns whether a batch would have to wait now.
    pub(super) fn is_delaying(&self) -> bool {
        self.bytes_per_second().is_some() && *self.paid_at.lock() > Instant::now() + AHEAD_MAX
    }

    /// Returns whether writes are almost stopped.
    pub(super) fn is_severe(&self) -> bool {
        self.tables.load(Ordering::Relaxed) >= TABLES_SEVERE && self.is_delaying()
    }

    fn bytes_per_second(&self) -> Option<f64> {
        let excess = self.tables.load(Ordering::Relaxed).checked_sub(TABLES_MIN)?;
        Some(
            FIRST_BYTES_PER_SECOND * f64::from(self.compaction_threads)
                / (excess as f64 / TABLES_PER_HALVING).exp2(),
        )
    }

    /// Charges a batch against the rate limit, and returns how long it has to wait for the earlier
    /// batches.
    fn charge(&self, bytes: usize) -> Duration {
        let Some(rate) = self.bytes_per_second() else { return Duration::ZERO };
        let cost = Duration::try_from_secs_f64(bytes as f64 / rate)
            .map_or(DELAY_MAX, |cost| cost.min(DELAY_MAX));
        let now = Instant::now();
        let mut paid_at = self.paid_at.lock();
        let turn = now.max(*paid_at);
        *paid_at = turn + cost;
        (turn - now).saturating_sub(AHEAD_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1024 * 1024;

    #[test]
    fn the_rate_halves_with_every_six_tables_and_recovers_at_once() {
        let throttle = Throttle::new(2);
        let mib_per_second = |tables| {
            throttle.set(tables);
            throttle.bytes_per_second().map(|rate| rate.round() as usize / MIB)
        };
        assert_eq!(
            [11, 12, 18, 48, 18, 0].map(mib_per_second),
            [None, Some(128), Some(64), Some(2), Some(64), None]
        );
    }

    #[test]
    fn a_batch_waits_for_the_earlier_ones_but_never_long_for_one() {
        let throttle = Throttle::new(1);
        throttle.set(u64::MAX);
        assert!(throttle.try_admit(100 * MIB) && !throttle.try_admit(1) && throttle.is_severe());
        assert!((DELAY_MAX / 4..DELAY_MAX).contains(&throttle.charge(1)));
        throttle.set(0);
        assert!(throttle.try_admit(100 * MIB) && throttle.try_admit(1));
    }
}
