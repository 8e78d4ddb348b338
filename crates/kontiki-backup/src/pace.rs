//! Slows a backup down, so that it uses only a small share of a node that also serves clients.
//!
//! A backup cannot measure the processor time that it causes, because other threads and nodes
//! prefetch its pages. It therefore pauses for a multiple of each page's estimated cost. A page of
//! changes can be small although many keys were examined for it, so the time that the backup had to
//! wait for the page counts too. That time also grows when the cluster is busy.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::report::Copied;

/// The pause for each row that was read from the cluster.
const NANOS_PER_ROW: u64 = 12_000;
/// The pause for each byte that was read from the cluster.
const NANOS_PER_BYTE: u64 = 40;
/// The pause, as a multiple of the time that the cluster took to return a page.
const PAUSE_PER_WAIT: u32 = 9;
/// Verifying rows is estimated to be cheaper by this factor than reading them from the cluster and
/// writing them.
const VERIFYING_IS_CHEAPER_BY: u32 = 4;
/// The longest pause after a page. It is short, so that requests for prefetched pages do not time
/// out during the pause.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The speed of a backup. The default is full speed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pace {
    until: Option<Instant>,
}

impl Pace {
    /// Returns a pace that throttles a backup for `time`, and then lets it run at full speed.
    pub(crate) fn slow_for(time: Duration) -> Self {
        Self { until: Instant::now().checked_add(time) }
    }

    /// Pauses after a page. `waited` is how long the backup had to wait for that page.
    pub(crate) async fn after_page(self, page: Copied, waited: Duration) {
        self.pause(pause_for(page).max(waited.saturating_mul(PAUSE_PER_WAIT)).min(PAUSE_MAX)).await;
    }

    /// Pauses after a part has been verified.
    pub(crate) async fn after_verifying(self, part: Copied) {
        self.pause(pause_for(part) / VERIFYING_IS_CHEAPER_BY).await;
    }

    async fn pause(self, pause: Duration) {
        let left = self
            .until
            .map_or(Duration::ZERO, |until| until.saturating_duration_since(Instant::now()));
        if !left.is_zero() {
            sleep(pause.min(left)).await;
        }
    }
}

fn pause_for(copied: Copied) -> Duration {
    Duration::from_nanos(
        copied
            .rows
            .saturating_mul(NANOS_PER_ROW)
            .saturating_add(copied.bytes.saturating_mul(NANOS_PER_BYTE)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn paused(pace: Pace, page: Copied, waited_ms: u64) -> u128 {
        let since = Instant::now();
        pace.after_page(page, Duration::from_millis(waited_ms)).await;
        since.elapsed().as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn pauses_follow_the_work_and_end_at_the_deadline() {
        let page = Copied { rows: 1000, bytes: 1_000_000 };
        let pace = Pace::slow_for(Duration::from_secs(60));
        assert_eq!(paused(Pace::default(), page, 50).await, 0);
        assert!((52..=53).contains(&paused(pace, page, 1).await));
        assert!(
            (450..=451).contains(&paused(pace, Copied::default(), 50).await),
            "a slow page without rows"
        );
        assert!((1000..=1001).contains(&paused(pace, page, 5000).await));
        sleep(Duration::from_secs(60)).await;
        assert_eq!(paused(pace, page, 50).await, 0);
    }
}
