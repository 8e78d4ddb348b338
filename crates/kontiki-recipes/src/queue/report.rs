//! What a worker tells the log and its host.

use std::time::Duration;

use parking_lot::Mutex;

use crate::panics;

/// What one worker has done since its previous report. See `Queue::on_report`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WorkerReport {
    /// The jobs that were completed.
    pub completed: u64,
    /// The attempts that have failed, including those that the worker has found lost with another worker.
    pub failed: u64,
    /// The jobs that have become dead letters.
    pub died: u64,
    /// The jobs that are running now.
    pub running: u64,
    /// The longest time for which a job had been due when the worker started it, had no slot for it, or found it held back.
    pub longest_wait: Duration,
}

/// Collects the next report.
pub(super) struct Reporter {
    pub(super) queue: String,
    report: Mutex<WorkerReport>,
}

impl Reporter {
    pub(super) fn new(queue: String) -> Self {
        Self { queue, report: Mutex::default() }
    }

    pub(super) fn completed(&self) {
        self.report.lock().completed += 1;
    }

    pub(super) fn failed(&self, number: u128, error: &str, is_dead: bool) {
        if is_dead {
            tracing::error!(queue = self.queue, %number, error, "a job has become a dead letter; retry or cancel it");
        } else {
            tracing::warn!(queue = self.queue, %number, error, "a job has failed, and will be retried");
        }
        let mut report = self.report.lock();
        report.failed += 1;
        report.died += u64::from(is_dead);
    }

    pub(super) fn waited(&self, wait: Duration) {
        let mut report = self.report.lock();
        report.longest_wait = report.longest_wait.max(wait);
    }

    /// Passes the report to the host, and begins the next one.
    pub(super) fn send(&self, running: usize, late_after: Duration, to: impl FnOnce(&WorkerReport)) {
        let report = WorkerReport { running: running as u64, ..std::mem::take(&mut *self.report.lock()) };
        if report.longest_wait > late_after {
            let waited = report.longest_wait;
            tracing::warn!(
                queue = self.queue,
                ?waited,
                running,
                "jobs wait too long; add workers, or look for slow or failing jobs"
            );
        }
        if let Err(error) = panics::catch(|| to(&report)) {
            tracing::warn!(queue = self.queue, error, "a worker's report was not delivered");
        }
    }
}
