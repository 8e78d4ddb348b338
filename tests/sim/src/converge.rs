//! Decides when a run has converged: every Raft group has a full set of voters with equal contents,
//! no other node holds a replica, and no split or merge is in progress.

use std::collections::BTreeMap;
use std::sync::Arc;

use kontiki_storage::engine::Engine as _;
use kontiki_storage::machine::Machine;
use kontiki_storage::schema;
use kontiki_types::replication::Replication;
use kontiki_types::{
    Bytes, Descriptor, KeyRange, NamespaceId, NodeState, PartitionId, PartitionMap, encoding, key,
};

use crate::cluster::Cluster;
use crate::faults::Kind;
use crate::host::Host;
use crate::watch::{NodeSeen, Seen};

/// The minimum number of voters of a fully replicated group, given enough nodes.
const VOTERS_MIN: usize = 3;

/// Returns whether a group with `voters` voters is fully replicated in a cluster of `nodes` nodes.
/// The number of voters must be odd, since an even number tolerates no more failures. With two
/// nodes, one or two voters are accepted: a cluster created with two nodes has two voters, whereas
/// one that grew to two keeps a single voter until a third node joins.
fn is_whole(voters: usize, nodes: usize) -> bool {
    let odd = voters % 2 == 1;
    if nodes < VOTERS_MIN { (1..=nodes).contains(&voters) } else { odd && voters >= VOTERS_MIN }
}

/// Returns whether all live nodes are healthy, and each partition's replicas are exactly its
/// voters, with equal applied indexes and contents.
pub(crate) fn converged(cluster: &Cluster, seen: &Seen) -> bool {
    let machines = 0..cluster.hosts().len();
    let works =
        |node: usize| cluster.hosts()[node].running().is_some() && cluster.broken(node).is_none();
    let in_need = machines.filter(|node| cluster.is_alive(*node) && !works(*node)).count();
    let nodes = seen.nodes.iter().filter(|node| node.start > 0).count();
    let has_its_voters = |partition: PartitionId, voters: usize| {
        if cluster.plan().kinds.contains(&Kind::Replicas) {
            return cluster
                .replication()
                .is_some_and(|factors| follows(seen, &factors, partition, voters));
        }
        is_whole(voters, nodes)
    };
    in_need == 0
        && has_one_shape(seen)
        && seen.partitions().into_iter().all(|partition| at_rest(seen, partition, &has_its_voters))
}

/// Returns whether all keys of a partition have the same replication factor, and the partition has
/// as many voters as that factor and the active nodes allow. It may have more voters, up to the
/// factor, if nodes have left.
fn follows(seen: &Seen, factors: &Replication, partition: PartitionId, voters: usize) -> bool {
    let leads_system = |node: &&NodeSeen| {
        node.groups.iter().any(|group| group.partition == PartitionId::SYSTEM && group.leads)
    };
    let Some(map) = seen.nodes.iter().find(leads_system).and_then(|node| node.map.as_ref()) else {
        return false;
    };
    let Some(descriptor) = map.get(partition) else { return false };
    let active = map.nodes.iter().filter(|node| node.state == NodeState::Active).count();
    let is_uniform = factors
        .bounds()
        .iter()
        .all(|at| *at == descriptor.range.start || !descriptor.range.contains(at));
    is_uniform
        && (factors.possible(descriptor, active)..=factors.of_partition(descriptor) as usize)
            .contains(&voters)
}

/// Returns whether no split or merge is in progress: the partitions cover every key exactly once,
/// all replicas are running, none is frozen for a merge (sealed), and the partition map agrees with
/// them.
fn has_one_shape(seen: &Seen) -> bool {
    let mut descriptors = BTreeMap::new();
    for (node, shapes) in seen.shapes().filter(|(node, _)| node.log.is_some()) {
        if shapes.len() != node.groups.len() || shapes.iter().any(|shape| shape.is_sealed) {
            return false;
        }
        descriptors
            .extend(shapes.iter().map(|shape| (shape.descriptor.id, shape.descriptor.clone())));
    }
    let real = PartitionMap::new(descriptors.into_values().collect(), Vec::new());
    let holders = seen
        .nodes
        .iter()
        .filter(|node| node.groups.iter().any(|group| group.partition == PartitionId::SYSTEM));
    real.tiles()
        && holders
            .into_iter()
            .all(|node| node.map.as_ref().is_some_and(|map| map.partitions == real.partitions))
}

