//! The checks behind `node decommission` and `node remove`, and the reasons to refuse them.

use std::fmt;

use kontiki_types::{Descriptor, NodeId, NodeState, PartitionId, Role};

use crate::View;

/// Why a node cannot be decommissioned or removed. Its message says what to do. If several
/// partitions are in the way, it names the first.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum Refusal {
    /// No such node. The cluster's current members are `known`.
    Unknown { node: NodeId, known: Vec<NodeId> },
    /// The node is already gone or lost, so it cannot be decommissioned.
    NoMember { node: NodeId, state: NodeState },
    /// No other node can accept replicas.
    OnlyNode { node: NodeId },
    /// A partition has so many `replicas` that none of the nodes that would be `left` could take
    /// over this node's.
    NowhereToGo { node: NodeId, partition: PartitionId, replicas: usize, left: usize },
    /// The node responds, so it should be decommissioned instead of removed.
    Alive { node: NodeId },
    /// The node holds the only replica of a partition.
    OnlyReplica { node: NodeId, partition: PartitionId },
    /// Without the node, a partition could never regain a quorum. Only `alive` of its `voters` work
    /// on other nodes.
    NoMajority { node: NodeId, partition: PartitionId, alive: usize, voters: usize },
    /// A partition has no leader. Its voters may have changed since the partition map was written,
    /// and only a leader knows the current voters. This refusal is transient if the partition has a
    /// quorum.
    NoLeader { node: NodeId, partition: PartitionId },
    /// A partition's replicas are being changed, and its current or upcoming voters need the node
    /// for a quorum. This is transient.
    Changing { node: NodeId, partition: PartitionId },
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unknown { node, known } => {
                let known: Vec<_> = known.iter().map(NodeId::to_string).collect();
                write!(f, "there is no node {node}; the cluster has {}", known.join(", "))
            }
            Self::NoMember { node, state } => {
                write!(f, "{node} is {state} already; nothing is left to move")
            }
            Self::OnlyNode { node } => write!(
                f,
                "{node} cannot go: no other node could take what it holds; add a node first"
            ),
            Self::NowhereToGo { node, partition, replicas, left } => write!(
                f,
                "{node} cannot go: {partition} has {replicas} {}, and the {left} {} that would be \
                 left cannot hold {}; add a node first{}",
                if *replicas == 1 { "replica" } else { "replicas" },
                if *left == 1 { "node" } else { "nodes" },
                if *replicas == 1 { "it" } else { "them" },
                if *replicas == 1 {
                    ""
                } else {
                    ", or keep fewer replicas with `kontiki replicas set N`, and -n for a \
                     namespace that has its own number"
                },
            ),
            Self::Alive { node } => write!(
                f,
                "{node} answers; decommission it, so that what it holds is moved first; or use \
                 --force to remove it without moving anything"
            ),
            Self::OnlyReplica { node, partition } => write!(
                f,
                "{node} cannot be removed: it holds the only replica of {partition}, which would \
                 be lost; start it, or restore a backup"
            ),
            Self::NoMajority { node, partition, alive, voters } => write!(
                f,
                "{node} cannot be removed: {alive} of the {voters} voting replicas of {partition} \
                 work on other nodes, which is no majority, and its own may be needed; start one \
                 of the nodes that do not answer, or restore a backup"
            ),
            Self::NoLeader { node, partition } => write!(
                f,
                "{node} cannot be removed now: {partition} has no leader, so its majority cannot \
                 be counted; ask again in a moment, and if that persists, start one of the nodes \
                 that do not answer; if its majority is lost for good, run `kontiki recover`"
            ),
            Self::Changing { node, partition } => write!(
                f,
                "{node} cannot be removed now: the replicas of {partition} are being changed, and \
                 its own is needed until that is done; ask again in a moment, or decommission \
                 {node}, which cancels the change"
            ),
        }
    }
}

