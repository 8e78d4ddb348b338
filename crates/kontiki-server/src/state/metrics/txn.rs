//! The metrics of transactions.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};

#[derive(Default)]
pub(crate) struct TxnMetrics {
    pub(crate) commits: Counter,
    pub(crate) conflicts: Counter,
    pub(crate) aborts: Counter,
    pub(crate) abandoned: Counter,
    pub(crate) lock_waits: Counter,
    pub(crate) oldest_lock_age: Gauge<f64, AtomicU64>,
}

impl TxnMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register(
            "txn_commits",
            "Transactions that this node has coordinated to their commit",
            self.commits.clone(),
        );
        registry.register(
            "txn_conflicts",
            "Writes and validations whose conditions or reads did not hold",
            self.conflicts.clone(),
        );
        registry.register(
            "txn_aborts",
            "Attempts to commit that met a lock or a silent partition",
            self.aborts.clone(),
        );
        registry.register(
            "txn_abandoned",
            "Locks that this node has released in place of their coordinator",
            self.abandoned.clone(),
        );
        registry.register(
            "txn_lock_waits",
            "Waits of reads and writes for a lock",
            self.lock_waits.clone(),
        );
        let help = "Age of the oldest lock on the replicas of this node";
        registry.register_with_unit(
            "txn_oldest_lock_age",
            help,
            Unit::Seconds,
            self.oldest_lock_age.clone(),
        );
    }
}
