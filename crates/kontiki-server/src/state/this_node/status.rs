//! The status of this node: its faults, what it still lacks to be ready, and its metrics.

use std::collections::BTreeMap;

use kontiki_client::NodeStatus;
use kontiki_raft::{Group, Groups};
use kontiki_types::NodeId;

use super::Parts;
use crate::state::metrics::{Form, HealthMetrics};
use crate::state::redundancy::Observed;
use crate::state::round_trips::REQUEST_TIMEOUT;

impl Parts {
    /// The current status of the node.
    pub(crate) fn now(&self) -> NodeStatus {
        let partitions = self.replicas.statuses();
        let groups = self.replicas.groups();
        let log_bytes = groups.as_ref().map_or(0, |groups| groups.log_stats().size_bytes);
        let data_bytes = groups.as_ref().map_or(0, |groups| groups.engine_stats().data_bytes);
        NodeStatus {
            node: self.own.info(),
            cluster: self.own.identity().cluster,
            cluster_name: self.own.identity().cluster_name.clone(),
            version: self.version.to_owned(),
            uptime_ms: self.started.elapsed().as_millis() as u64,
            ready: self.standing.is_ready(),
            partitions,
            log_bytes,
            data_bytes,
            fault: self.standing.fault_or_hang(),
            fsync_us: groups.map_or(0, |groups| groups.log_stats().fsync_us),
            round_trips_us: self.round_trips_us(),
            known_level: self.level().known(),
            cluster_level: self.level().now(),
            earlier_starts: self.own.earlier_starts(),
            access: self.authorizer.access_status(),
            replicas: self.system.last_read().map_or(0, |held| held.replicas),
        }
    }

    /// Returns the average round trips. A link whose probes fail counts like one that loses its pings, so that placement drivers
    /// of every release keep leaders away from it.
    fn round_trips_us(&self) -> BTreeMap<NodeId, u64> {
        let mut trips = self.round_trips().all();
        let defective = self.links().defective();
        for (_, took_us) in trips.iter_mut().filter(|(peer, _)| defective.contains(peer)) {
            *took_us = REQUEST_TIMEOUT.as_micros() as u64;
        }
        trips
    }

    /// Renders the node's metrics. It waits neither for the disk nor for another node.
    pub(crate) fn metrics_text(&self, form: Form) -> String {
        let status = self.now();
        let groups = self.replicas.groups();
        let peers_up = self.round_trips().answered();
        let leader = |group: &Group| {
            group.leader().filter(|leader| *leader != self.node() || group.has_led_within(self.replicas.led_within))
        };

        let working = self.replicas.all().into_iter().filter(|group| group.fault().is_none());
        let replication = self.system.last_read().map(|held| held.replication).unwrap_or_default();
        let observed = Observed {
            node: self.node(),
            map: &self.map_copy().current(),
            replication: &replication,
            reachable: peers_up.iter().filter(|(_, is_up)| **is_up).map(|(peer, _)| *peer).collect(),
            leaders: working.map(|group| (group.partition(), leader(&group))).collect(),
        };

        let capacity = *self.meters().capacity.lock();
        let fsyncs = groups.as_deref().map(Groups::fsync_histogram);
        let health = HealthMetrics {
            status,
            peers_up,
            redundancy: observed.redundancy(),
            capacity,
            certificate_due_ms: self.certificate_due_ms(),
            problems: self.scrape_problems(),
            tasks: self.feeds().runtime.metrics().num_alive_tasks(),
            fsyncs,
        };
        self.metrics().text(health, groups.as_deref(), self.wall_ms(), form)
    }
}