/// Returns the node's state, or `Unknown` if it is not in the map.
fn known(view: &View, node: NodeId) -> Result<NodeState, Refusal> {
    let all = || {
        view.map.nodes.iter().filter(|info| info.state.is_member()).map(|info| info.id).collect()
    };
    view.map
        .node(node)
        .map(|info| info.state)
        .ok_or_else(|| Refusal::Unknown { node, known: all() })
}

/// Checks that the replicas of `node` can be moved elsewhere, in addition to those of nodes that
/// are already leaving or lost. Repeating the request for a node that is already leaving is not an
/// error.
pub fn can_decommission(view: &View, node: NodeId) -> Result<(), Refusal> {
    let view = &*view.without_learners();
    let state = known(view, node)?;
    if !state.is_member() {
        return Err(Refusal::NoMember { node, state });
    }

    let takers: Vec<_> = view
        .map
        .nodes
        .iter()
        .map(|info| info.id)
        .filter(|id| *id != node && view.may_take(*id))
        .collect();
    if takers.is_empty() {
        return Err(Refusal::OnlyNode { node });
    }

    for descriptor in view.by_id() {
        let holds = descriptor.replica_on(node).is_some();
        if !holds && !view.may_take(node) {
            continue;
        }

        let staying = || {
            descriptor
                .replicas
                .iter()
                .filter(|replica| replica.role != Role::Leaving && replica.node != node)
        };
        let good = staying().filter(|replica| view.may_keep(replica.node)).count();
        let free =
            takers.iter().filter(|taker| staying().all(|replica| replica.node != **taker)).count();
        let moving = usize::from(holds)
            + staying().filter(|replica| view.state(replica.node) != NodeState::Active).count();
        let surplus = (1..=good + free).contains(&view.most(descriptor));
        if free < moving && !surplus {
            let replicas =
                descriptor.replicas.iter().filter(|replica| replica.role != Role::Leaving).count();
            return Err(Refusal::NowhereToGo {
                node,
                partition: descriptor.id,
                replicas,
                left: takers.len(),
            });
        }
    }

    Ok(())
}

/// Checks that `node` can be removed without losing data. With `force`, it may be removed even if
/// it responds. Repeating the request for a node that is already lost or gone is not an error.
pub fn can_remove(view: &View, node: NodeId, force: bool) -> Result<(), Refusal> {
    let view = &*view.without_learners();
    if !known(view, node)?.is_member() {
        return Ok(());
    }

    if view.alive.contains(&node) && !force {
        return Err(Refusal::Alive { node });
    }

    for descriptor in view.by_id() {
        let named: Vec<_> = descriptor.voters().map(|replica| replica.node).collect();
        do_without(view, descriptor.id, &named, node)?;
    }

    // A replica change may be further along than the descriptor shows, and may involve a node that
    // the descriptor does not list. Only the leader knows the current voters. The change may also
    // advance while this check runs.
    for descriptor in view.by_id() {
        let partition = descriptor.id;
        if !view.leaders.contains_key(&partition) {
            if descriptor.replica_on(node).is_none() && is_given_up(view, descriptor) {
                continue;
            }
            return Err(Refusal::NoLeader { node, partition });
        }

        let now = view.voters.get(&partition).map_or(&[][..], Vec::as_slice);
        let then: Vec<_> = descriptor
            .replicas
            .iter()
            .filter(|replica| replica.role != Role::Leaving)
            .map(|replica| replica.node)
            .collect();
        for voters in [now, &then] {
            do_without(view, partition, voters, node)
                .map_err(|_| Refusal::Changing { node, partition })?;
        }
    }

    Ok(())
}

/// Returns whether a partition has permanently lost its quorum, in which case its membership cannot
/// have changed since.
fn is_given_up(view: &View, descriptor: &Descriptor) -> bool {
    let members = descriptor.voters().filter(|replica| view.state(replica.node).is_member());
    members.count() * 2 <= descriptor.voters().count()
}

