//! What a worker tells the log and its host.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout};

use super::clock::Clock;
use super::stored::Position;
use crate::panics;

/// The interval at which a worker reports.
pub(super) const TICK: Duration = Duration::from_secs(10);

pub(super) type OnReport = Arc<dyn Fn(&WorkerReport) + Send + Sync>;

/// What one worker has done since its previous report. See `Queue::on_report`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WorkerReport {
    /// The jobs that were completed.
    pub completed: u64,
    /// The attempts that have failed, including those that the worker has found lost with another
    /// worker.
    pub failed: u64,
    /// The jobs that have become dead letters.
    pub died: u64,
    /// The jobs that are running now.
    pub running: u64,
    /// The longest time for which a job had been due when the worker started it, had no slot for
    /// it, or found it held back.
    pub longest_wait: Duration,
}

/// Collects the next report.
pub(super) struct Reporter {
    pub(super) queue: String,
    late_after: Duration,
    on_report: Option<OnReport>,
    report: Mutex<WorkerReport>,
    due_at: Mutex<Instant>,
}

impl Reporter {
    pub(super) fn new(queue: String, late_after: Duration, on_report: Option<OnReport>) -> Self {
        Self {
            queue,
            late_after,
            on_report,
            report: Mutex::default(),
            due_at: Mutex::new(Instant::now() + TICK),
        }
    }

    pub(super) fn completed(&self) {
        self.report.lock().completed += 1;
    }

    pub(super) fn failed(&self, number: u128, error: &str, is_dead: bool) {
        if is_dead {
            tracing::error!(
                queue = self.queue,
                %number,
                error,
                "a job has become a dead letter; retry or cancel it"
            );
        } else {
            tracing::warn!(
                queue = self.queue,
                %number,
                error,
                "a job has failed, and will be retried"
            );
        }
        let mut report = self.report.lock();
        report.failed += 1;
        report.died += u64::from(is_dead);
    }

    /// Records the wait of a job that is due at this time. The time 0 is that of a job which has
    /// started before.
    pub(super) fn waited_since(&self, due_ms: u64, clock: &Clock) {
        if due_ms > 0 {
            let mut report = self.report.lock();
            report.longest_wait = report
                .longest_wait
                .max(Duration::from_millis(clock.now_ms().saturating_sub(due_ms)));
        }
    }

    /// Records the wait of a shard's oldest job for each report, until the shard has its slots.
    pub(super) async fn while_waiting<T>(
        &self,
        oldest: Position,
        clock: &Clock,
        slots: impl Future<Output = T>,
    ) -> T {
        let mut slots = pin!(slots);
        // A timer may be much older than its job, which is at least as old as the shard's wait.
        let due_ms = if oldest.number == u128::MAX { clock.now_ms() } else { oldest.due_ms };
        loop {
            match timeout(TICK, &mut slots).await {
                Ok(slots) => return slots,
                Err(_) => self.waited_since(due_ms, clock),
            }
        }
    }

    /// Waits until the next report is due.
    pub(super) async fn is_due(&self) {
        let due_at = *self.due_at.lock();
        sleep_until(due_at).await;
    }

    /// Passes the report to the host, and begins the next one.
    pub(super) fn send(&self, running: usize) {
        *self.due_at.lock() = Instant::now() + TICK;
        let report =
            WorkerReport { running: running as u64, ..std::mem::take(&mut *self.report.lock()) };
        if report.longest_wait > self.late_after {
            let waited = report.longest_wait;
            tracing::warn!(
                queue = self.queue,
                ?waited,
                running,
                "jobs wait too long; add workers, or look for slow or failing jobs"
            );
        }
        if let Err(error) =
            panics::catch(|| self.on_report.iter().for_each(|on_report| on_report(&report)))
        {
            tracing::warn!(queue = self.queue, error, "a worker's report was not delivered");
        }
    }
}
