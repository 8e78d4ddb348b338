//! The metrics of the Raft log and of snapshots.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kontiki_raft::{Groups, LogStats, SnapshotStats};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};

use super::NodeGauge;

/// The statistics that one scrape reads.
struct Moment {
    log: LogStats,
    snapshots: SnapshotStats,
    rewrites: u64,
}

/// A monotonic counter.
struct Count {
    name: &'static str,
    help: &'static str,
    read: fn(&Moment) -> u64,
}

const COUNTS: [Count; 8] = [
    Count {
        name: "raft_log_trims",
        help: "How often the log of a partition was trimmed",
        read: |now| now.log.trims,
    },
    Count {
        name: "storage_rewrites",
        help: "Parts of the data rewritten to remove old versions",
        read: |now| now.rewrites,
    },
    Count {
        name: "storage_flushes",
        help: "Flushes of the storage engine before the log was trimmed",
        read: |now| now.log.flushes,
    },
    Count {
        name: "snapshot_sends",
        help: "Snapshots sent and installed by their receivers",
        read: |now| now.snapshots.sent,
    },
    Count {
        name: "snapshot_installs",
        help: "Snapshots received and installed",
        read: |now| now.snapshots.installed,
    },
    Count {
        name: "snapshot_failures",
        help: "Interrupted snapshot transfers, sent or received; most resume",
        read: |now| now.snapshots.failed,
    },
    Count {
        name: "snapshot_sent_bytes",
        help: "Bytes of rows sent in snapshots",
        read: |now| now.snapshots.sent_bytes,
    },
    Count {
        name: "snapshot_received_bytes",
        help: "Bytes of rows received in snapshots",
        read: |now| now.snapshots.received_bytes,
    },
];

/// The metrics of all Raft groups of a node.
#[derive(Default)]
pub(super) struct RaftMetrics {
    resting: NodeGauge,
    entries: NodeGauge,
    entries_bytes: NodeGauge,
    segments: NodeGauge,
    compaction_debt_bytes: NodeGauge,
    flushed_ago: Gauge<f64, AtomicU64>,
    sending: NodeGauge,
    receiving: NodeGauge,
    counts: [Counter<u64, AtomicU64>; COUNTS.len()],
}

impl RaftMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register(
            "partitions_resting",
            "Quiescent replicas: idle, without heartbeats",
            self.resting.clone(),
        );
        registry.register("log_entries", "Entries kept in the raft log", self.entries.clone());
        registry.register(
            "log_entries_bytes",
            "Bytes of the entries kept in the raft log",
            self.entries_bytes.clone(),
        );
        registry.register("log_segments", "Files of the raft log", self.segments.clone());
        let help = "Bytes that the storage engine has yet to compact; while it does, writes and a \
                    restart are slower";
        registry.register("data_compaction_debt_bytes", help, self.compaction_debt_bytes.clone());
        let help = "Time since the last flush of the storage engine before the log was trimmed; 0: \
                    none yet";
        registry.register_with_unit(
            "storage_flushed_ago",
            help,
            Unit::Seconds,
            self.flushed_ago.clone(),
        );
        registry.register("snapshots_sending", "Snapshots being sent", self.sending.clone());
        registry.register(
            "snapshots_receiving",
            "Snapshots being received",
            self.receiving.clone(),
        );
        for (Count { name, help, .. }, count) in COUNTS.iter().zip(&self.counts) {
            registry.register(*name, *help, count.clone());
        }
    }

    pub(super) fn set(&self, groups: &Groups) {
        let now = Moment {
            log: groups.log_stats(),
            snapshots: groups.snapshot_stats(),
            rewrites: groups.reclaims(),
        };
        self.resting.set(groups.resting() as u64);
        self.entries.set(now.log.entries);
        self.entries_bytes.set(now.log.entries_bytes);
        self.segments.set(now.log.segments as u64);
        self.compaction_debt_bytes.set(groups.compaction_debt_bytes());
        let flushed_ago_ms = now.log.flushed_ago_ms.unwrap_or_default();
        self.flushed_ago.set(Duration::from_millis(flushed_ago_ms).as_secs_f64());
        self.sending.set(now.snapshots.sending);
        self.receiving.set(now.snapshots.receiving);
        for (Count { read, .. }, count) in COUNTS.iter().zip(&self.counts) {
            count.inner().store(read(&now), Ordering::Relaxed);
        }
    }
}
