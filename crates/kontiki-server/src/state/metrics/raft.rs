//! The metrics of the Raft log and of snapshots, which each scrape reads from the groups.

use std::time::Duration;

use kontiki_raft::Groups;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::{Registry, Unit};

/// Adds the current values to the registry of one scrape.
pub(super) fn register(registry: &mut Registry, groups: &Groups) {
    let log = groups.log_stats();
    let snapshots = groups.snapshot_stats();

    let gauges = [
        (
            "partitions_resting",
            "Quiescent replicas: idle, without heartbeats",
            groups.resting() as u64,
        ),
        ("log_entries", "Entries kept in the raft log", log.entries),
        ("log_entries_bytes", "Bytes of the entries kept in the raft log", log.entries_bytes),
        ("log_segments", "Files of the raft log", log.segments as u64),
        (
            "data_compaction_debt_bytes",
            "Bytes that the storage engine has yet to compact; while it does, writes and a restart \
             are slower",
            groups.engine_stats().compaction_debt_bytes,
        ),
        ("snapshots_sending", "Snapshots being sent", snapshots.sending),
        ("snapshots_receiving", "Snapshots being received", snapshots.receiving),
    ];
    for (name, help, value) in gauges {
        registry.register(name, help, ConstGauge::new(value));
    }

    let help = "Time since the last flush of the storage engine before the log was trimmed; 0: \
                none yet";
    let ago = Duration::from_millis(log.flushed_ago_ms.unwrap_or_default()).as_secs_f64();
    registry.register_with_unit("storage_flushed_ago", help, Unit::Seconds, ConstGauge::new(ago));

    let counters = [
        ("raft_log_trims", "How often the log of a partition was trimmed", log.trims),
        (
            "storage_rewrites",
            "Parts of the data rewritten to remove old versions",
            groups.reclaims(),
        ),
        (
            "storage_flushes",
            "Flushes of the storage engine before the log was trimmed",
            log.flushes,
        ),
        ("snapshot_sends", "Snapshots sent and installed by their receivers", snapshots.sent),
        ("snapshot_installs", "Snapshots received and installed", snapshots.installed),
        (
            "snapshot_failures",
            "Interrupted snapshot transfers, sent or received; most resume",
            snapshots.failed,
        ),
        ("snapshot_sent_bytes", "Bytes of rows sent in snapshots", snapshots.sent_bytes),
        (
            "snapshot_received_bytes",
            "Bytes of rows received in snapshots",
            snapshots.received_bytes,
        ),
    ];
    for (name, help, value) in counters {
        registry.register(name, help, ConstCounter::new(value));
    }
}
