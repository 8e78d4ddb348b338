//! The gauges that each scrape reads from the status of the node and of its replicas.

use std::time::Duration;

use kontiki_client::admin::{NodeStatus, PartitionStatus};
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::{Registry, Unit};

use super::{PartitionGauge, PartitionLabels};

/// Adds the current values to the registry of one scrape.
pub(super) fn register(registry: &mut Registry, status: &NodeStatus) {
    let leads = |replica: &PartitionStatus| u64::from(replica.leader == Some(status.node.id));
    let led = status.partitions.iter().map(leads).sum();
    let gauges = [
        ("ready", "1 if the node serves everything it should", u64::from(status.ready)),
        ("fault", "1 if the node as a whole has failed", status.fault.is_some().into()),
        ("partitions", "Replicas held", status.partitions.len() as u64),
        ("partitions_led", "Replicas that consider themselves leader", led),
        ("log_bytes", "Bytes of the raft log on disk", status.log_bytes),
        ("data_bytes", "Bytes of the data on disk, estimated", status.data_bytes),
    ];
    for (name, help, value) in gauges {
        registry.register(name, help, ConstGauge::new(value));
    }
    register_uptime(registry, Duration::from_millis(status.uptime_ms));

    let mut per_replica = |name: &str, help: &str, value: &dyn Fn(&PartitionStatus) -> u64| {
        let family = PartitionGauge::default();
        for replica in &status.partitions {
            family.get_or_create(&PartitionLabels { partition: replica.id.0 }).set(value(replica));
        }
        registry.register(name, help, family);
    };
    per_replica("partition_leads", "1 if this node's replica considers itself leader", &leads);
    per_replica("partition_term", "The raft term", &|one| one.term);
    per_replica("partition_applied_index", "The last log entry applied", &|one| one.applied_index);
    let help = "The last log entry known to be committed";
    per_replica("partition_committed_index", help, &|one| one.committed_index);
    per_replica("partition_last_index", "The last log entry", &|one| one.last_index);
    per_replica("partition_fault", "1 if the replica has stopped", &|one| {
        one.fault.is_some().into()
    });
}

fn register_uptime(registry: &mut Registry, uptime: Duration) {
    let gauge = ConstGauge::new(uptime.as_secs_f64());
    registry.register_with_unit("uptime", "Time since the node was started", Unit::Seconds, gauge);
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;

    use super::*;

    #[test]
    fn the_uptime_is_told_in_seconds() {
        let mut registry = Registry::with_prefix(super::super::PREFIX);
        register_uptime(&mut registry, Duration::from_millis(1500));
        let mut text = String::new();
        encode(&mut text, &registry).expect("a String takes everything");
        assert!(
            text.contains(
                "# UNIT kontiki_uptime_seconds seconds\n\
                 kontiki_uptime_seconds 1.5\n"
            ),
            "{text}"
        );
    }
}
