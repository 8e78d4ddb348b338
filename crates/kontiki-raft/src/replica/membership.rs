//! The membership of a group, and the steps that change it. Each step first checks whether it is already done, so it can be
//! retried after any interruption. Each step is also a compare-and-swap on the membership and the descriptor that the caller has
//! seen, so two callers cannot undo each other's decisions.
//!
//! ```text
//!   add_learner ──> (caught up) ──> change_voters: joint ──> uniform ──> set_descriptor
//!                                        └─ if interrupted here, the next leader calls finish_joint
//! ```
//!
//! A change skips the joint step if every quorum of the old voters overlaps every quorum of the new ones.
//!
//! The partition's descriptor states the desired membership, and the server chooses the next step.
//!
//! **Invariant:** only a leader changes the membership. It never removes its own vote while another voter could lead, but
//! transfers leadership first.
//!
//! **Invariant:** at every position of the log, the descriptor lists every voter, because a node deletes a replica that is not
//! listed. A membership takes effect when it is appended, and a descriptor only when it is applied, so neither can be checked
//! against the other while one is in flight. Membership changes and descriptor changes therefore run one at a time
//! (`Group::in_turn`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kontiki_types::{CallError, Command, Descriptor, NodeId, PartitionId, Reject, ReplicaId, Reply, Retry, Role};
use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::Precondition;
use tokio::time::{Instant, timeout};

use crate::base::type_config::{LeaderId, LogId, ReplicaNode, StoredMembership, TypeConfig};
use crate::replica::group::{Group, unexpected};

/// A membership change that takes longer than this is reported as unconfirmed. It may have to replicate two entries.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// A replica that has not replied within this time, about twenty heartbeats, counts as unresponsive.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(2);

/// Identifies the membership and the descriptor that a caller has seen. The caller's next change succeeds only if both are still
/// current.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MembershipSeen {
    membership: Option<LogId>,
    conf: u64,
}

/// The group's state at the start of a membership or descriptor change. All earlier changes have been applied, and no other
/// change is in flight.
struct Turn {
    /// The change must be proposed as this leader. In any other term, another leader may have changed the group in between.
    leader: LeaderId,
    membership: Arc<StoredMembership>,
}

/// The members of a group, as one replica knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupMembership {
    /// Identifies this membership.
    pub seen: MembershipSeen,
    /// Whether this membership is known to be committed. A further change is refused until it is.
    pub committed: bool,
    /// The sets of voters: one, or two while the membership is joint (a majority of each is needed).
    pub voters: Vec<BTreeSet<ReplicaId>>,
    /// Every replica that receives the log, with its node. Replicas that do not vote are learners.
    pub nodes: BTreeMap<ReplicaId, NodeId>,
    /// On the leader: the first index that each replica lacks, if the replica has reported it.
    pub next: BTreeMap<ReplicaId, u64>,
    /// On the leader: the replicas that have replied recently.
    pub answers: BTreeSet<ReplicaId>,
    /// The index that the next entry will get.
    pub last_next: u64,
    /// Whether the start of the log has been purged. If so, a new replica starts from a snapshot.
    pub trimmed: bool,
}

impl GroupMembership {
    /// Returns whether the group is in joint consensus: a change has begun but not finished.
    pub fn is_joint(&self) -> bool {
        self.voters.len() > 1
    }

    /// Returns whether a replica is a voter in any of the sets.
    pub fn votes(&self, replica: ReplicaId) -> bool {
        self.voters.iter().any(|set| set.contains(&replica))
    }

    /// Returns the replicas that receive the log but do not vote.
    pub fn learners(&self) -> BTreeSet<ReplicaId> {
        self.nodes.keys().copied().filter(|replica| !self.votes(*replica)).collect()
    }

    /// On the leader: returns how many entries a replica lacks. Returns `None` if the replica has not reported its progress yet
    /// or is unresponsive, or if this is not the leader. A replica that is waiting for its snapshot has reported no progress, so
    /// the result for it is `None` however short the log is.
    pub fn lag(&self, replica: ReplicaId) -> Option<u64> {
        self.next.get(&replica).filter(|_| self.answers.contains(&replica)).map(|next| self.last_next.saturating_sub(*next))
    }
}

impl Group {
    /// Returns the group's membership as this replica knows it.
    pub fn membership(&self) -> GroupMembership {
        let conf = self.descriptor().epoch.conf;
        let watched = self.raft().metrics();
        let metrics = watched.borrow_watched();
        let stored = &metrics.membership_config;
        let heard = self.acknowledged().alive_since(metrics.current_term, Instant::now().checked_sub(UNRESPONSIVE_AFTER));
        let told = metrics.replication.iter().flatten();
        let sets = stored.membership().get_joint_config().iter();
        GroupMembership {
            seen: MembershipSeen { membership: *stored.log_id(), conf },
            committed: stored.log_id() == metrics.committed_membership_config.log_id(),
            voters: sets.map(|set| set.iter().map(|id| ReplicaId(*id)).collect()).collect(),
            nodes: stored.nodes().map(|(id, node)| (ReplicaId(*id), NodeId(node.node))).collect(),
            next: told.filter_map(|(id, matched)| Some((ReplicaId(*id), matched.as_ref()?.index + 1))).collect(),
            answers: heard.into_iter().chain([self.replica()]).collect(),
            last_next: metrics.last_log_index.map_or(0, |last| last + 1),
            trimmed: metrics.purged.is_some(),
        }
    }

