//! The metrics and the problems of scheduled backups. The schedule runs outside the node, and sets
//! them.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kontiki_types::problem::{NodeProblems, Problem};
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};

/// The two gauges of a backup schedule. Both are 0 on a node without a schedule. Clones share their
/// values.
#[derive(Clone, Default)]
pub(crate) struct BackupMetrics {
    interval: Gauge<f64, AtomicU64>,
    newest: Gauge<f64, AtomicU64>,
    /// The schedule's problems, and the time of its newest proven backup in ms.
    findings: Arc<Mutex<(Vec<Problem>, u64)>>,
}

impl BackupMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        let help = "The interval of scheduled backups; 0 if this node has no schedule";
        registry.register_with_unit("backup_interval", help, Unit::Seconds, self.interval.clone());
        let help = "The time of the state in the newest whole scheduled backup of this cluster; 0 \
                    if this node knows of none";
        registry.register_with_unit(
            "last_backup_timestamp",
            help,
            Unit::Seconds,
            self.newest.clone(),
        );
    }

    /// Returns the interval of the schedule and the time of its newest backup, in ms.
    pub(crate) fn get_ms(&self) -> [u64; 2] {
        [&self.interval, &self.newest].map(|seconds| (seconds.get() * 1000.0) as u64)
    }

    /// Sets the schedule's problems, and the time of its newest proven backup.
    pub(crate) fn set_findings(&self, problems: Vec<Problem>, proven: Option<SystemTime>) {
        let proven =
            proven.and_then(|time| time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
        *self.findings.lock() = (problems, proven.as_millis() as u64);
    }

    /// Adds what the schedule has found to a node's problems.
    pub(crate) fn with_findings(&self, mut own: NodeProblems) -> NodeProblems {
        let (problems, proven_ms) = self.findings.lock().clone();
        own.problems.extend(problems);
        own.backup_proven_ms = proven_ms;
        own
    }

    /// Sets the interval of the schedule, and the time of its newest backup.
    pub(crate) fn set(&self, interval: Duration, newest: Option<SystemTime>) {
        self.interval.set(interval.as_secs_f64());
        self.newest.set(
            newest
                .and_then(|time| time.duration_since(UNIX_EPOCH).ok())
                .unwrap_or_default()
                .as_secs_f64(),
        );
    }
}
