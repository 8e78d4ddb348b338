//! The facts on which a plan is based, and the queries that all rules share.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kontiki_types::partitioning::PartitionSettings;
use kontiki_types::reshape::check_may_reshape;
use kontiki_types::{Descriptor, NodeId, NodeState, PartitionId, PartitionMap, Role};

use crate::{Classes, RESHAPES_MAX, limits};

/// The facts on which a plan is based. All of them may be slightly old: the node that a step concerns refuses one that
/// comes too late.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct View {
    /// The partitions and their replicas, and the nodes.
    pub map: PartitionMap,
    /// The known leaders. A partition without one is left alone and counts for no node.
    pub leaders: BTreeMap<PartitionId, NodeId>,
    /// The nodes that vote for each partition by now, as its leader says, where that is known. While replicas are
    /// changed, that may be others than the map says.
    pub voters: BTreeMap<PartitionId, Vec<NodeId>>,
    /// The nodes that answer.
    pub alive: BTreeSet<NodeId>,
    /// The nodes that have not answered for so long that they are not waited for any more: what they hold is rebuilt
    /// elsewhere.
    pub dead: BTreeSet<NodeId>,
    /// The nodes whose disk or network is so slow that they should lead nothing.
    pub slow: BTreeSet<NodeId>,
    /// For each partition the nodes whose replica has applied (nearly) the whole log. Only they may become leader: a group
    /// whose new leader must catch up first cannot serve meanwhile.
    pub caught_up: BTreeMap<PartitionId, BTreeSet<NodeId>>,
    /// Voting replicas that do not work, on nodes that answer: they are no part of any majority.
    pub stopped: BTreeSet<(PartitionId, NodeId)>,
    /// How many replicas each partition should have, if there are nodes enough; an even number means one less. 0: the
    /// numbers are left as they are.
    pub factor: usize,
    /// When partitions split and merge by themselves.
    pub settings: PartitionSettings,
    /// The internal keys at which users have cut. The planner merges across none of them.
    pub cuts: BTreeSet<Bytes>,
    /// The partitions whose bounds must not change now: they are sealed, or a voter that answers has no state or has
    /// not applied the newest bounds.
    pub unsettled: BTreeSet<PartitionId>,
    /// Whether the cluster level allows splits and merges.
    pub may_reshape: bool,
    /// Sizes and loads, as a [`Classifier`](crate::Classifier) has judged them.
    pub classes: Classes,
}

impl View {
    /// Partitions led by each node that is alive, also by those that lead none.
    pub fn leads(&self) -> BTreeMap<NodeId, usize> {
        let mut counts: BTreeMap<_, _> = self.alive.iter().map(|node| (*node, 0)).collect();
        for leader in self.leaders.values() {
            if let Some(count) = counts.get_mut(leader) {
                *count += 1;
            }
        }
        counts
    }

    /// Replicas of each node that the map names: what it will hold when the changes under way are done.
    pub fn holds(&self) -> BTreeMap<NodeId, usize> {
        self.sum_of_replicas(|_| 1)
    }

    /// The judged load that each node that is alive leads, in us per second.
    pub fn led_loads_us(&self) -> BTreeMap<NodeId, u64> {
        let mut loads: BTreeMap<_, u64> = self.alive.iter().map(|node| (*node, 0)).collect();
        for (partition, leader) in &self.leaders {
            if let Some(load) = loads.get_mut(leader) {
                *load = load.saturating_add(self.load_us(*partition));
            }
        }
        loads
    }

    /// The judged load of a partition; 0 if it is cold or unknown.
    pub(crate) fn load_us(&self, partition: PartitionId) -> u64 {
        self.classes.get(&partition).map_or(0, |class| class.load_us)
    }

    /// What a replica weighs: 1, and 1 more for each 512 MiB.
    pub(crate) fn weight(&self, partition: PartitionId) -> usize {
        1 + self.classes.get(&partition).map_or(0, |class| (class.size_bytes / limits::SIZE_BYTES) as usize)
    }

    /// [`View::holds`] by weight.
    pub(crate) fn weights(&self) -> BTreeMap<NodeId, usize> {
        self.sum_of_replicas(|partition| self.weight(partition))
    }

    fn sum_of_replicas(&self, weight: impl Fn(PartitionId) -> usize) -> BTreeMap<NodeId, usize> {
        let mut sums: BTreeMap<_, _> = self.map.nodes.iter().map(|node| (node.id, 0)).collect();
        for descriptor in &self.map.partitions {
            for replica in descriptor.replicas.iter().filter(|replica| replica.role != Role::Leaving) {
                *sums.entry(replica.node).or_insert(0) += weight(descriptor.id);
            }
        }
        sums
    }

    /// Whether some partition has new bounds and no figures yet. It would be taken for small and cold.
    pub(crate) fn awaits_figures(&self) -> bool {
        self.classes.values().any(|class| class.is_awaited)
    }