/// Checks that these voters of a partition keep a quorum without `node`.
fn do_without(
    view: &View,
    partition: PartitionId,
    voters: &[NodeId],
    node: NodeId,
) -> Result<(), Refusal> {
    if !voters.contains(&node) {
        return Ok(());
    }
    if voters.len() == 1 {
        return Err(Refusal::OnlyReplica { node, partition });
    }
    let alive =
        voters.iter().filter(|voter| **voter != node && view.works(partition, **voter)).count();
    if alive <= voters.len() / 2 {
        return Err(Refusal::NoMajority { node, partition, alive, voters: voters.len() });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kontiki_types::{KeyRange, NamespaceId, NodeInfo, PartitionMap};

    use super::*;

    #[test]
    fn a_replica_that_has_stopped_is_no_part_of_a_majority() {
        let nodes: Vec<_> = (1..=3).map(NodeId).collect();
        let partition = PartitionId(2);
        let held = kontiki_types::Descriptor::new(
            partition,
            KeyRange::namespace(NamespaceId::DEFAULT),
            &nodes,
        );
        let infos = nodes.iter().map(|id| NodeInfo { id: *id, ..NodeInfo::default() }).collect();
        let map = PartitionMap::new(vec![held], infos);
        let alive = [NodeId(1), NodeId(3)].into();
        let mut view = View { map, alive, ..View::default() };
        assert_eq!(
            can_remove(&view, NodeId(2), false),
            Err(Refusal::NoLeader { node: NodeId(2), partition })
        );
        view.leaders.insert(partition, NodeId(1));
        assert_eq!(can_remove(&view, NodeId(2), false), Ok(()));
        view.stopped.insert((partition, NodeId(3)));
        let refused = Refusal::NoMajority { node: NodeId(2), partition, alive: 1, voters: 3 };
        assert_eq!(
            can_remove(&view, NodeId(2), false),
            Err(refused),
            "its node answers, but it does not vote"
        );
    }

    #[test]
    fn one_free_node_makes_room_for_one_that_leaves() {
        let ids = [1, 2, 3, 4].map(NodeId);
        let held =
            Descriptor::new(PartitionId(2), KeyRange::namespace(NamespaceId::DEFAULT), &ids[..3]);
        let map = PartitionMap::new(
            vec![held],
            ids.map(|id| NodeInfo { id, ..NodeInfo::default() }).to_vec(),
        );
        let mut view = View { map, alive: ids.into(), factor: 3, ..View::default() };
        let may_go = |view: &View| ids.map(|id| can_decommission(view, id).is_ok());
        assert_eq!(may_go(&view), [true; 4]);
        view.map.nodes[0].state = NodeState::Leaving;
        assert_eq!(may_go(&view), [true, false, false, false]);
    }

    #[test]
    fn who_votes_by_now_may_be_more_than_the_descriptor_says() {
        let from = NodeId(1);
        let to = NodeId(2);
        let partition = PartitionId(2);
        let mut held = kontiki_types::Descriptor::new(
            partition,
            KeyRange::namespace(NamespaceId::DEFAULT),
            &[from, to],
        );
        held.replicas[0].role = Role::Leaving;
        held.replicas[1].role = Role::Joining;
        let nodes = [from, to].map(|id| NodeInfo { id, ..NodeInfo::default() }).to_vec();
        let map = PartitionMap::new(vec![held], nodes);
        let mut view = View {
            map,
            alive: [from, to].into(),
            leaders: [(partition, from)].into(),
            ..View::default()
        };
        let refused = Err(Refusal::Changing { node: to, partition });
        assert_eq!(
            can_remove(&view, to, true),
            refused,
            "it only learns, but may be the only voter in a moment"
        );
        view.voters = [(partition, vec![from, to])].into();
        assert_eq!(can_remove(&view, to, true), refused, "both vote");
        view.leaders = [(partition, to)].into();
        view.voters = [(partition, vec![to])].into();
        assert_eq!(can_remove(&view, to, true), refused, "it has taken over");
    }
}