    /// Adds a learner: a replica that receives the log but does not vote. The log is trimmed first, so that the new replica
    /// starts from a snapshot. A replica that was created empty must not replay history under a newer descriptor.
    pub async fn add_learner(&self, replica: ReplicaId, node: NodeId, seen: MembershipSeen) -> Result<(), CallError> {
        self.check_leads()?;
        match self.membership().nodes.get(&replica) {
            Some(known) if *known == node => return Ok(()),
            Some(known) => {
                let partition = self.partition();
                let why =
                    format!("replica {replica} of {partition} lives on {known}, not on {node}; a replica id is never used twice");
                return Err(Reject::invalid(why).into());
            }
            None => {}
        }
        self.ensure_log_trimmed().await?;
        let nodes = [(replica.0, ReplicaNode { node: node.0 })].into();
        self.change(ChangeMembers::AddNodes(nodes), true, seen).await
    }

    /// Promotes the learners in `add` to voters and removes the voters in `remove` from the group, in one change. The change
    /// is joint unless every old quorum overlaps every new one. If this replica is to be removed, it transfers leadership
    /// instead and returns `NotLeader`, and the next leader makes the change.
    pub async fn change_voters(
        &self,
        add: &BTreeSet<ReplicaId>,
        remove: &BTreeSet<ReplicaId>,
        seen: MembershipSeen,
    ) -> Result<(), CallError> {
        self.check_leads()?;
        let now = self.membership();
        if !now.is_joint() && add.iter().all(|replica| now.votes(*replica)) && !remove.iter().any(|replica| now.votes(*replica)) {
            return Ok(());
        }
        let staying = self.successors(&now, remove);
        if remove.contains(&self.replica()) && !staying.is_empty() {
            self.hand_over(|node| staying.contains(&node), 0).await?;
            return Err(Retry::NotLeader { partition: self.partition(), leader: self.leader() }.into());
        }
        let ids = |replicas: &BTreeSet<ReplicaId>| replicas.iter().map(|replica| replica.0).collect::<BTreeSet<_>>();
        let changes = vec![ChangeMembers::AddVoterIds(ids(add)), ChangeMembers::RemoveVoters(ids(remove))];
        self.change(ChangeMembers::Batch(changes), false, seen).await
    }

    /// Finishes an interrupted joint change. Does nothing if there is none.
    pub async fn finish_joint(&self, seen: MembershipSeen) -> Result<(), CallError> {
        self.check_leads()?;
        if !self.membership().is_joint() {
            return Ok(());
        }
        self.change(ChangeMembers::AddVoterIds(BTreeSet::new()), false, seen).await
    }

    /// Removes learners from the group.
    pub async fn remove_nodes(&self, replicas: &BTreeSet<ReplicaId>, seen: MembershipSeen) -> Result<(), CallError> {
        self.check_leads()?;
        let now = self.membership();
        let present: BTreeSet<u64> = replicas.iter().filter(|replica| now.nodes.contains_key(replica)).map(|id| id.0).collect();
        if present.is_empty() {
            return Ok(());
        }
        self.change(ChangeMembers::RemoveNodes(present), true, seen).await
    }

    /// Replaces the descriptor with a newer one. Returns `Reject::StaleEpoch` if it is not newer than the current one, and
    /// `Reject::Invalid` if it cancels a change whose voters have already changed.
    pub async fn set_descriptor(&self, descriptor: Descriptor) -> Result<(), CallError> {
        self.check_leads()?;
        if *self.descriptor() == descriptor {
            return Ok(());
        }
        let change = move |group: Group, turn: Turn| async move {
            check_not_too_late(&group.descriptor(), &descriptor, &turn.membership)?;
            match group.propose_as(Some(turn.leader), Command::SetDescriptor { descriptor }).await? {
                Reply::Descriptor(_) => Ok(()),
                other => Err(unexpected(other)),
            }
        };
        self.in_turn(change).await
    }

    /// Returns the nodes of the other remaining voters, one of which will be the next leader.
    fn successors(&self, now: &GroupMembership, leaving: &BTreeSet<ReplicaId>) -> BTreeSet<NodeId> {
        let others = now.nodes.iter().filter(|(replica, _)| **replica != self.replica() && now.votes(**replica));
        others.filter(|(replica, _)| !leaving.contains(replica)).map(|(_, node)| *node).collect()
    }

