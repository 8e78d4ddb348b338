//! The rate limit for sending snapshots, in bytes per second over all snapshot transfers of a node.
//! The limit drops to a quarter while clients write. Each sender waits until the bytes reserved
//! before its own have had time to be sent at that rate.
//!
//! The limit protects the CPU more than the network, because all data that is sent must be read,
//! checksummed and encoded here. Client writes are detected from the load of the log, which
//! receives the writes of all groups, including those that this node only follows. However, a log
//! that grows too large is trimmed, which makes a snapshot that is still in transit useless. While
//! the log is too large, snapshots therefore get the full rate.
//!
//! A transfer must also outrun the writers, or its receiver would never catch up. The rate is
//! therefore at least four times the log's growth rate, unless an operator has configured a rate,
//! which is then a hard cap.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use super::BYTES_PER_SECOND_MIN;

/// The snapshot send rate is divided by this while clients write.
pub(crate) const BESIDE_WRITES: u32 = 4;
/// Unless an operator has capped it, the snapshot send rate is at least this many times the log's
/// growth rate.
const TIMES_GROWTH: u64 = 4;
/// How often the log's load is sampled.
const SAMPLE_EVERY: Duration = Duration::from_millis(250);
/// The longest pause after one chunk. A chunk with a very large row would otherwise silence the
/// sender until the receiver gives up.
const PAUSE_MAX: Duration = Duration::from_secs(4);
/// Clients count as writing if the log receives more than this many requests per `SAMPLE_EVERY`,
/// that is, more than a hundred per second. Membership changes alone stay far below that.
const QUIET_REQUESTS: u64 = 25;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LogLoad {
    /// The number of requests that the log has received so far.
    pub(crate) requests: u64,
    /// The bytes of entries that the log has received so far.
    pub(crate) bytes: u64,
    /// Whether the log exceeds its size limit.
    pub(crate) is_full: bool,
}

/// A function that samples the load of the log.
pub(crate) type LogLook = Arc<dyn Fn() -> LogLoad + Send + Sync>;

/// The rate limiter that all transfers share.
pub(crate) struct Rate {
    bytes_per_second: u64,
    /// Whether `bytes_per_second` is a hard cap, no matter how fast the log grows.
    is_capped: AtomicBool,
    log: LogLook,
    state: Mutex<RateState>,
}

#[derive(Default)]
struct RateState {
    /// When the next bytes may be sent.
    free_at: Option<Instant>,
    /// The time and the result of the last sample.
    sampled: Option<(Instant, LogLoad)>,
    /// The log's growth rate in bytes per second. It is a moving average, because writes come in
    /// bursts.
    growth: u64,
    /// Whether the reduced rate applies: clients are writing, and the log is within its size limit.
    gives_way: bool,
}

impl Rate {
    pub(crate) fn new(bytes_per_second: u64, is_capped: bool, log: LogLook) -> Self {
        Self { bytes_per_second, is_capped: is_capped.into(), log, state: Mutex::default() }
    }

    /// Makes the rate a hard cap.
    pub(crate) fn cap(&self) {
        self.is_capped.store(true, Ordering::Relaxed);
    }

    /// Waits until `bytes` may be sent.
    pub(crate) async fn take(&self, bytes: usize) {
        let at = self.book(Instant::now(), bytes);
        sleep_until(at).await;
    }

    /// Reserves bandwidth for `bytes` and returns the time at which they may be sent.
    fn book(&self, now: Instant, bytes: usize) -> Instant {
        let mut state = self.state.lock();
        state.sample(now, &self.log);
        let part = (self.bytes_per_second / u64::from(BESIDE_WRITES)).max(BYTES_PER_SECOND_MIN);
        let rate = if state.gives_way { part } else { self.bytes_per_second };
        let rate = if self.is_capped.load(Ordering::Relaxed) {
            rate
        } else {
            rate.max(state.growth.saturating_mul(TIMES_GROWTH))
        };
        let at = state.free_at.map_or(now, |free| free.max(now));
        state.free_at =
            Some(at + Duration::from_secs_f64(bytes as f64 / rate as f64).min(PAUSE_MAX));
        at
    }
}

