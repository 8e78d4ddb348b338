//! The steps that change a group's members or its leader. `membership.rs` and `hand_over.rs`
//! describe the protocols.

use std::collections::BTreeSet;

use kontiki_types::{CallError, Descriptor, NodeId, Reject, ReplicaId, Retry};
use openraft::ChangeMembers;

use super::Group;
use crate::base::type_config::ReplicaNode;
use crate::replica::membership::{GroupMembership, MembershipSeen};
use crate::replica::step_down;

impl Group {
    /// Returns the group's membership as this replica knows it.
    pub fn membership(&self) -> GroupMembership {
        GroupMembership::of(self.shared())
    }

    /// Adds a learner: a replica that receives the log but does not vote. The log is trimmed first,
    /// so that the new replica starts from a snapshot. A replica that was created empty must not
    /// replay history under a newer descriptor.
    pub async fn add_learner(
        &self,
        replica: ReplicaId,
        node: NodeId,
        seen: MembershipSeen,
    ) -> Result<(), CallError> {
        self.shared().check_leads()?;
        match self.membership().nodes.get(&replica) {
            Some(known) if *known == node => return Ok(()),
            Some(known) => {
                let partition = self.partition();
                let why = format!(
                    "replica {replica} of {partition} lives on {known}, not on {node}; a replica \
                     id is never used twice"
                );
                return Err(Reject::invalid(why).into());
            }
            None => {}
        }
        self.inner.trimmer.ensure_trimmed().await?;
        let nodes = [(replica.0, ReplicaNode { node: node.0 })].into();
        self.inner.changes.change(ChangeMembers::AddNodes(nodes), true, seen).await
    }

    /// Promotes the learners in `add` to voters and removes the voters in `remove` from the group,
    /// in one change. The change is joint unless every old quorum overlaps every new one. If this
    /// replica is to be removed, it transfers leadership instead and returns `NotLeader`, and the
    /// next leader makes the change.
    pub async fn change_voters(
        &self,
        add: &BTreeSet<ReplicaId>,
        remove: &BTreeSet<ReplicaId>,
        seen: MembershipSeen,
    ) -> Result<(), CallError> {
        self.shared().check_leads()?;
        let now = self.membership();
        if !now.is_joint()
            && add.iter().all(|replica| now.votes(*replica))
            && !remove.iter().any(|replica| now.votes(*replica))
        {
            return Ok(());
        }
        let staying = now.successors(self.replica(), remove);
        if remove.contains(&self.replica()) && !staying.is_empty() {
            self.hand_over(|node| staying.contains(&node), 0).await?;
            return Err(
                Retry::NotLeader { partition: self.partition(), leader: self.leader() }.into()
            );
        }
        let ids = |replicas: &BTreeSet<ReplicaId>| {
            replicas.iter().map(|replica| replica.0).collect::<BTreeSet<_>>()
        };
        let changes =
            vec![ChangeMembers::AddVoterIds(ids(add)), ChangeMembers::RemoveVoters(ids(remove))];
        self.inner.changes.change(ChangeMembers::Batch(changes), false, seen).await
    }

    /// Finishes an interrupted joint change. Does nothing if there is none.
    pub async fn finish_joint(&self, seen: MembershipSeen) -> Result<(), CallError> {
        self.shared().check_leads()?;
        if !self.membership().is_joint() {
            return Ok(());
        }
        self.inner.changes.change(ChangeMembers::AddVoterIds(BTreeSet::new()), false, seen).await
    }

    /// Removes learners from the group.
    pub async fn remove_nodes(
        &self,
        replicas: &BTreeSet<ReplicaId>,
        seen: MembershipSeen,
    ) -> Result<(), CallError> {
        self.shared().check_leads()?;
        let now = self.membership();
        let present: BTreeSet<u64> = replicas
            .iter()
            .filter(|replica| now.nodes.contains_key(replica))
            .map(|id| id.0)
            .collect();
        if present.is_empty() {
            return Ok(());
        }
        self.inner.changes.change(ChangeMembers::RemoveNodes(present), true, seen).await
    }

    /// Replaces the descriptor with a newer one. Returns `Reject::StaleEpoch` if it is not newer
    /// than the current one, and `Reject::Invalid` if it cancels a change whose voters have already
    /// changed.
    pub async fn set_descriptor(&self, descriptor: Descriptor) -> Result<(), CallError> {
        self.inner.changes.set_descriptor(descriptor).await
    }

    /// Transfers leadership to another node and waits until that node leads.
    pub async fn transfer_leader(&self, to: NodeId) -> Result<(), CallError> {
        self.shared().check_leads()?;
        if to == self.node() {
            return Ok(());
        }
        // Use the Raft membership, not the descriptor. The descriptor lists a replica as "joining"
        // until the whole change is done, and such a replica may have to lead in order to finish
        // the change.
        let members = self.membership();
        if !members.nodes.iter().any(|(replica, node)| *node == to && members.votes(*replica)) {
            let partition = self.partition();
            let why = format!(
                "{to} holds no voting replica of {partition}; see the partition's replicas"
            );
            return Err(Reject::invalid(why).into());
        }
        self.hand_over(|node| node == to, 0).await
    }

    /// Transfers leadership to a voter for which `fit` returns true, and waits until it leads. If
    /// several voters are eligible, different values of `turn` choose different ones. After an
    /// error, either this replica is still the leader or the leader is unknown.
    pub async fn hand_over(
        &self,
        fit: impl Fn(NodeId) -> bool,
        turn: usize,
    ) -> Result<(), CallError> {
        self.inner.hand_over.run(fit, turn, self.record_lease_clock()).await
    }

    /// Like [`Group::hand_over`], for a leader whose entries may never reach its followers. If the
    /// transfer fails, the leader steps down without it, provided that the other voters can elect a
    /// successor. The error is that of the transfer.
    pub async fn resign(&self, fit: impl Fn(NodeId) -> bool, turn: usize) -> Result<(), CallError> {
        let transferred = self.hand_over(&fit, turn).await;
        if transferred.is_err() {
            step_down::resign(self.shared(), fit);
        }
        transferred
    }
}
