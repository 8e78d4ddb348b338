//! Makes the replicas on this node match the partition map. Whenever the map changes, this loop
//! reads it from the node's own replica of the system partition (or takes the map received from
//! other members) and publishes it within the node. The loop then opens the replicas assigned to
//! this node, starts new groups, and deletes replicas that were moved or merged away.

use std::time::Duration;

use kontiki_raft::Group;
use kontiki_storage::machine::Machine;
use kontiki_types::reshape::Seal;
use kontiki_types::{
    Descriptor, NodeId, NodeInfo, NodeState, PartitionId, PartitionMap, ReplicaId, Role,
};

use crate::cluster::replicas::replica;
use crate::state::map::merge;
use crate::state::this_node::ThisNode;
use crate::state::{Cause, Replicas, SNAPSHOT_RECIPES};

/// The interval for retrying after a failure, and for noticing changes that trigger no
/// notification.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Runs until the node stops.
pub(crate) async fn run(this: ThisNode) {
    let mut changes = this.system.changes();
    let mut others = this.map.heard();
    loop {
        changes.mark_unchanged();
        let heard = others.borrow_and_update().clone();
        once(&this, &heard).await;
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            changed = others.changed() => if changed.is_err() { return },
            () = this.dormancy.pause(RETRY_AFTER) => {}
            () = this.stopping.cancelled() => return,
        }
    }
}

async fn once(this: &ThisNode, heard: &PartitionMap) {
    let held = match this.replicas.get(PartitionId::SYSTEM) {
        Some(system) => Some(this.system.read(&system).await),
        None => None,
    };
    let map = match held {
        Some(Ok(held)) => held.map,
        // The replica cannot be read while it is being reopened or is installing a snapshot.
        Some(Err(fault)) => {
            tracing::debug!(
                node = %this.node,
                %fault,
                "the map cannot be read from this node's replica at present"
            );
            this.map.current()
        }
        None => this.map.current(),
    };

    let mut map = PartitionMap::clone(&map);
    if !heard.partitions.is_empty()
        && this.replicas.get(PartitionId::SYSTEM).is_some_and(|system| system.has_diverged())
    {
        // The epochs of two histories cannot be compared, so a merge could keep the wrong
        // descriptors for good.
        map.partitions.clone_from(&heard.partitions);
    }

    merge(&mut map, heard);
    check_own_entry(this, &map);
    if this.map.publish(map) {
        tracing::debug!(node = %this.node, "the map has changed");
    }

    if this.standing.is_excluded() {
        // Signal the node's exclusion only after publishing the map, from which the watchdog learns
        // what is wrong with the directory.
        this.standing.note_refused();
        return;
    }

    if let Some(groups) = this.replicas.groups() {
        groups.release_unmarked().await;
    }

    let map = this.map.current();
    if this.replicas.groups().is_some_and(|groups| groups.damage().is_some()) {
        return reset_engine(&this.replicas, &map).await;
    }

    for group in
        this.replicas.all().iter().filter(|group| is_merged_away(&this.replicas, group, &map))
    {
        remove(&this.replicas, group).await;
    }

    forget_outdated_failures(&this.replicas, &map).await;

    for descriptor in &map.partitions {
        match (this.replicas.get(descriptor.id), descriptor.replica_on(this.node)) {
            (Some(group), _) if has_left(&group, descriptor, this.node) => {
                remove(&this.replicas, &group).await
            }
            // A joining replica is opened only when the partition's leader requests it. The leader
            // does so only once its own log starts with a snapshot.
            (None, Some(replica)) if replica.role != Role::Joining => {
                // A failure is recorded, and does not affect the other replicas.
                let _ = replica::open(this, descriptor.clone()).await;
            }
            _ => {}
        }
    }
}