impl RateState {
    fn sample(&mut self, now: Instant, log: &LogLook) {
        if self.sampled.is_some_and(|(at, _)| now.duration_since(at) < SAMPLE_EVERY) {
            return;
        }
        let load = log();
        if let Some((at, before)) = self.sampled {
            let quiet = QUIET_REQUESTS as f64 * now.duration_since(at).as_secs_f64()
                / SAMPLE_EVERY.as_secs_f64();
            self.gives_way = (load.requests - before.requests) as f64 > quiet && !load.is_full;
            let per_second = u128::from(load.bytes - before.bytes) * 1000
                / now.duration_since(at).as_millis().max(1);
            self.growth = self.growth.midpoint(u64::try_from(per_second).unwrap_or(u64::MAX));
        }
        self.sampled = Some((now, load));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RATE: u64 = 8 * BYTES_PER_SECOND_MIN;

    #[test]
    fn bytes_are_spread_over_time_and_an_idle_line_saves_nothing_up() {
        let rate = Rate::new(1000, true, Arc::new(LogLoad::default));
        let start = Instant::now();
        let after = |ms: u64| start + Duration::from_millis(ms);
        assert_eq!(rate.book(start, 500), start, "the first may go at once");
        assert_eq!(rate.book(start, 250), after(500));
        assert_eq!(rate.book(after(600), 1000), after(750));
        assert_eq!(rate.book(after(9000), 1000), after(9000));
        assert_eq!(rate.book(after(9000), 1000), after(10_000), "what was not used is gone");
    }

    #[test]
    fn while_clients_write_a_quarter_is_left_unless_the_log_is_full() {
        let log = Arc::new(Mutex::new(LogLoad { requests: 1000, ..LogLoad::default() }));
        let start = Instant::now();
        let rate = |most: u64| {
            let log = log.clone();
            Rate::new(most, true, Arc::new(move || *log.lock()))
        };
        // Reserves a tenth of a second's worth of bytes on an idle limiter, and returns how long
        // the limiter then stays busy.
        let lasts = |rate: &Rate, after_s: u64, requests_per_s: u64, is_full: bool| {
            *log.lock() = LogLoad { requests: 1000 + after_s * requests_per_s, bytes: 0, is_full };
            let now = start + Duration::from_secs(after_s);
            (rate.book(now, (rate.bytes_per_second / 10) as usize), rate.book(now, 0) - now)
                .1
                .as_millis()
        };
        let fast = rate(RATE);
        assert_eq!(lasts(&fast, 0, 0, false), 99, "nothing is known yet");
        assert_eq!(lasts(&fast, 1, 50, false), 99, "changes of members");
        assert_eq!(lasts(&fast, 2, 500, false), 399);
        assert_eq!(lasts(&fast, 3, 1000, true), 99, "or it would never be of use");
        assert_eq!(lasts(&fast, 40, 100, false), 99, "they have stopped");
        let slow = rate(BYTES_PER_SECOND_MIN);
        assert_eq!(lasts(&slow, 0, 0, false), 99);
        assert_eq!(lasts(&slow, 1, 500, false), 99, "the least that there is");
    }

    #[test]
    fn a_transfer_outruns_the_log_unless_its_rate_is_a_cap() {
        let lasts_ms = |is_capped: bool| {
            let log = Arc::new(Mutex::new(LogLoad::default()));
            let start = Instant::now();
            let read = log.clone();
            let rate = Rate::new(RATE, false, Arc::new(move || *read.lock()));
            if is_capped {
                rate.cap();
            }
            for second in 0..=30 {
                *log.lock() =
                    LogLoad { requests: 1000 * second, bytes: RATE * second, is_full: false };
                rate.book(start + Duration::from_secs(second), 0);
            }
            let now = start + Duration::from_secs(30);
            (rate.book(now, RATE as usize), rate.book(now, 0) - now).1.as_millis()
        };
        assert_eq!((lasts_ms(false), lasts_ms(true)), (250, 4000));
    }
}
