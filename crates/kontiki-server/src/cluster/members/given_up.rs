//! Lets a cluster go on after the only replica of a partition is lost.
//!
//! ```text
//!   operator: deletes the partition's namespaces ── removes or replaces the node
//!   placement driver: gives the range a new, empty replica, which the planner then grows and merges as usual
//! ```
//!
//! **Invariant:** only a range whose namespaces are permanently deleted begins again. No reader,
//! watcher or incremental backup can therefore see keys vanish without a delete.

use kontiki_placement::{Refusal, View};
use kontiki_raft::Group;
use kontiki_types::{
    CallError, Descriptor, NamespaceId, NodeId, PartitionId, Replica, ReplicaId, Role,
};

use crate::cluster::system::audit;
use crate::cluster::system::system_write::{descriptor_is, put_descriptor};
use crate::state::Access;
use crate::state::this_node::ThisNode;

/// If a partition has one replica, and only keys of permanently deleted namespaces, returns the
/// node of that replica.
pub(crate) fn sole_holder(access: &Access, descriptor: &Descriptor) -> Option<NodeId> {
    let [sole] = descriptor.replicas[..] else { return None };
    access
        .policy()
        .namespaces()
        .gone()
        .any(|gone| gone.contains_range(&descriptor.range))
        .then_some(sole.node)
}

/// Leaves out the partitions that are given up, so that they keep no node from being removed.
pub(crate) fn leave_out(access: &Access, view: &mut View) {
    view.map
        .partitions
        .retain(|one| view.leaders.contains_key(&one.id) || sole_holder(access, one).is_none());
}

/// Returns the message of a refusal to remove a node. If a partition's only replica is the
/// obstacle, the message also says what would be lost with that replica's node, and how to give it
/// up.
pub(crate) fn explain(access: &Access, view: &View, refusal: &Refusal) -> String {
    let (Refusal::OnlyReplica { partition, .. } | Refusal::NoLeader { partition, .. }) = refusal
    else {
        return refusal.to_string();
    };

    let sole =
        |one: &Descriptor| if let [sole] = one.replicas[..] { Some(sole.node) } else { None };
    let Some(holder) = view.map.get(*partition).and_then(sole) else { return refusal.to_string() };
    let policy = access.policy();
    let held = || view.map.partitions.iter().filter(|one| sole(one) == Some(holder));
    let lost = held()
        .flat_map(|one| policy.namespaces().within(&one.range))
        .map(|one| (one.id, one.name.as_str()));
    let lost: std::collections::BTreeMap<_, _> = lost.collect();

    // Neither these nor the range of future namespaces can be deleted.
    let is_permanent = |one: &Descriptor| one.id == PartitionId::SYSTEM || one.range.end.is_empty();
    if lost.is_empty() || lost.contains_key(&NamespaceId::DEFAULT) || held().any(is_permanent) {
        return format!(
            "{refusal}; if the disk of {holder} is lost, see \"A majority is lost\" in \
             docs/operate/repair.md"
        );
    }

    let commands: Vec<_> =
        lost.values().map(|name| format!("`kontiki namespace delete {name} --now`")).collect();
    let others = view.map.partitions.iter().filter(|one| sole(one) != Some(holder));
    let also_deleted = others
        .filter(|one| policy.namespaces().within(&one.range).any(|one| lost.contains_key(&one.id)));
    let warning = match also_deleted.map(|one| one.id.to_string()).collect::<Vec<_>>().join(", ") {
        none if none.is_empty() => none,
        ids => format!(
            "; that also deletes their intact keys in {ids}, so export those first \
             (`kontiki partitions` shows the ranges)"
        ),
    };
    format!(
        "{refusal}; if the disk of {holder} is lost, give up the namespaces that had keys \
         there{warning}: {}",
        commands.join(", ")
    )
}

/// Gives a new, empty replica on this node to each partition that is given up and whose node was
/// removed. Every member must have responded, so that none can hold a replica which the map does
/// not list yet.
pub(crate) async fn begin_again(
    this: &ThisNode,
    system: &Group,
    view: &View,
) -> Result<(), CallError> {
    let is_member = |node| view.map.node(node).is_some_and(|node| node.state.is_member());
    if view.map.nodes.iter().any(|node| node.state.is_member() && !view.alive.contains(&node.id)) {
        return Ok(());
    }
    for old in &view.map.partitions {
        if view.leaders.contains_key(&old.id)
            || sole_holder(&this.access, old).is_none_or(is_member)
        {
            continue;
        }
        let replicas = vec![Replica { id: old.next_replica, node: this.node, role: Role::Voter }];
        let mut new =
            Descriptor { replicas, next_replica: ReplicaId(old.next_replica.0 + 1), ..old.clone() };
        // The lost replica may have begun one change that the map does not show.
        new.epoch.conf += 2;
        let change = format!(
            "replace the lost partition {} of deleted namespaces with an empty one",
            old.id
        );
        audit::write(
            this,
            system,
            (&this.node.to_string(), &change),
            vec![descriptor_is(old)],
            vec![put_descriptor(&new)],
        )
        .await?;
    }
    Ok(())
}
