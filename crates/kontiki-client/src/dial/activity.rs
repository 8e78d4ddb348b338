//! The traffic state that a connection's keepalive monitor (`Monitored`) shares with the calls on
//! that connection. Also provides a timeout that is extended while data is being transferred.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

/// The activity on the connections to one peer.
#[derive(Debug, Default)]
pub struct Activity {
    reads: AtomicU64,
    last_transfer: Mutex<Option<Instant>>,
    sends_reports: AtomicBool,
    /// A nonzero value overrides the monitor's ping timeout.
    timeout_ms: AtomicU64,
    /// Whether the monitor is to ask the peer for a sign of life at its next tick.
    asks: AtomicBool,
    /// The value of `reads` when a sign of life was first asked for, and the time.
    asked: Mutex<Option<(u64, Instant)>>,
}

impl Activity {
    /// Returns the time of the last bulk transfer in either direction. Pings and occasional small
    /// messages do not count. A congested link may stall for seconds, so during congestion a grace
    /// period is added, and the returned instant can be in the future.
    pub fn last_transfer(&self) -> Option<Instant> {
        *self.last_transfer.lock()
    }

    /// Allows the monitor to send progress reports, which are custom HTTP/2 frames. Enable them
    /// only for peers that are known to be Kontiki. Other gRPC libraries ignore unknown frames, but
    /// some log an error for each.
    pub fn enable_reports(&self) {
        self.sends_reports.store(true, Relaxed);
    }

    /// Whether the monitor sends progress reports to the peer.
    pub fn sends_reports(&self) -> bool {
        self.sends_reports.load(Relaxed)
    }

    /// Sets how long the monitor waits for a ping to be acknowledged.
    pub fn set_timeout(&self, timeout: Duration) {
        self.timeout_ms.store(u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX), Relaxed);
    }

    /// The number of reads from the connection that have returned data.
    pub(crate) fn reads(&self) -> u64 {
        self.reads.load(Relaxed)
    }

    /// Asks the peer for a sign of life, and returns for how long such requests have gone without
    /// one. Any byte is an answer.
    pub(crate) fn ask_for_sign_of_life(&self) -> Duration {
        self.asks.store(true, Relaxed);
        let reads = self.reads();
        let mut asked = self.asked.lock();
        asked.take_if(|(reads_then, _)| *reads_then != reads);
        asked.get_or_insert_with(|| (reads, Instant::now())).1.elapsed()
    }

    pub(super) fn take_ask(&self) -> bool {
        self.asks.swap(false, Relaxed)
    }

    pub(super) fn timeout(&self) -> Option<Duration> {
        Some(Duration::from_millis(self.timeout_ms.load(Relaxed)))
            .filter(|timeout| !timeout.is_zero())
    }

    pub(super) fn note_read(&self) {
        self.reads.fetch_add(1, Relaxed);
    }

    pub(super) fn note_transfer(&self, grace: Duration) {
        *self.last_transfer.lock() = Some(Instant::now() + grace);
    }
}

/// Awaits `work`, or returns `None` after `timeout`. Each data transfer restarts the timeout, but
/// does not extend it beyond `deadline`.
pub async fn unless_stalled<T>(
    timeout: Duration,
    deadline: Option<Instant>,
    last_transfer: impl Fn() -> Option<Instant>,
    work: impl Future<Output = T>,
) -> Option<T> {
    let stalled = async move {
        let mut wait = timeout;
        loop {
            sleep(wait).await;
            let left = deadline.map_or(Duration::MAX, |deadline| {
                deadline.saturating_duration_since(Instant::now())
            });
            wait = last_transfer()
                .map_or(Duration::ZERO, |last| timeout.saturating_sub(last.elapsed()))
                .min(left);
            if wait.is_zero() {
                return;
            }
        }
    };
    tokio::select! {
        biased;
        done = work => Some(done),
        () = stalled => None,
    }
}
