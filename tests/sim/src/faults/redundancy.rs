//! Decides whether one more disk may be lost. A cluster keeps what it acknowledged if a minority of each group's voters
//! loses its disk before the group has whole voters again. A run that took more would find only that.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_raft::Group;
use kontiki_storage::machine::Machine;
use kontiki_storage::system;
use kontiki_types::{Descriptor, NodeId, PartitionId, PartitionMap};

use crate::cluster::Cluster;
use crate::host::Host;
use crate::shapes;

/// Fewer voters than this have no minority that may go.
const VOTERS_MIN: usize = 3;

/// The nodes that have lost their identity, or soon will.
#[derive(Clone, Debug, Default)]
pub struct Lost {
    /// Whose disks are gone, older than they were, damaged, or given up; and the next entry of each partition when that happened.
    disks: BTreeMap<NodeId, BTreeMap<PartitionId, u64>>,
    leaving: BTreeSet<NodeId>,
    /// Whose disks are whole, but which are to be removed from the cluster.
    removed: BTreeSet<NodeId>,
}

impl Lost {
    /// Whether the node's disk is lost.
    pub fn has(&self, node: NodeId) -> bool {
        self.disks.contains_key(&node)
    }

    /// Whether the cluster may refuse the node.
    pub fn may_go(&self, node: NodeId) -> bool {
        self.has(node) || self.leaving.contains(&node)
    }

    /// Whether the node may have held this entry before it lost its disk.
    pub fn may_have_held(&self, node: NodeId, partition: PartitionId, index: u64) -> bool {
        self.disks.get(&node).is_some_and(|then| then.get(&partition).is_some_and(|next| index < *next))
    }

    /// Whether the node is removed, or may be, and had a whole disk until now.
    pub(super) fn is_removed(&self, node: NodeId) -> bool {
        self.removed.contains(&node)
    }

    /// The node is to be removed.
    pub(super) fn note_removed(&mut self, node: NodeId) {
        self.removed.insert(node);
    }

    /// The node is decommissioned.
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

/// The next entry of each partition, as far as running nodes know. Call it before the node stops that loses its disk.
pub(super) fn ends(cluster: &Cluster) -> BTreeMap<PartitionId, u64> {
    let mut next: BTreeMap<PartitionId, u64> = BTreeMap::new();
    for (_, group) in running(cluster) {
        let last = next.entry(group.partition()).or_default();
        *last = (*last).max(group.status().last_next);
    }
    next
}

/// Notes that a node's disk is lost from now on; it may have held all before these ends.
pub(super) fn lose(cluster: &mut Cluster, node: usize, ends: BTreeMap<PartitionId, u64>) {
    let id = cluster.hosts()[node].who().node;
    cluster.lost.disks.insert(id, ends);
}

/// Whether the cluster promises to survive that this node's disk is lost now. `by_all`: every other node must be there, and know the node as it
/// is now.
///
/// # Errors
/// Why it does not.
pub(super) fn may_lose(cluster: &Cluster, node: usize, by_all: bool) -> Result<(), String> {
    let running = running(cluster);
    let partitions: BTreeSet<_> = running.iter().map(|(_, group)| group.partition()).collect();
    let mut descriptors = Vec::new();
    for partition in partitions {
        let of_it = running.iter().filter(|(_, group)| group.partition() == partition);
        let leader = of_it.filter(|(_, group)| group.status().leads).max_by_key(|(_, group)| group.status().term);
        let Some((_, leader)) = leader else { return Err(format!("{partition} has no leader")) };
        // Until a child has committed an entry, its first state may be on the leader alone.
        if leader.reader().applied_index() == 0 {
            return Err(format!("{partition} has committed nothing yet"));
        }
        descriptors.push(Descriptor::clone(&leader.descriptor()));
        let membership = leader.membership();
        let [voters] = membership.voters.as_slice() else { return Err(format!("the members of {partition} change")) };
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

/// A node is told from what it was by what the others know of it. What they have not heard of yet, they cannot miss. That goes for those that are down, too: one may
/// come back while the others cannot be reached, and be a majority together with an empty disk.
fn known(cluster: &Cluster, node: usize, by_all: bool, running: &[(usize, Group)]) -> Result<(), String> {
    let who = cluster.hosts()[node].who();
    if who.store.is_none() {
        return Err("it has no place in the cluster".to_owned());
    }
    for (at, host) in cluster.hosts().iter().enumerate().filter(|(at, _)| *at != node) {
        let system = running.iter().find(|(of, group)| *of == at && group.partition() == PartitionId::SYSTEM);
        let Some((_, system)) = system else {
            let is_unknown = || Err(format!("{} does not know it", host.name));
            match held_map(host)? {
                _ if by_all && host.start() > 0 => return is_unknown(),
                // A first member that has not heard of the cluster yet could begin it anew.
                None if begins_clusters(host) && !had_map(host)? => return is_unknown(),
                Some(map) if map.node(who.node).is_none_or(|known| known.store != who.store) => return is_unknown(),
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

/// The map as the disks of a machine have it, whatever runs there.
fn held_map(host: &Host) -> Result<Option<PartitionMap>, String> {
    let system = Machine::open(host.engine(), PartitionId::SYSTEM).map_err(|fault| fault.to_string())?;
    system.map(|system| system::read_map(&system.reader())).transpose().map_err(|fault| fault.to_string())
}

/// Whether a machine is that of one of the first voters of the system partition.
fn begins_clusters(host: &Host) -> bool {
    let replicas = u64::from(host.options().replicas);
    let id = if host.who().node == NodeId::default() { host.node } else { host.who().node };
    (1..=replicas.saturating_sub(1) | (replicas & 1)).contains(&id.0)
}

/// Whether a replica of the system partition was there, and was moved away.
fn had_map(host: &Host) -> Result<bool, String> {
    let tombstone = Machine::tombstone(host.engine().as_ref(), PartitionId::SYSTEM).map_err(|fault| fault.to_string())?;
    Ok(tombstone.is_some())
}
