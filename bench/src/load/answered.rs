//! Measures the longest time without any response. Latency cannot distinguish a few slow requests,
//! during which others complete, from a stall of the whole store.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

/// Tracks the time of the last response to any caller.
pub(super) struct Answered {
    opens: Instant,
    /// The time of the last response, in nanoseconds since `opens`.
    last: AtomicU64,
    longest: AtomicU64,
}

impl Answered {
    /// Starts measuring at `opens`, as if a response had arrived then.
    pub(super) fn since(opens: Instant) -> Self {
        Self { opens, last: AtomicU64::new(0), longest: AtomicU64::new(0) }
    }

    /// Records a response.
    pub(super) fn note(&self, now: Instant) {
        let now =
            u64::try_from(now.saturating_duration_since(self.opens).as_nanos()).unwrap_or(u64::MAX);
        let last = self.last.fetch_max(now, Ordering::Relaxed);
        self.longest.fetch_max(now.saturating_sub(last), Ordering::Relaxed);
    }

    /// Returns the longest time without a response up to `closes`.
    pub(super) fn longest_gap(&self, closes: Instant) -> Duration {
        self.note(closes);
        Duration::from_nanos(self.longest.load(Ordering::Relaxed))
    }
}