/// Forgets the failures to open replicas that are no longer missing. Nothing opens such a replica
/// again, so its failure would be listed as a problem until the node restarts.
async fn forget_outdated_failures(replicas: &Replicas, map: &PartitionMap) {
    replicas.forget_broken_unless(|partition| {
        let exists = map.get(partition).is_some()
            || replicas.groups().is_some_and(|all| all.broken().contains_key(&partition));
        exists && replicas.get(partition).is_none()
    });

    // The replica was moved away since, or only a stale map had assigned it to this node. If some
    // of it is stored here, the failure still explains why that data is not deleted.
    let mut elsewhere = replicas.broken_partitions();
    elsewhere.retain(|partition| {
        map.get(*partition).is_some_and(|listed| listed.replica_on(replicas.node).is_none())
    });
    if elsewhere.is_empty() {
        return;
    }

    // This read fails if the disk hangs, so the loop goes on publishing maps.
    let Some(engine) = replicas.engine() else { return };
    let Ok(Ok(stored)) = replicas.read_blocking(move || Machine::list(engine.as_ref())).await
    else {
        return;
    };
    replicas.forget_broken_unless(|partition| {
        !elsewhere.contains(&partition) || stored.contains(&partition)
    });
}

/// Returns whether a replica is no longer part of its partition. The descriptor of a diverged one
/// may be of another history, so only the map counts for it.
fn has_left(group: &Group, map: &Descriptor, own: NodeId) -> bool {
    if group.has_diverged() {
        return map.node_of(group.replica()) != Some(own);
    }
    is_removed(group.replica(), &group.descriptor(), map, own)
}

/// Returns whether the map proves that a replica has been removed. The map must have allocated this
/// replica id already, be no older than the replica's own descriptor, and not list the replica.
/// Otherwise the map may simply be stale. (The epochs are equal if the replica has applied its own
/// removal as its last entry.)
fn is_removed(held: ReplicaId, known: &Descriptor, map: &Descriptor, own: NodeId) -> bool {
    let listed = map.replica_on(own).is_some_and(|replica| replica.id == held);
    !listed && map.next_replica > held && map.epoch.conf >= known.epoch.conf
}

/// Returns whether a replica is left over from a partition that a merge has absorbed. A split's
/// child that is not in the map yet does not qualify, because its range epoch is newer than the
/// map's for those keys. A sealed replica (frozen for a merge) is kept as long as its left
/// neighbour on this node may still absorb it.
fn is_merged_away(replicas: &Replicas, group: &Group, map: &PartitionMap) -> bool {
    let own = group.descriptor();
    if !is_superseded(&own, map) || map.get(own.id).is_some() {
        return false;
    }
    let Some(Seal { into, .. }) = group.reader().seal() else { return true };
    match replicas.get(into.partition).map(|left| left.descriptor()) {
        // If the left replica has absorbed this one, `Groups` itself removes the absorbed replica.
        Some(left) => left.epoch.bounds > into.epoch.bounds && !left.range.overlaps(&own.range),
        None => !replicas.is_broken(into.partition),
    }
}

/// Replaces the damaged engine once the map proves that all its replicas have been removed. They
/// cannot be deleted one by one, because the engine may no longer accept writes.
async fn reset_engine(replicas: &Replicas, map: &PartitionMap) {
    let Some(groups) = replicas.groups() else { return };
    let is_gone = |group: &Group| match map.get(group.partition()) {
        Some(listed) => has_left(group, listed, replicas.node),
        None => is_superseded(&group.descriptor(), map),
    };
    let reset =
        groups.reset_engine(|group| is_gone(group) && groups.kept_by(group).is_none()).await;
    if let Some(fault) = groups.failures().first("resetting the engine", None, &reset) {
        tracing::error!(%fault, "the damaged data files could not be replaced yet");
    }
}

/// Returns whether another partition has taken over a partition's keys in a merge.
fn is_superseded(own: &Descriptor, map: &PartitionMap) -> bool {
    map.lookup(&own.range.start).is_some_and(|successor| {
        successor.id != own.id && successor.epoch.bounds > own.epoch.bounds
    })
}

/// Deletes a replica, unless it has diverged and no operator has released it.
async fn remove(replicas: &Replicas, group: &Group) {
    let Some(groups) = replicas.groups().filter(|groups| groups.kept_by(group).is_none()) else {
        return;
    };
    let partition = group.partition();
    let replica = group.replica();
    let destroyed = groups.destroy(partition, replica).await;
    if let Some(fault) = groups.failures().first("deleting a replica", Some(partition), &destroyed)
    {
        tracing::error!(
            %partition,
            %replica,
            %fault,
            "the replica was moved or merged away, but could not be deleted here"
        );
    } else if destroyed.is_ok() {
        tracing::info!(
            %partition,
            %replica,
            "the replica was moved or merged away, and is deleted here"
        );
    }
}

