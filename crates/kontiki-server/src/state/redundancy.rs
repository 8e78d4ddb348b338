//! Counts the partitions that lack replicas or a leader, as far as this node can tell from its map,
//! its pings and its own replicas.
//!
//! Raft's state alone does not show a dead node: an idle group sends no entries, and a follower
//! remembers its leader until a majority elects another one. Pings are sent at all times.
//!
//! **Invariant:** no other node is asked, so the counts are available when they matter most,
//! without a quorum.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_types::replication::Replication;
use kontiki_types::{NodeId, NodeState, PartitionId, PartitionMap};

/// What this node knows about the cluster.
pub(crate) struct Observed<'a> {
    pub node: NodeId,
    pub map: &'a PartitionMap,
    /// The replication factors. They are 0 if this node does not know them.
    pub replication: &'a Replication,
    /// The other members that answered their last ping.
    pub reachable: BTreeSet<NodeId>,
    /// The working replicas of this node, each with its leader. This node counts as the leader only
    /// while a majority confirms it.
    pub leaders: BTreeMap<PartitionId, Option<NodeId>>,
}

/// Counts of partitions by condition, over the whole cluster.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Redundancy {
    pub under_replicated: usize,
    pub without_leader: usize,
    pub at_zone_risk: usize,
}

impl Observed<'_> {
    pub(crate) fn redundancy(&self) -> Redundancy {
        let at_zone_risk: BTreeSet<_> = self.map.zone_risks().into_values().flatten().collect();
        let mut counts = Redundancy { at_zone_risk: at_zone_risk.len(), ..Redundancy::default() };
        let active = self.map.nodes.iter().filter(|node| node.state == NodeState::Active).count();
        for descriptor in &self.map.partitions {
            let wanted = self.replication.possible(descriptor, active);
            let own = self.leaders.get(&descriptor.id);
            let is_available = |node: NodeId| {
                if node == self.node { own.is_some() } else { self.reachable.contains(&node) }
            };
            let voters = || descriptor.voters().map(|replica| replica.node);
            let all = voters().count();
            let available = voters().filter(|node| is_available(*node)).count();
            let has_leader = match own {
                Some(leader) if voters().any(|node| node == self.node) => {
                    leader.is_some_and(is_available)
                }
                _ => available * 2 > all,
            };
            counts.under_replicated += usize::from(available < all.max(wanted));
            counts.without_leader += usize::from(!has_leader);
        }
        counts
    }
}

#[cfg(test)]
mod tests {
    use kontiki_types::{Descriptor, KeyRange, NamespaceId, NodeInfo};

    use super::*;

    /// Returns whether node 1 counts the only partition as under-replicated, and as without a
    /// leader. `own` is `None` if the node has no working replica, and otherwise the leader that
    /// its replica knows.
    fn judged(
        nodes: u64,
        holders: &[u64],
        reachable: &[u64],
        own: Option<Option<u64>>,
    ) -> (bool, bool) {
        let holders: Vec<_> = holders.iter().copied().map(NodeId).collect();
        let descriptor = Descriptor::new(PartitionId(2), KeyRange::new("a", "b"), &holders);
        let nodes =
            (1..=nodes).map(|id| NodeInfo { id: NodeId(id), ..NodeInfo::default() }).collect();
        let observed = Observed {
            node: NodeId(1),
            map: &PartitionMap::new(vec![descriptor], nodes),
            replication: &Replication::new(3, BTreeMap::new()),
            reachable: reachable.iter().copied().map(NodeId).collect(),
            leaders: own.map(|leader| (PartitionId(2), leader.map(NodeId))).into_iter().collect(),
        };
        let counts = observed.redundancy();
        (counts.under_replicated == 1, counts.without_leader == 1)
    }

    #[test]
    fn a_partition_needs_as_many_replicas_as_placement_can_give_it() {
        assert_eq!(judged(1, &[1], &[], Some(Some(1))), (false, false));
        assert_eq!(judged(2, &[1], &[2], Some(Some(1))), (false, false));
        assert_eq!(judged(3, &[1], &[2, 3], Some(Some(1))), (true, false));
        assert_eq!(
            judged(5, &[1, 2, 3], &[2, 3], Some(Some(2))),
            (false, false),
            "the unreachable nodes hold nothing"
        );
    }

    #[test]
    fn a_partition_is_judged_by_the_factor_of_its_namespace() {
        let nodes = [1, 2, 3, 4, 5].map(NodeId);
        let descriptor =
            Descriptor::new(PartitionId(2), KeyRange::namespace(NamespaceId(2)), &nodes[..3]);
        let map = PartitionMap::new(
            vec![descriptor],
            nodes.map(|id| NodeInfo { id, ..NodeInfo::default() }).to_vec(),
        );
        let lacking = |cluster, own| {
            let replication = &Replication::new(cluster, [(NamespaceId(2), own)].into());
            let reachable = nodes.into();
            let leaders = [(PartitionId(2), Some(nodes[0]))].into();
            Observed { node: nodes[0], map: &map, replication, reachable, leaders }
                .redundancy()
                .under_replicated
        };
        assert_eq!([lacking(3, 5), lacking(5, 3)], [1, 0]);
    }

    #[test]
    fn unreachable_and_stopped_replicas_are_missing() {
        assert_eq!(judged(3, &[1, 2, 3], &[2], Some(Some(2))), (true, false));
        assert_eq!(
            judged(3, &[1, 2, 3], &[], Some(Some(2))),
            (true, true),
            "the follower remembers a dead leader"
        );
        assert_eq!(judged(3, &[1, 2, 3], &[2, 3], Some(None)), (false, true));
        assert_eq!(
            judged(3, &[1, 2, 3], &[2, 3], None),
            (true, false),
            "its own replica has stopped"
        );
        assert_eq!(judged(1, &[1], &[], None), (true, true));
    }

    #[test]
    fn a_partition_on_other_nodes_is_judged_by_its_reachable_voters() {
        assert_eq!(judged(4, &[2, 3, 4], &[2, 3, 4], None), (false, false));
        assert_eq!(judged(4, &[2, 3, 4], &[2, 3], None), (true, false));
        assert_eq!(judged(4, &[2, 3, 4], &[2], None), (true, true));
    }
}
