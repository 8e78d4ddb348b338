//! Detects that another cluster has replaced this one. A restored or recovered cluster responds at
//! the addresses of the old one.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::Instant;

/// If only nodes of another cluster respond for this long, this cluster counts as replaced. A node
/// of this cluster that is merely restarting responds again within this time.
const REPLACED_AFTER: Duration = Duration::from_secs(1);

/// Responses from another cluster that are older than this no longer count. The client has been
/// idle since then, and nodes of this cluster may have been available in the meantime.
const REPLACED_FORGOTTEN_AFTER: Duration = Duration::from_secs(10);

/// Tracks for how long only nodes of another cluster have responded.
pub(super) struct Replaced {
    began: Instant,
    /// The first time that only another cluster responded, as 1 plus the ms since `began`. It is 0
    /// if that has not happened since this cluster last responded.
    since_ms: AtomicU64,
    /// The latest time that only another cluster responded, in the same form.
    last_ms: AtomicU64,
}

impl Replaced {
    pub(super) fn new() -> Self {
        Self { began: Instant::now(), since_ms: AtomicU64::new(0), last_ms: AtomicU64::new(0) }
    }

    fn now_ms(&self) -> u64 {
        self.began.elapsed().as_millis() as u64 + 1
    }

    /// Records that only nodes of another cluster responded.
    pub(super) fn seen(&self) {
        let now = self.now_ms();
        let last = self.last_ms.swap(now, Relaxed);
        if now - last.min(now) > REPLACED_FORGOTTEN_AFTER.as_millis() as u64 {
            self.since_ms.store(0, Relaxed);
        }
        let _ = self.since_ms.compare_exchange(0, now, Relaxed, Relaxed);
    }

    /// Records that a node of this cluster responded.
    pub(super) fn refuted(&self) {
        if self.since_ms.load(Relaxed) != 0 {
            self.since_ms.store(0, Relaxed);
        }
    }

    pub(super) fn is_certain(&self) -> bool {
        let since = self.since_ms.load(Relaxed);
        since != 0 && self.now_ms() - since >= REPLACED_AFTER.as_millis() as u64
    }
}