    async fn change(
        &self,
        changes: ChangeMembers<u64, ReplicaNode>,
        retain: bool,
        seen: MembershipSeen,
    ) -> Result<(), CallError> {
        let partition = self.partition();
        let change = move |group: Group, turn: Turn| async move {
            if group.descriptor().epoch.conf != seen.conf {
                return Err(CallError::unavailable(format!("the replicas of {partition} have changed meanwhile; look again")));
            }
            group.quiescence().ensure_active().await;
            let guards = [
                Precondition::LastMembershipLogId { last_membership_log_id: seen.membership },
                Precondition::CommittedLeaderId { committed_leader_id: turn.leader },
            ];
            match group.logs().around(group.raft().change_membership_if(changes, retain, guards)).await {
                Ok(_) => Ok(()),
                Err(RaftError::APIError(error)) => Err(change_error(partition, error)),
                Err(RaftError::Fatal(fatal)) => Err(group.stopped(&fatal)),
            }
        };
        self.in_turn(change).await
    }

    /// Runs a change of the membership or the descriptor after the previous one has finished. Once started, the change continues
    /// in a separate task even if the caller stops waiting. Otherwise it could be left half done, or never be proposed on a
    /// partition that takes longer than its callers' timeout to apply its pending entries.
    async fn in_turn<F>(&self, change: impl FnOnce(Group, Turn) -> F + Send + 'static) -> Result<(), CallError>
    where
        F: Future<Output = Result<(), CallError>> + Send + 'static,
    {
        let lock = timeout(STEP_TIMEOUT, self.changing().clone().lock_owned()).await;
        let (lock, group) = (lock.map_err(|_| self.late("an earlier change did not finish", STEP_TIMEOUT))?, self.clone());
        let changing = tokio::spawn(async move {
            let _lock = lock;
            let turn = group.apply_log().await?;
            change(group, turn).await
        });
        match timeout(STEP_TIMEOUT, changing).await {
            Ok(outcome) => outcome.map_err(|_| self.stopped(&"the task that changed its members ended"))?,
            Err(_) => Err(not_known(self.partition())),
        }
    }

    /// Waits until the entries that are now in the log have been applied, including changes that a former leader has left behind.
    async fn apply_log(&self) -> Result<Turn, CallError> {
        let state = self.raft().with_raft_state(|state| {
            let leader = state.server_state.is_leader().then(|| state.vote_ref().leader_id);
            (leader, state.log_ids.last().map_or(0, |last| last.index + 1), state.membership_state.effective().clone())
        });
        let (leader, last_next, membership) = state.await.map_err(|fatal| self.stopped(&fatal))?;
        let leader = leader.ok_or(Retry::NotLeader { partition: self.partition(), leader: None })?;
        let (mut applied, mut leadership) = (self.applied(), self.leadership());
        tokio::select! {
            biased;
            is_applied = async { applied.wait_for(|next| *next >= last_next).await.is_ok() } => {
                if is_applied { Ok(Turn { leader, membership }) } else { Err(self.stopped(&"it was shut down")) }
            }
            () = async { drop(leadership.wait_for(|leader| *leader != Some(self.node())).await) } => {
                Err(Retry::NotLeader { partition: self.partition(), leader: self.leader() }.into())
            }
        }
    }
}

/// Refuses to cancel a membership change once the voters have changed. That is the case if a joining replica already votes or, in
/// a pure removal, if a leaving replica has lost its vote. If `next` is not newer than `current`, this check passes, because the
/// state machine rejects `next` anyway.
fn check_not_too_late(current: &Descriptor, next: &Descriptor, membership: &StoredMembership) -> Result<(), Reject> {
    let is_removal = current.replicas.iter().all(|replica| replica.role != Role::Joining);
    for replica in current.replicas.iter().filter(|_| next.epoch > current.epoch) {
        let votes = membership.voter_ids().any(|voter| voter == replica.id.0);
        let why = match next.replicas.iter().find(|kept| kept.id == replica.id).map(|kept| kept.role) {
            None if votes => "votes already",
            Some(Role::Voter) if is_removal && replica.role == Role::Leaving && !votes => "has left already",
            _ => continue,
        };
        return Err(Reject::invalid(format!("{} of {} {why}; the change is nearly done", replica.id, current.id)));
    }
    Ok(())
}

fn not_known(partition: PartitionId) -> CallError {
    let within = STEP_TIMEOUT.as_secs();
    CallError::ambiguous(format!(
        "the change of {partition} was not confirmed within {within} s; check whether it is done, and ask again"
    ))
}

fn change_error(partition: PartitionId, error: ClientWriteError<TypeConfig>) -> CallError {
    let refused = match error {
        ClientWriteError::ForwardToLeader(forward) => {
            let leader = forward.leader_node.map(|node| NodeId(node.node));
            return Retry::NotLeader { partition, leader }.into();
        }
        ClientWriteError::PreconditionFailed(failed) => {
            let why = format!("the members of {partition} have changed meanwhile ({failed}); look again");
            return CallError::unavailable(why);
        }
        ClientWriteError::ChangeMembershipError(refused) => refused,
        other => return CallError::ambiguous(format!("leadership of {partition} was lost meanwhile: {other}")),
    };
    match refused {
        ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_) => {
            CallError::unavailable(format!("{partition} is not ready for a change of its members: {refused}; ask again"))
        }
        other => Reject::invalid(format!("this change of the members of {partition} is not possible: {other}")).into(),
    }
}
