//! The status of this node: its faults, what it still lacks to be ready, and its metrics.

use std::collections::BTreeMap;

use futures::FutureExt as _;
use kontiki_client::NodeStatus;
use kontiki_raft::{DiskHang, Group, Groups};
use kontiki_types::partition::Replica;
use kontiki_types::{Descriptor, NodeId};
use tokio_util::task::TaskTracker;

use super::Parts;
use crate::state::metrics::{Form, HealthMetrics};
use crate::state::redundancy::Observed;
use crate::state::round_trips::REQUEST_TIMEOUT;

impl Parts {
    /// Returns why the node as a whole has failed, if it has. Faults of individual replicas are in [`Self::now`].
    pub(crate) fn fault(&self) -> Option<String> {
        let log = self
            .replicas
            .log_fault()
            .map(|fault| format!("the raft log is broken, this node neither votes nor acknowledges: {fault}"));
        log.or_else(|| self.excluded.lock().clone()).or_else(|| self.vital_panic())
    }

    fn vital_panic(&self) -> Option<String> {
        self.loops().stopped_vital().map(|name| format!("the background loop for {name} has panicked; restart the node"))
    }

    /// Like [`Self::fault`], but also reports a hanging disk. The placement driver gives such a node neither leaderships nor
    /// replicas.
    fn fault_or_hang(&self) -> Option<String> {
        self.fault().or_else(|| self.replicas.disk_hang().map(|hang| hang.to_string()))
    }

    /// Why a scheduler should restart the node, if it should: its log is broken, its directory is gone, its disk has
    /// not answered for a long time, or a loop that it needs to serve has panicked.
    pub(crate) fn not_live(&self) -> Option<String> {
        let stuck = || self.replicas.disk_hang().filter(DiskHang::is_stuck).map(|hang| hang.to_string());
        self.replicas
            .log_fault()
            .map(|fault| fault.to_string())
            .or_else(|| self.lost().now_or_never())
            .or_else(stuck)
            .or_else(|| self.vital_panic())
    }

    /// Whether the engine's files are damaged, or a replica check has stopped one of the node's current replicas.
    #[cfg(feature = "etcd")]
    pub(crate) fn is_corrupt(&self) -> bool {
        let is_blamed = |group: &Group| {
            let state = group.reader().check_state();
            state.finding.as_ref().is_some_and(|(finding, _)| finding.replaced.iter().any(|found| found.id == group.replica()))
        };
        self.fitness().own().is_damaged || self.replicas.all().iter().any(is_blamed)
    }

    /// The running calls of `Node::leave`. While there is one, it is no fault that the node has been decommissioned.
    pub(crate) fn leave_calls(&self) -> &TaskTracker {
        &self.leave_calls
    }

    /// Records what the node is still waiting for after its start, or `None` if nothing.
    pub(crate) fn note_catching_up(&self, missing: Option<String>) {
        *self.catching_up.lock() = missing;
    }

    /// Whether the node is ready: its replicas have caught up at least once since it started, it gives callers its map, and
    /// neither the node nor any replica has a fault.
    pub(crate) fn is_ready(&self) -> bool {
        self.not_ready().is_none()
    }

    /// Describes why the node is not ready, or returns `None` if it is.
    pub(crate) fn not_ready(&self) -> Option<String> {
        if self.stopping().is_cancelled() {
            return Some("the node is stopping".to_owned());
        }

        if let Some(why) = self.fault_or_hang().or_else(|| self.unannounced.lock().clone()) {
            return Some(why);
        }

        let map = self.map_copy().current();
        if map.partitions.is_empty() {
            return Some(
                "the map is not known yet: the cluster is being created, or its first member or a majority is not reached"
                    .to_owned(),
            );
        }

        if self.access().is_closed() && self.system.rules_age().is_none() {
            return Some("the rules are not confirmed yet: the leader of the system partition is not reached".to_owned());
        }

        // Skip joining replicas, which are opened only when the partition's leader requests it.
        let votes = |descriptor: &&Descriptor| descriptor.replica_on(self.node()).is_some_and(Replica::votes);
        let fault = map.partitions.iter().filter(votes).find_map(|descriptor| {
            let partition = descriptor.id;
            let Some(group) = self.replicas.get(partition) else {
                // Ignore a replica that is missing only because a split has not been applied here yet. That is ordinary
                // replication lag.
                let why = self.replicas.why_broken(partition).filter(|_| !self.replicas.is_overlapped(descriptor))?;
                return Some(format!("the replica of {partition} is not open: {why}"));
            };
            group.fault().map(|fault| format!("the replica of {partition} has stopped: {fault}"))
        });
        let missing = fault.or_else(|| self.catching_up.lock().clone());
        missing.or_else(|| self.check_verified(&map).and_then(|()| self.check_map_history()).err().map(|error| error.to_string()))
    }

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
            ready: self.is_ready(),
            partitions,
            log_bytes,
            data_bytes,
            fault: self.fault_or_hang(),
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