    /// Whether the cluster can bear a split or a merge: all members answer, none is slow or being filled, and few
    /// changes of bounds are under way.
    pub(crate) fn is_time_to_reshape(&self) -> bool {
        let mut members = self.map.nodes.iter().filter(|node| node.state.is_member());
        let all_are_well = members.all(|node| self.alive.contains(&node.id) && !self.slow.contains(&node.id));
        self.may_reshape && self.unsettled.len() < RESHAPES_MAX && all_are_well && !self.is_filling_a_node()
    }

    /// Whether replicas are being copied to a node that has less than half of what the fullest one has.
    fn is_filling_a_node(&self) -> bool {
        let replicas = || self.map.partitions.iter().flat_map(|descriptor| &descriptor.replicas);
        let mut complete: BTreeMap<NodeId, usize> = BTreeMap::new();
        replicas().filter(|replica| replica.votes()).for_each(|replica| *complete.entry(replica.node).or_default() += 1);
        let fullest = complete.values().max().copied().unwrap_or(0);
        replicas().any(|replica| !replica.votes() && complete.get(&replica.node).copied().unwrap_or(0) * 2 < fullest)
    }

    /// Whether nothing in the partition itself stands against a change of its bounds.
    pub(crate) fn is_ready_to_reshape(&self, descriptor: &Descriptor) -> bool {
        self.leaders.contains_key(&descriptor.id)
            && !self.unsettled.contains(&descriptor.id)
            && check_may_reshape(descriptor, descriptor.epoch).is_ok()
    }

    /// The voters that may be asked to lead a partition now, in the order of its descriptor.
    pub(crate) fn takers<'a>(&'a self, descriptor: &'a Descriptor) -> impl Iterator<Item = NodeId> {
        let voters = descriptor.replicas.iter().filter(|replica| replica.role == Role::Voter).map(|replica| replica.node);
        voters.filter(|node| self.may_lead(descriptor.id, *node))
    }

    /// Whether a replica of the partition joins on a node that answers.
    pub(crate) fn is_filling(&self, descriptor: &Descriptor) -> bool {
        descriptor.replicas.iter().any(|replica| replica.role == Role::Joining && self.alive.contains(&replica.node))
    }

    /// The machine of a node: the host in its address.
    pub(crate) fn host(&self, node: NodeId) -> Option<&str> {
        self.map.node(node).map(|info| info.addr.rsplit_once(':').map_or(info.addr.as_str(), |(host, _)| host))
    }

    /// What is to become of a node. One that the map does not name will not come back.
    pub(crate) fn state(&self, node: NodeId) -> NodeState {
        self.map.node(node).map_or(NodeState::Lost, |info| info.state)
    }

    /// Whether a node may keep what it holds: it takes part, and is not given up.
    pub(crate) fn may_keep(&self, node: NodeId) -> bool {
        self.state(node) == NodeState::Active && !self.dead.contains(&node)
    }

    /// Whether a node may be given a replica now.
    pub(crate) fn may_take(&self, node: NodeId) -> bool {
        self.may_keep(node) && self.alive.contains(&node)
    }

    /// Whether a node's replica of a partition can be counted on.
    pub(crate) fn works(&self, partition: PartitionId, node: NodeId) -> bool {
        self.alive.contains(&node) && !self.stopped.contains(&(partition, node))
    }

    /// Whether a node is one to lead partitions: of those that are not, leaderships are taken away.
    pub(crate) fn is_fit_to_lead(&self, node: NodeId) -> bool {
        self.state(node) == NodeState::Active && !self.slow.contains(&node)
    }

    /// Whether `node` may be asked to lead `partition` now: it is fit, answers, and has the log.
    pub(crate) fn may_lead(&self, partition: PartitionId, node: NodeId) -> bool {
        let has_the_log = self.caught_up.get(&partition).is_some_and(|nodes| nodes.contains(&node));
        has_the_log && self.alive.contains(&node) && self.is_fit_to_lead(node)
    }

    /// The zone of a node; `None`: it has none, and conflicts with no other.
    pub(crate) fn zone(&self, node: NodeId) -> Option<&str> {
        self.map.node(node).map(|info| info.zone.as_str()).filter(|zone| !zone.is_empty())
    }

    /// The maximum number of replicas of a partition, however many nodes there are; 0: as many as it has.
    pub(crate) fn most(&self) -> usize {
        odd(self.factor)
    }

    /// How many replicas a partition should have with the nodes that are there.
    pub(crate) fn wanted(&self) -> usize {
        let usable = self.map.nodes.iter().filter(|node| self.may_keep(node.id)).count();
        odd(self.factor.min(usable))
    }

    /// The partitions by id, so that a choice among equals does not depend on where their ranges lie.
    pub(crate) fn by_id(&self) -> Vec<&Descriptor> {
        let mut descriptors: Vec<_> = self.map.partitions.iter().collect();
        descriptors.sort_by_key(|descriptor| descriptor.id);
        descriptors
    }
}

/// The largest odd number that is not larger: a fourth voter makes nothing safer than three do.
fn odd(count: usize) -> usize {
    count.saturating_sub(1) | (count & 1)
}
