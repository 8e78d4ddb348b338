//! The states that the large simulation waits for. They are judged from the leaders' own
//! descriptors, without the planner.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_client::admin::NodeStatus;
use kontiki_testing::machines::Machines;
use kontiki_types::Descriptor;

/// The number of zones, which is also the replication factor.
pub(super) const ZONES: usize = 3;

/// Each goal includes the earlier ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Goal {
    /// Each partition has a leader that a quorum has confirmed.
    Led,
    /// Each partition has all its voters on running nodes.
    Replicated,
    /// All nodes are ready, each partition is in all zones, and replicas and leaders are spread
    /// evenly.
    Balanced,
}

impl Goal {
    /// Describes the first thing that keeps the cluster from this goal.
    pub(super) fn missing(self, machines: &Machines, partitions: usize) -> Option<String> {
        let nodes: Vec<_> =
            machines.hosts().iter().filter_map(|host| Some(host.running()?.status())).collect();
        let zones: BTreeMap<_, _> =
            nodes.iter().map(|status| (status.node.id, &status.node.zone)).collect();
        let led: BTreeMap<_, _> =
            nodes.iter().flat_map(led_by).map(|descriptor| (descriptor.id, descriptor)).collect();
        let mut short = 0;
        let mut crowded = 0;
        for descriptor in led.values() {
            let voters = descriptor.replicas.iter().filter(|replica| replica.votes());
            let used: Vec<_> = voters.filter_map(|replica| zones.get(&replica.node)).collect();
            short += usize::from(used.len() < ZONES);
            crowded +=
                usize::from(descriptor.is_changing() || BTreeSet::from_iter(used).len() < ZONES);
        }

        // Zones may differ in their number of nodes, so replicas can be even only within a zone.
        let replicas = zones.values().map(|zone| {
            spread(
                nodes
                    .iter()
                    .filter(|status| status.node.zone == **zone)
                    .map(|status| status.partitions.len()),
            )
        });
        let leaders = spread(nodes.iter().map(|status| led_by(status).count()));
        let ready = nodes.iter().filter(|status| status.ready).count();
        let checks = [
            (Self::Led, "partitions without a leader", partitions.abs_diff(led.len()), 0),
            (Self::Replicated, "partitions that lack a replica", short, 0),
            (
                Self::Balanced,
                "difference between the replica counts of a zone's nodes",
                replicas.max().unwrap_or(0),
                1,
            ),
            (Self::Balanced, "partitions that are moving, or not in all zones", crowded, 0),
            (Self::Balanced, "nodes that are not ready", machines.hosts().len() - ready, 0),
            (Self::Balanced, "difference between the nodes' leader counts", leaders, 2),
        ];
        let failed =
            checks.into_iter().find(|(goal, _, found, allowed)| *goal <= self && found > allowed);
        failed.map(|(_, what, found, _)| format!("{what}: {found}"))
    }
}

fn led_by(status: &NodeStatus) -> impl Iterator<Item = &Descriptor> {
    status
        .partitions
        .iter()
        .filter(|replica| !replica.voters.is_empty())
        .filter_map(|replica| replica.descriptor.as_ref())
}

fn spread(counts: impl Iterator<Item = usize> + Clone) -> usize {
    counts.clone().max().unwrap_or(0) - counts.min().unwrap_or(0)
}
