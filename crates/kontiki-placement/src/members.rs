//! Reconciles a partition's Raft membership with its descriptor, by computing the leader's next
//! step from the current state. There is no other state, so if a leader dies midway, the next
//! leader continues the change.
//!
//! ```text
//!   in joint consensus ── finish it              (a former leader began it)
//!   a desired replica is not in the group ── add it as a learner, and wait until it has caught up
//!   the leader is leaving ── transfer leadership to a replica that stays
//!   the voters are not as desired ── one voter change that adds all joining and removes all leaving replicas
//!   learners that are not desired ── remove them
//!   done ── write the settled descriptor
//!   the learner is not in the group ── add it last, so that no change waits for its node
//! ```

use std::collections::{BTreeMap, BTreeSet};

use kontiki_types::{Descriptor, NodeId, ReplicaId, Role};

use crate::change::settled;

/// The Raft membership of a partition, according to its leader's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// The voter sets. There is one set, or the old and the new set during joint consensus.
    pub configs: Vec<BTreeSet<ReplicaId>>,
    /// All members, learners too, with the nodes that hold them.
    pub nodes: BTreeMap<ReplicaId, NodeId>,
}

impl Membership {
    /// The replicas that vote in any of the sets.
    pub fn voters(&self) -> BTreeSet<ReplicaId> {
        self.configs.iter().flatten().copied().collect()
    }
}

/// The replication progress, as the leader sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The leader's own replica.
    pub leader: ReplicaId,
    /// The replicas that respond and have (nearly) the whole log, including the leader.
    pub caught_up: BTreeSet<ReplicaId>,
}

/// One thing for the leader to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberStep {
    /// Finish the joint consensus change that is in progress.
    Finish,
    /// Have the node create this replica with no data, and add it to the Raft group as a learner.
    AddLearner {
        /// The replica.
        replica: ReplicaId,
        /// The node that is to hold it.
        node: NodeId,
    },
    /// Transfer leadership to another replica, because the leader's replica is leaving.
    TransferLeader {
        /// The next leader.
        to: NodeId,
    },
    /// Change the voters in one step. The removed voters leave the group entirely.
    ChangeVoters {
        /// The learners to promote to voters.
        add: BTreeSet<ReplicaId>,
        /// Replicas that stop voting.
        remove: BTreeSet<ReplicaId>,
    },
    /// Removes learners that are no longer wanted.
    RemoveNodes(BTreeSet<ReplicaId>),
    /// Write this descriptor, which completes the change.
    SetDescriptor(Descriptor),
}

/// Returns the next step, or `None` if there is nothing to do or the leader must wait for a replica
/// to catch up.
///
/// No step loses the quorum. The voters are changed only to a set in which a majority responds and
/// has the log.
pub fn next_step(
    descriptor: &Descriptor,
    membership: &Membership,
    progress: &Progress,
) -> Option<MemberStep> {
    let [voters] = membership.configs.as_slice() else {
        return (membership.configs.len() > 1).then_some(MemberStep::Finish);
    };
    let wanted: BTreeMap<ReplicaId, NodeId> = descriptor
        .replicas
        .iter()
        .filter(|replica| matches!(replica.role, Role::Voter | Role::Joining))
        .map(|r| (r.id, r.node))
        .collect();
    if let Some((replica, node)) = wanted.iter().find(|(id, _)| !membership.nodes.contains_key(*id))
    {
        return Some(MemberStep::AddLearner { replica: *replica, node: *node });
    }
    let add: BTreeSet<_> = wanted.keys().filter(|id| !voters.contains(*id)).copied().collect();
    let remove: BTreeSet<_> =
        voters.iter().filter(|id| !wanted.contains_key(*id)).copied().collect();
    if !add.is_empty() || !remove.is_empty() {
        return change_voters(voters, &wanted, add, remove, progress);
    }
    let learner = descriptor.learner();
    let is_wanted =
        |id: &ReplicaId| wanted.contains_key(id) || learner.is_some_and(|l| l.id == *id);
    let unwanted: BTreeSet<_> =
        membership.nodes.keys().copied().filter(|id| !is_wanted(id)).collect();
    if !unwanted.is_empty() {
        return Some(MemberStep::RemoveNodes(unwanted));
    }
    if descriptor.is_changing() {
        return Some(MemberStep::SetDescriptor(settled(descriptor)));
    }
    let missing = learner.filter(|learner| !membership.nodes.contains_key(&learner.id))?;
    Some(MemberStep::AddLearner { replica: missing.id, node: missing.node })
}

fn change_voters(
    voters: &BTreeSet<ReplicaId>,
    wanted: &BTreeMap<ReplicaId, NodeId>,
    add: BTreeSet<ReplicaId>,
    mut remove: BTreeSet<ReplicaId>,
    progress: &Progress,
) -> Option<MemberStep> {
    if !add.is_subset(&progress.caught_up) {
        return None;
    }

    if remove.contains(&progress.leader) {
        let stays = |(id, _): &(&ReplicaId, &NodeId)| {
            voters.contains(*id) && progress.caught_up.contains(*id)
        };
        if let Some((_, to)) = wanted.iter().find(stays) {
            return Some(MemberStep::TransferLeader { to: *to });
        }
        if add.is_empty() {
            // A replica that stays must catch up before it can take over.
            return None;
        }
        // None of the remaining replicas can take over yet, so the joining replicas become voters
        // first, and one of them takes over.
        remove.remove(&progress.leader);
    }

    let next: BTreeSet<_> =
        voters.union(&add).filter(|id| !remove.contains(*id)).copied().collect();
    let complete = next.intersection(&progress.caught_up).count();
    (complete > next.len() / 2).then_some(MemberStep::ChangeVoters { add, remove })
}