fn at_rest(
    seen: &Seen,
    partition: PartitionId,
    has_its_voters: &dyn Fn(PartitionId, usize) -> bool,
) -> bool {
    let of_it = || seen.replicas().filter(move |(_, group)| group.partition == partition);
    let Some((_, leader)) =
        of_it().filter(|(_, group)| group.leads).max_by_key(|(_, group)| group.term)
    else {
        return false;
    };
    let mut holders: Vec<_> = of_it().map(|(node, _)| node.node).collect();
    let mut voters = leader.voters.clone();
    holders.sort();
    voters.sort();
    let content = |node: &NodeSeen| {
        Machine::export(node.engine.view(), partition).ok().flatten()?.content_hash().ok()
    };
    let mut contents = of_it().map(|(node, group)| (group.applied_next, content(node)));
    let first = contents.next();
    holders == voters
        && of_it().all(|(node, _)| is_resolved(node, partition))
        && has_its_voters(partition, voters.len())
        && contents.all(|content| Some(content) == first)
}

/// Returns whether the replica has no transaction lock or transaction decision record left.
fn is_resolved(node: &NodeSeen, partition: PartitionId) -> bool {
    let (from, to) = schema::transactions(partition);
    node.engine
        .view()
        .cursor(&from, &to)
        .is_ok_and(|mut records| records.seek(&from).is_ok() && !records.valid())
}

/// Returns whether no replica holds a lease, a leased key or a TTL deadline of the `deleted`
/// namespaces.
pub(crate) fn are_purged(seen: &Seen, deleted: &[NamespaceId]) -> bool {
    let has_any = |node: &NodeSeen,
                   (from, to): (Vec<u8>, Vec<u8>),
                   is_meant: &dyn Fn(&[u8], &[u8]) -> bool| {
        let view = node.engine.view();
        let Ok(mut records) = view.cursor(&from, &to) else { return true };
        let mut is_read = records.seek(&from).is_ok();
        while is_read && records.valid() && !is_meant(records.key(), records.value()) {
            is_read = records.next().is_ok();
        }
        !is_read || records.valid()
    };
    let is_deleted_lease = |on_disk: &[u8], record: &[u8]| {
        matches!(schema::Key::decode(on_disk), Ok(schema::Key::Lease { .. }))
            && encoding::decode::<(Bytes, u64, u64)>(record)
                .is_ok_and(|(at, ..)| deleted.contains(&key::namespace_of(&at)))
    };
    seen.replicas().all(|(node, group)| {
        let mut of_keys = deleted
            .iter()
            .map(|id| KeyRange::namespace(*id))
            .flat_map(|keys| [schema::timed(&keys), schema::leased(&keys)]);
        !has_any(node, schema::ends(group.partition), &is_deleted_lease)
            && !of_keys.any(|records| has_any(node, records, &|_, _| true))
    })
}

/// The state of every node and replica in words, to explain a run that did not converge.
pub(crate) fn situation(cluster: &Cluster, seen: &Seen) -> String {
    let broken = |(at, host): (usize, &Arc<Host>)| {
        Some(format!("  {}: {}\n", host.name, cluster.broken(at)?))
    };
    let broken: String = cluster.hosts().iter().enumerate().filter_map(broken).collect();
    let mut shapes = String::new();
    for (node, shape) in
        seen.shapes().flat_map(|(node, shapes)| shapes.iter().map(move |shape| (node.node, shape)))
    {
        let Descriptor { id, range, epoch, .. } = &shape.descriptor;
        let remark = [
            (shape.is_sealed, ", sealed"),
            (shape.applied.is_none(), ", empty"),
            (shape.descriptor.is_changing(), ", moves"),
        ];
        let remark: String =
            remark.iter().filter(|(is_so, _)| *is_so).map(|(_, words)| *words).collect();
        if epoch.bounds > 1 || !remark.is_empty() {
            shapes += &format!("\n  {node} holds {id} {range} {epoch}{remark}");
        }
    }
    let factors =
        cluster.replication().map(|factors| format!("\n  {factors:?}")).unwrap_or_default();
    broken + &seen.situation() + &shapes + &factors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_cluster_can_come_to_rest_too() {
        let whole: Vec<_> = (1..=5)
            .map(|nodes| (0..=5).filter(|voters| is_whole(*voters, nodes)).collect::<Vec<_>>())
            .collect();
        assert_eq!(whole, [vec![1], vec![1, 2], vec![3, 5], vec![3, 5], vec![3, 5]]);
    }
}
