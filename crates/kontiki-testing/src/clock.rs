//! The clocks of a run: the true simulated time, which the run advances step by step, and each
//! machine's wall clock, which may be wrong.

use std::cell::Cell;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

thread_local! {
    /// The simulated time since the run began. It is thread-local because each run has its own
    /// thread, and the replacement for libc's `clock_gettime` can read it there.
    static NOW_US: Cell<u64> = const { Cell::new(0) };
    /// How far all wall clocks have been set forward together.
    static SKIPPED_MS: Cell<u64> = const { Cell::new(0) };
}

/// The length of one simulation step.
pub(crate) const STEP: Duration = Duration::from_millis(1);
/// The time that a correct wall clock shows at the start of a run, in ms since the Unix epoch.
const EPOCH_MS: u64 = 1_700_000_000_000;

/// Returns the simulated time since this thread's run began, in microseconds. It does not change
/// during a simulation step.
pub fn now_us() -> u64 {
    NOW_US.get()
}

/// Like [`now_us`], in ms.
pub fn now_ms() -> u64 {
    now_us() / 1000
}

pub(crate) fn set_now_us(now: u64) {
    NOW_US.set(now);
}

/// Returns the time of a correct wall clock, in microseconds since the Unix epoch.
pub(crate) fn wall_us() -> u64 {
    (EPOCH_MS + SKIPPED_MS.get()) * 1000 + now_us()
}

/// Sets all wall clocks forward. Timers and monotonic clocks do not notice.
pub(crate) fn skip_ms(by: u64) {
    SKIPPED_MS.set(SKIPPED_MS.get() + by);
}

/// One machine's wall clock.
#[derive(Debug, Default)]
pub struct Wall {
    ahead_us: AtomicI64,
    /// How much too fast the clock runs, in parts per million.
    drift_ppm: AtomicI64,
    drifts_since_us: AtomicU64,
}

impl Wall {
    /// Returns the time that this clock shows, in ms since the Unix epoch.
    pub fn now_ms(&self) -> u64 {
        let ahead_ms = self.ahead_us() / 1000;
        (wall_us() / 1000).saturating_add_signed(ahead_ms)
    }

    pub(crate) fn ahead_us(&self) -> i64 {
        let drifted = (now_us() - self.drifts_since_us.load(Ordering::Relaxed)) as i64;
        self.ahead_us.load(Ordering::Relaxed)
            + drifted / 1_000_000 * self.drift_ppm.load(Ordering::Relaxed)
    }

    /// Moves the clock forward by `by` ms, or back if `by` is negative.
    pub fn jump_ms(&self, by: i64) {
        self.ahead_us.fetch_add(by * 1000, Ordering::Relaxed);
    }

    /// Makes the clock run too fast by `ppm` parts per million, or too slow if that is negative. 0
    /// ends the drift but keeps the accumulated offset.
    pub fn drift(&self, ppm: i64) {
        self.ahead_us.store(self.ahead_us(), Ordering::Relaxed);
        self.drifts_since_us.store(now_us(), Ordering::Relaxed);
        self.drift_ppm.store(ppm, Ordering::Relaxed);
    }

    /// Resets the clock to the correct time, and ends any drift.
    pub fn correct(&self) {
        self.drift(0);
        self.ahead_us.store(0, Ordering::Relaxed);
    }
}

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
