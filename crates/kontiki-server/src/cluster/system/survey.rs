//! Combines the statuses of all nodes to find each partition's leader, stopped replicas, and nodes
//! that differ from their entries in the map.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kontiki_client::admin::{NodeStatus, PartitionStatus};
use kontiki_placement::View;
use kontiki_types::partition::Replica;
use kontiki_types::{Descriptor, Error, ErrorKind, NodeId, NodeInfo, PartitionId, PartitionMap};

/// The members, each with its status or the reason why there is none.
pub(crate) type Statuses = Vec<(NodeInfo, Result<NodeStatus, Error>)>;

/// Records in a view which nodes are alive, stopping and new, and which members have not run for
/// longer than `probation`. `answers` are the statuses of the nodes without a fault.
pub(crate) fn note_nodes<'a>(
    view: &mut View,
    answers: impl Iterator<Item = &'a NodeStatus> + Clone,
    probation: Duration,
) {
    let nodes = |is_meant: &dyn Fn(&NodeStatus) -> bool| -> BTreeSet<_> {
        answers.clone().filter(|status| is_meant(status)).map(|status| status.node.id).collect()
    };
    view.alive = nodes(&|_| true);
    view.stopping = nodes(&|status| status.is_stopping);
    view.newcomers = nodes(&|status| status.is_new);

    let proven = nodes(&|status| Duration::from_millis(status.uptime_ms) > probation);
    let members = view.map.nodes.iter().filter(|info| info.state.is_member());
    view.unproven = members.map(|info| info.id).filter(|node| !proven.contains(node)).collect();
}

/// Returns the leader of each partition, with its status. Only a leader's own report counts, and
/// only if a quorum has just confirmed its leadership (the report then lists the voters), because
/// other nodes and a deposed leader may not know of an election yet. Of two leaders, the one with
/// the higher term wins.
pub(crate) fn led<'a>(
    answers: impl Iterator<Item = &'a NodeStatus>,
) -> BTreeMap<PartitionId, (NodeId, &'a PartitionStatus)> {
    let all = answers
        .flat_map(|status| status.partitions.iter().map(|partition| (status.node.id, partition)));
    let leading = all.filter(|(node, partition)| {
        partition.leader == Some(*node) && !partition.voters.is_empty()
    });
    let mut leading: Vec<_> = leading.collect();
    leading.sort_by_key(|(_, partition)| partition.term);
    leading.into_iter().map(|(node, partition)| (partition.id, (node, partition))).collect()
}

/// Returns the voting replicas that are not open, or that a fault has stopped, on the nodes that
/// responded. A diverged replica counts for as long as its node keeps it.
pub(crate) fn stopped<'a>(
    map: &PartitionMap,
    answers: impl Iterator<Item = &'a NodeStatus>,
) -> BTreeSet<(PartitionId, NodeId)> {
    let mut stopped = BTreeSet::new();
    for status in answers {
        let node = status.node.id;
        let working: BTreeSet<_> =
            status.partitions.iter().filter(|one| one.fault.is_none()).map(|one| one.id).collect();
        let voting = map
            .partitions
            .iter()
            .filter(|descriptor| descriptor.replica_on(node).is_some_and(Replica::votes));
        stopped.extend(
            voting
                .map(|descriptor| descriptor.id)
                .filter(|id| !working.contains(id))
                .map(|id| (id, node)),
        );

        let diverged = status.partitions.iter().filter(|one| one.has_diverged);
        stopped.extend(diverged.map(|one| (one.id, node)));
    }
    stopped
}

/// Replaces responses from the wrong node with errors. Another node may have taken over an address,
/// or a node may have returned without its data. Neither response says anything about the intended
/// node.
pub(crate) fn of_the_right_nodes(map: &PartitionMap, statuses: Statuses) -> Statuses {
    let right = |(info, status): (NodeInfo, Result<NodeStatus, Error>)| {
        let status =
            status.and_then(|status| match stranger(map.node(info.id).unwrap_or(&info), &status) {
                None => Ok(status),
                Some(who) => Err(Error::new(
                    ErrorKind::Unavailable,
                    format!("{who} answers at {}, the address of {}", info.addr, info.id),
                )),
            });
        (info, status)
    };
    statuses.into_iter().map(right).collect()
}

/// Describes the responding node if it is not the member that the map lists.
pub(crate) fn stranger(known: &NodeInfo, status: &NodeStatus) -> Option<String> {
    if status.node.id != known.id {
        return Some(status.node.id.to_string());
    }
    if known.store.is_some() && known.store != status.node.store {
        return Some("another disk".to_owned());
    }
    status.is_older_copy_of(known.incarnation).then(|| "an older copy of its directory".to_owned())
}

