//! The open loop: requests are due at fixed times, whether or not earlier ones have completed.
//!
//! ```text
//!   thread     releases the due requests every 0.1 ms (tokio's timers resolve only 1 ms)
//!   callers    take the next request, send it, and measure from the time at which it was due
//! ```
//!
//! When a server stalls, callers are blocked and take later requests late. Their latency counts
//! from when they were due, so the percentiles include the whole stall. This avoids what Gil Tene
//! calls "coordinated omission".

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::Failure;

/// How often the scheduling thread checks for requests that are due.
const LOOK_EVERY: Duration = Duration::from_micros(100);

/// Requests at a fixed rate.
#[derive(Debug)]
pub(super) struct Schedule {
    begins: Instant,
    per_second: f64,
    total: u64,
    taken: AtomicU64,
    due: Semaphore,
}

impl Schedule {
    /// Starts a schedule of `per_second` requests per second from `begins` until `closes`. All
    /// callers share it.
    pub(super) fn start(
        begins: Instant,
        closes: Instant,
        per_second: f64,
        callers: usize,
    ) -> Result<Arc<Self>, Failure> {
        let total = ((closes - begins).as_secs_f64() * per_second) as u64;
        let schedule =
            Self { begins, per_second, total, taken: AtomicU64::new(0), due: Semaphore::new(0) };
        let schedule = Arc::new(schedule);
        let weak = Arc::downgrade(&schedule);
        let thread = std::thread::Builder::new().name("schedule".to_owned());
        // The thread exits when the last request is due, or when no caller is left.
        thread
            .spawn(move || let_go(&weak, callers))
            .map_err(Failure::doing("starting the thread of the open loop"))?;
        Ok(schedule)
    }

    fn due_at(&self, number: u64) -> Instant {
        self.begins + Duration::from_secs_f64(number as f64 / self.per_second)
    }

    /// Waits for the next request, and returns the time at which it was due. Returns `None` after
    /// the last one.
    pub(super) async fn next(&self) -> Option<Instant> {
        self.due.acquire().await.ok()?.forget();
        let number = self.taken.fetch_add(1, Ordering::Relaxed);
        (number < self.total).then(|| self.due_at(number))
    }
}

fn let_go(schedule: &Weak<Schedule>, callers: usize) {
    let mut gone = 0;
    while let Some(schedule) = schedule.upgrade() {
        let since = Instant::now().saturating_duration_since(schedule.begins).as_secs_f64();
        let due = ((since * schedule.per_second) as u64 + 1).min(schedule.total);
        schedule.due.add_permits((due - gone) as usize);
        gone = due;
        if gone == schedule.total {
            // Add one extra permit per caller, so that each wakes up and exits.
            return schedule.due.add_permits(callers);
        }
        drop(schedule);
        std::thread::sleep(LOOK_EVERY);
    }
}
