//! Decides whether a fault may destroy one more disk. A cluster keeps acknowledged writes as long
//! as only a minority of each group's voters lose their disks before the group is fully replicated
//! again. Destroying more disks would lose data without revealing a bug.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_raft::Group;
use kontiki_storage::machine::Machine;
use kontiki_storage::system;
use kontiki_types::{Descriptor, NodeId, PartitionId, PartitionMap};

use crate::cluster::Cluster;
use crate::host::Host;
use crate::shapes;

/// The smallest number of voters with which a group tolerates the loss of one.
const VOTERS_MIN: usize = 3;

/// The nodes that have lost their data or their cluster membership, or soon will.
#[derive(Clone, Debug, Default)]
pub struct Lost {
    /// The nodes whose disks were wiped, rolled back, damaged or abandoned, each with the next log
    /// index of every partition at that time.
    disks: BTreeMap<NodeId, BTreeMap<PartitionId, u64>>,
    leaving: BTreeSet<NodeId>,
    /// The nodes that are to be removed from the cluster although their disks are intact.
    removed: BTreeSet<NodeId>,
}

impl Lost {
    /// Whether the node's disk is lost.
    pub fn has(&self, node: NodeId) -> bool {
        self.disks.contains_key(&node)
    }

    /// Whether the cluster is allowed to reject the node, because its disk is lost or it is being
    /// decommissioned.
    pub fn may_go(&self, node: NodeId) -> bool {
        self.has(node) || self.leaving.contains(&node)
    }

    /// Whether the node may have held this entry before it lost its disk.
    pub fn may_have_held(&self, node: NodeId, partition: PartitionId, index: u64) -> bool {
        self.disks
            .get(&node)
            .is_some_and(|then| then.get(&partition).is_some_and(|next| index < *next))
    }

    /// Returns whether the node was marked for removal from the cluster while its disk was intact.
    pub(super) fn is_removed(&self, node: NodeId) -> bool {
        self.removed.contains(&node)
    }

    /// Records that the node is to be removed from the cluster.
    pub(super) fn note_removed(&mut self, node: NodeId) {
        self.removed.insert(node);
    }

    /// Records that the node is being decommissioned.
    pub(super) fn note_leaving(&mut self, node: NodeId) {
        self.leaving.insert(node);
    }
}

/// All replicas that run, with the index of their machine.
fn running(cluster: &Cluster) -> Vec<(usize, Group)> {
    let groups = |(at, host): (usize, &std::sync::Arc<crate::host::Host>)| {
        let node = host.running().filter(|_| cluster.is_alive(at))?;
        Some(node.groups()?.all().into_iter().map(move |group| (at, group)).collect::<Vec<_>>())
    };
    cluster.hosts().iter().enumerate().filter_map(groups).flatten().collect()
}

/// Returns the next log index of each partition according to the running nodes. Call this before
/// stopping the node that loses its disk.
pub(super) fn ends(cluster: &Cluster) -> BTreeMap<PartitionId, u64> {
    let mut next: BTreeMap<PartitionId, u64> = BTreeMap::new();
    for (_, group) in running(cluster) {
        let last = next.entry(group.partition()).or_default();
        *last = (*last).max(group.status().last_next);
    }
    next
}

/// Records that a node's disk is lost from now on. The disk may have held all entries before the
/// indexes in `ends`.
pub(super) fn lose(cluster: &mut Cluster, node: usize, ends: BTreeMap<PartitionId, u64>) {
    let id = cluster.hosts()[node].who().node;
    cluster.lost.disks.insert(id, ends);
}