/// Returns the member other than `but` that has the address `addr`.
pub(crate) fn who_has<'a>(map: &'a PartitionMap, addr: &str, but: NodeId) -> Option<&'a NodeInfo> {
    map.nodes.iter().find(|other| other.id != but && other.state.is_member() && other.addr == addr)
}

/// Returns whether the map lists no replica on a node.
pub(crate) fn is_empty(map: &PartitionMap, node: NodeId) -> bool {
    map.partitions.iter().all(|descriptor| descriptor.replica_on(node).is_none())
}

/// Returns the newest descriptor of each partition among those that leaders report. A reported
/// descriptor has been applied, so it is committed even if leadership has since changed.
pub(crate) fn newest_descriptors<'a>(
    answers: impl Iterator<Item = &'a NodeStatus>,
) -> BTreeMap<PartitionId, Descriptor> {
    let mut newest: BTreeMap<PartitionId, Descriptor> = BTreeMap::new();
    for descriptor in answers
        .flat_map(|status| &status.partitions)
        .filter_map(|partition| partition.descriptor.as_ref())
    {
        if newest.get(&descriptor.id).is_none_or(|known| known.epoch < descriptor.epoch) {
            newest.insert(descriptor.id, descriptor.clone());
        }
    }
    newest
}

#[cfg(test)]
pub(crate) mod tests {
    use kontiki_types::{Incarnation, Level, StoreId};

    use super::*;

    pub(crate) fn node(id: u64, addr: &str) -> NodeInfo {
        NodeInfo { id: NodeId(id), addr: addr.to_owned(), ..NodeInfo::default() }
    }

    pub(crate) fn status(of: &NodeInfo) -> NodeStatus {
        NodeStatus {
            node: of.clone(),
            cluster: Default::default(),
            cluster_name: String::new(),
            version: String::new(),
            uptime_ms: 0,
            ready: true,
            partitions: Vec::new(),
            log_bytes: 0,
            data_bytes: 0,
            fault: None,
            fsync_us: 0,
            round_trips_us: BTreeMap::new(),
            known_level: Level::FIRST,
            cluster_level: Level::FIRST,
            access: Default::default(),
            earlier_starts: Vec::new(),
            replicas: 0,
            is_new: false,
            is_stopping: false,
        }
    }

    #[test]
    fn who_has_taken_the_address_of_a_dead_node_does_not_make_it_live() {
        let dead = node(3, "a:3");
        let taker = node(4, "a:3");
        let asked = vec![(dead.clone(), Ok(status(&taker))), (taker.clone(), Ok(status(&taker)))];
        let statuses = of_the_right_nodes(&PartitionMap::default(), asked);
        let why = statuses[0].1.as_ref().expect_err("it is another node").to_string();
        assert!(why.contains("n4 answers at a:3, the address of n3"), "{why}");
        assert_eq!(
            statuses[1].1.as_ref().map(|status| status.node.id).expect("it is itself"),
            taker.id
        );
    }

    #[test]
    fn who_comes_back_without_what_it_had_is_a_stranger_under_its_number() {
        let start = |starts, nonce| Incarnation { starts, nonce };
        let known =
            NodeInfo { store: Some(StoreId([1; 16])), incarnation: start(7, 70), ..node(3, "a:3") };
        let who = |now: NodeInfo, earlier_starts| {
            stranger(&known, &NodeStatus { earlier_starts, ..status(&now) })
        };
        assert_eq!(who(known.clone(), vec![]), None);
        assert_eq!(
            who(
                NodeInfo { incarnation: start(9, 90), ..known.clone() },
                vec![start(7, 70), start(8, 80)]
            ),
            None
        );
        assert_eq!(
            who(NodeInfo { incarnation: start(9, 90), ..known.clone() }, vec![]),
            None,
            "it does not tell"
        );
        let copy = who(
            NodeInfo { incarnation: start(9, 90), ..known.clone() },
            vec![start(5, 50), start(8, 81)],
        );
        assert_eq!(copy.as_deref(), Some("an older copy of its directory"), "9 is more than 7");
        let wiped = who(
            NodeInfo { store: Some(StoreId([2; 16])), incarnation: start(1, 1), ..known.clone() },
            vec![],
        );
        assert_eq!(wiped.as_deref(), Some("another disk"));
        assert_eq!(stranger(&node(3, "a:3"), &status(&known)), None, "nothing is known of it yet");
    }
}
