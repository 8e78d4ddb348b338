//! Decides from the nodes' reports of their links which node is cut off from a partition's voters,
//! and which could lead instead.
//!
//! **Invariant:** a node counts as cut off only if another voter is known to be connected to a
//! majority. A fault that all nodes share therefore moves no leader.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_types::{Descriptor, NodeId, PartitionMap};

/// For this node and each peer that answers it promptly: the members to which that node has no
/// working link.
#[derive(Clone, Debug, Default)]
pub(crate) struct Connectivity(pub(crate) BTreeMap<NodeId, BTreeSet<NodeId>>);

impl Connectivity {
    /// Returns the nodes that should leave some partition to another voter.
    pub(crate) fn cut_off(&self, map: &PartitionMap) -> BTreeSet<NodeId> {
        if self.0.values().all(BTreeSet::is_empty) {
            return BTreeSet::new();
        }
        let has_successor = |node: &NodeId| {
            map.partitions.iter().any(|partition| !self.successors(*node, partition).is_empty())
        };
        self.0.keys().copied().filter(has_successor).collect()
    }

    /// Returns the voters that are connected to a majority, if `node` is a voter that is not.
    pub(crate) fn successors(&self, node: NodeId, partition: &Descriptor) -> Vec<NodeId> {
        let voters = || partition.voters().map(|replica| replica.node);
        let is_majority = |count: usize| count * 2 > voters().count();

        let unbroken = voters().filter(|voter| !self.is_broken(node, *voter)).count();
        if is_majority(unbroken) || voters().all(|voter| voter != node) {
            return Vec::new();
        }

        let reporting = || voters().filter(|voter| self.0.contains_key(voter));
        let connected = |from: NodeId| reporting().filter(|to| !self.is_broken(from, *to)).count();
        reporting().filter(|voter| is_majority(connected(*voter))).collect()
    }

    /// Returns whether either node reports that it does not reach the other.
    fn is_broken(&self, one: NodeId, other: NodeId) -> bool {
        let misses = |from: NodeId, to: NodeId| {
            self.0.get(&from).is_some_and(|unreached| unreached.contains(&to))
        };
        misses(one, other) || misses(other, one)
    }
}

#[cfg(test)]
mod tests {
    use kontiki_types::{KeyRange, PartitionId};

    use super::*;

    /// Returns the successors of n1 among this many voters. Each report is a node and those that it
    /// does not reach.
    fn successors(voters: u64, reports: &[(u64, &[u64])]) -> Vec<u64> {
        let voters: Vec<_> = (1..=voters).map(NodeId).collect();
        let partition = Descriptor::new(PartitionId(2), KeyRange::new("a", "b"), &voters);
        let reports = reports.iter().map(|(node, unreached)| {
            (NodeId(*node), unreached.iter().copied().map(NodeId).collect())
        });
        Connectivity(reports.collect())
            .successors(NodeId(1), &partition)
            .iter()
            .map(|node| node.0)
            .collect()
    }

    #[test]
    fn a_node_gives_way_only_if_it_lacks_a_majority_that_another_has() {
        assert_eq!(successors(3, &[(1, &[]), (2, &[1]), (3, &[1])]), [2, 3], "its port is closed");
        assert_eq!(
            successors(3, &[(1, &[2]), (2, &[]), (3, &[1])]),
            [2, 3],
            "either direction counts"
        );
        assert_eq!(
            successors(5, &[(1, &[5]), (2, &[1, 5]), (3, &[1, 5]), (4, &[5])]),
            [2, 3, 4],
            "n5 is down"
        );

        assert!(
            successors(3, &[(1, &[]), (2, &[1]), (3, &[])]).is_empty(),
            "it has a majority with n3"
        );
        assert!(
            successors(3, &[(1, &[2, 3]), (2, &[1, 3]), (3, &[1, 2])]).is_empty(),
            "all share the fault"
        );
        assert!(successors(3, &[(1, &[3]), (2, &[1, 3])]).is_empty(), "n2 is alone too");
        assert!(
            successors(3, &[(1, &[2, 3])]).is_empty(),
            "its own pings are late, as under overload"
        );
    }
}