/// Checks that the cluster is guaranteed to survive the loss of this node's disk now. With
/// `by_all`, every other node must be running and know the node's current incarnation (which
/// identifies its latest start).
///
/// # Errors
///
/// Returns the reason why survival is not guaranteed.
pub(super) fn may_lose(cluster: &Cluster, node: usize, by_all: bool) -> Result<(), String> {
    let running = running(cluster);
    let partitions: BTreeSet<_> = running.iter().map(|(_, group)| group.partition()).collect();
    let mut descriptors = Vec::new();
    for partition in partitions {
        let of_it = running.iter().filter(|(_, group)| group.partition() == partition);
        let leader = of_it
            .filter(|(_, group)| group.status().leads)
            .max_by_key(|(_, group)| group.status().term);
        let Some((_, leader)) = leader else { return Err(format!("{partition} has no leader")) };
        // Until a partition created by a split has committed an entry, its leader may be the only
        // node that has its initial state.
        if leader.reader().applied_index() == 0 {
            return Err(format!("{partition} has committed nothing yet"));
        }

        descriptors.push(Descriptor::clone(&leader.descriptor()));
        let membership = leader.membership();
        let [voters] = membership.voters.as_slice() else {
            return Err(format!("the members of {partition} change"));
        };
        if !membership.committed || voters.len() < VOTERS_MIN {
            return Err(format!("the members of {partition} change"));
        }

        let nodes = voters.iter().filter_map(|voter| membership.nodes.get(voter));
        if let Some(lost) = nodes.into_iter().find(|node| cluster.lost.has(**node)) {
            return Err(format!("{partition} has not replaced {lost} yet"));
        }
    }

    if !shapes::tile(descriptors) {
        return Err("not every partition is there".to_owned());
    }
    known(cluster, node, by_all, &running)
}

/// Checks that the other nodes know this node's data directory id and incarnation (latest start),
/// because only then can they detect that its disk was replaced. This applies to stopped nodes too:
/// one may restart while the others are unreachable, and form a majority with the wiped node.
fn known(
    cluster: &Cluster,
    node: usize,
    by_all: bool,
    running: &[(usize, Group)],
) -> Result<(), String> {
    let who = cluster.hosts()[node].who();
    if who.store.is_none() {
        return Err("it has no place in the cluster".to_owned());
    }

    for (at, host) in cluster.hosts().iter().enumerate().filter(|(at, _)| *at != node) {
        let system = running
            .iter()
            .find(|(of, group)| *of == at && group.partition() == PartitionId::SYSTEM);
        let Some((_, system)) = system else {
            let is_unknown = || Err(format!("{} does not know it", host.name));
            match held_map(host)? {
                _ if by_all && host.start() > 0 => return is_unknown(),
                // An initial member that has not learned of the cluster yet could bootstrap a
                // second cluster.
                None if begins_clusters(host) && !had_map(host)? => return is_unknown(),
                Some(map) if map.node(who.node).is_none_or(|known| known.store != who.store) => {
                    return is_unknown();
                }
                _ => continue,
            }
        };
        let map = system::read_map(system.reader()).map_err(|fault| fault.to_string())?;
        let known = map.node(who.node).map(|known| (known.store, known.incarnation));
        if known != Some((who.store, who.incarnation)) {
            return Err(format!("{} does not know its newest start", host.name));
        }
    }

    Ok(())
}

/// Reads the partition map from a machine's disks, whether or not its node is running.
fn held_map(host: &Host) -> Result<Option<PartitionMap>, String> {
    let system =
        Machine::open(host.engine(), PartitionId::SYSTEM).map_err(|fault| fault.to_string())?;
    system
        .map(|system| system::read_map(&system.reader()))
        .transpose()
        .map_err(|fault| fault.to_string())
}

/// Returns whether the machine hosts one of the initial voters of the system partition.
fn begins_clusters(host: &Host) -> bool {
    let replicas = u64::from(host.builder().options().replicas);
    let id = if host.who().node == NodeId::default() { host.node } else { host.who().node };
    (1..=replicas.saturating_sub(1) | (replicas & 1)).contains(&id.0)
}

/// Returns whether the machine once had a replica of the system partition, and that replica was
/// moved to another node.
fn had_map(host: &Host) -> Result<bool, String> {
    let tombstone = Machine::tombstone(host.engine().as_ref(), PartitionId::SYSTEM)
        .map_err(|fault| fault.to_string())?;
    Ok(tombstone.is_some())
}