/// Stops this node from taking part in the cluster if it was removed, or if its data directory is
/// not the one that the cluster has registered. Such a directory has forgotten the node's votes and
/// acknowledged entries.
fn check_own_entry(this: &ThisNode, map: &PartitionMap) {
    if this.standing.is_excluded() {
        return;
    }
    let Some(known) = map.node(this.node) else { return };
    this.own.adopt_start_if_alone(map);
    let has_left_by_itself =
        known.state == NodeState::Gone && !this.standing.leave_calls.is_empty();
    if let Some(why) = not_as_known(this, known) {
        this.standing.exclude(Cause::Rejected, why);
    } else if let Some(why) = former_member(known).filter(|_| !has_left_by_itself) {
        this.standing.exclude(Cause::NoMember, why);
    }
}

fn not_as_known(this: &ThisNode, known: &NodeInfo) -> Option<String> {
    let node = this.node;
    let own = this.own.identity().store;
    if let Some(store) = known.store.filter(|store| *store != own) {
        return Some(format!(
            "the cluster knows {node} by store {store}, this data directory is store {own}: the \
             disk of {node} was replaced; start with the old directory, or with an empty one, to \
             join as a new node"
        ));
    }
    if this.own.is_older_copy_of(known.incarnation) {
        return Some(format!(
            "the cluster has seen start {} of {node}, this is start {}: the data directory is an \
             older copy of itself, or was started twice; stop this process; start with the current \
             directory, or if that is lost and the other members have a majority, start with an \
             empty directory, to join as a new node; if they have none, keep this directory for \
             `kontiki recover`; {SNAPSHOT_RECIPES}",
            known.incarnation.starts,
            this.own.incarnation().starts
        ));
    }
    None
}

fn former_member(known: &NodeInfo) -> Option<String> {
    let NodeInfo { id: node, addr, .. } = known;
    match known.state {
        NodeState::Lost => Some(format!(
            "{node} was removed from the cluster, and its replicas are rebuilt on other nodes: it \
             no longer takes part; to let it join as a new node, run \
             `kontiki node readmit {addr}`, or give it an empty directory and `join`"
        )),
        NodeState::Gone => Some(format!(
            "{node} was decommissioned and holds nothing any more: stop it; to let it join as a \
             new node, run `kontiki node readmit {addr}`, or give it an empty directory and `join`"
        )),
        NodeState::Active | NodeState::Leaving => None,
    }
}

#[cfg(test)]
mod tests {
    use kontiki_types::KeyRange;

    use super::*;

    const OWN: NodeId = NodeId(3);

    /// Returns a partition that had replicas on nodes 1, 2 and 3, and now has them on `nodes`.
    fn on(nodes: &[u64], conf: u64) -> Descriptor {
        let mut descriptor =
            Descriptor::new(PartitionId(2), KeyRange::new("a", "b"), &[NodeId(1), NodeId(2), OWN]);
        descriptor.replicas.retain(|replica| nodes.contains(&replica.node.0));
        descriptor.epoch.conf = conf;
        descriptor
    }

    #[test]
    fn a_replica_goes_when_a_map_that_is_not_behind_it_does_not_name_it() {
        let held = ReplicaId(3);
        let before = on(&[1, 2, 3], 4);
        let after = on(&[1, 2], 5);
        assert!(is_removed(held, &before, &after, OWN), "it was away when it was removed");
        assert!(
            is_removed(held, &after, &after, OWN),
            "its own removal was the last thing that it has applied"
        );
        assert!(
            !is_removed(held, &on(&[1, 2, 3], 6), &after, OWN),
            "the map is behind: it may have been added again since"
        );
        assert!(!is_removed(held, &before, &before, OWN));
        assert!(
            !is_removed(ReplicaId(4), &on(&[1, 2], 5), &after, OWN),
            "the map has not heard of this replica yet"
        );
        let mut again = on(&[1, 2, 3], 7);
        again.replicas[2].id = ReplicaId(4);
        again.next_replica = ReplicaId(5);
        assert!(
            is_removed(held, &before, &again, OWN),
            "another replica is to be here, and this one is in its place"
        );
    }
}
