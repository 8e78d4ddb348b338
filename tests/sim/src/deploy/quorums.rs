//! The voters of each partition, read from the Raft logs of the leaders. The invariants rely
//! neither on the map nor on the planner.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kontiki_raft::Group;
use kontiki_testing::host::Host;
use kontiki_types::{NodeId, PartitionId};

/// What the newest leader of each partition has last known.
#[derive(Default)]
pub(super) struct Quorums(BTreeMap<PartitionId, Voters>);

#[derive(Debug, Default)]
struct Voters {
    term: u64,
    /// The committed sets of voters, and any later ones. A majority of each may be needed.
    sets: BTreeSet<BTreeSet<NodeId>>,
    /// Whether the partition has a leader now, and no change under way.
    is_settled: bool,
}

impl Quorums {
    pub(super) fn observe(&mut self, hosts: &[Arc<Host>]) {
        self.0.values_mut().for_each(|voters| voters.is_settled = false);

        let groups = hosts
            .iter()
            .filter_map(|host| host.running()?.groups())
            .flat_map(|groups| groups.all());
        for leader in groups.filter(Group::is_leader) {
            let known = self.0.entry(leader.partition()).or_default();
            let term = leader.status().term;
            if term < known.term {
                continue;
            }

            let membership = leader.membership();
            if membership.committed {
                known.sets.clear();
            }
            known.sets.extend(
                membership
                    .voters
                    .iter()
                    .map(|set| set.iter().map(|replica| membership.nodes[replica]).collect()),
            );
            known.term = term;
            known.is_settled = known.sets.len() == 1 && !leader.descriptor().is_changing();
        }
    }

    /// Returns a partition for whose quorum these nodes do not suffice.
    pub(super) fn without_majority_on(&self, nodes: &BTreeSet<NodeId>) -> Option<PartitionId> {
        let is_short = |set: &BTreeSet<NodeId>| set.intersection(nodes).count() * 2 <= set.len();
        self.0
            .iter()
            .find(|(_, voters)| voters.sets.iter().any(is_short))
            .map(|(partition, _)| *partition)
    }

    /// Describes why not all `partitions` are settled with three voters on these nodes.
    pub(super) fn missing(&self, partitions: usize, nodes: &BTreeSet<NodeId>) -> Option<String> {
        let is_full = |voters: &&Voters| {
            voters.is_settled
                && voters.sets.iter().all(|set| set.len() == 3 && set.is_subset(nodes))
        };
        let full = self.0.values().filter(is_full).count();
        (full < partitions)
            .then(|| format!("{full} of {partitions} partitions are fully replicated"))
    }

    pub(super) fn situation(&self) -> String {
        self.0.iter().map(|(partition, voters)| format!("  {partition}: {voters:?}\n")).collect()
    }
}
