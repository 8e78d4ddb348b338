//! The membership of a group, and the steps that change it. Each step first checks whether it is
//! already done, so it can be retried after any interruption. Each step is also a compare-and-swap
//! on the membership and the descriptor that the caller has seen, so two callers cannot undo each
//! other's decisions.
//!
//! ```text
//!   add_learner ──> (caught up) ──> change_voters: joint ──> uniform ──> set_descriptor
//!                                        └─ if interrupted here, the next leader calls finish_joint
//! ```
//!
//! A change skips the joint step if every quorum of the old voters overlaps every quorum of the new
//! ones.
//!
//! The partition's descriptor states the desired membership, and the server chooses the next step.
//!
//! **Invariant:** only a leader changes the membership. It never removes its own vote while another
//! voter could lead, but transfers leadership first.
//!
//! **Invariant:** at every position of the log, the descriptor lists every voter, because a node
//! deletes a replica that is not listed. A membership takes effect when it is appended, and a
//! descriptor only when it is applied, so neither can be checked against the other while one is in
//! flight. Membership changes and descriptor changes therefore run one at a time
//! (`MembershipChanges::in_turn`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kontiki_types::{
    CallError, Command, Descriptor, NodeId, PartitionId, Reject, ReplicaId, Reply, Retry, Role,
};
use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::Precondition;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::base::type_config::{LeaderId, LogId, ReplicaNode, StoredMembership, TypeConfig};
use crate::replica::shared::{Shared, unexpected};

/// A membership change that takes longer than this is reported as unconfirmed. It may have to
/// replicate two entries.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// A replica that has not replied within this time, about twenty heartbeats, counts as
/// unresponsive.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(2);

/// Identifies the membership and the descriptor that a caller has seen. The caller's next change
/// succeeds only if both are still current.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MembershipSeen {
    membership: Option<LogId>,
    conf: u64,
}

/// The group's state at the start of a membership or descriptor change. All earlier changes have
/// been applied, and no other change is in flight.
struct Baseline {
    /// The change must be proposed as this leader. In any other term, another leader may have
    /// changed the group in between.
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
    /// The sets of voters: one, or two while the membership is joint (a majority of each is
    /// needed).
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
    /// Returns the membership as one replica knows it.
    pub(super) fn of(shared: &Shared) -> Self {
        let conf = shared.reader.descriptor().epoch.conf;
        let watched = shared.raft.metrics();
        let metrics = watched.borrow_watched();
        let stored = &metrics.membership_config;
        let heard = shared
            .acknowledged
            .alive_since(metrics.current_term, Instant::now().checked_sub(UNRESPONSIVE_AFTER));
        let told = metrics.replication.iter().flatten();
        let sets = stored.membership().get_joint_config().iter();
        Self {
            seen: MembershipSeen { membership: *stored.log_id(), conf },
            committed: stored.log_id() == metrics.committed_membership_config.log_id(),
            voters: sets.map(|set| set.iter().map(|id| ReplicaId(*id)).collect()).collect(),
            nodes: stored.nodes().map(|(id, node)| (ReplicaId(*id), NodeId(node.node))).collect(),
            next: told
                .filter_map(|(id, matched)| Some((ReplicaId(*id), matched.as_ref()?.index + 1)))
                .collect(),
            answers: heard.into_iter().chain([shared.replica]).collect(),
            last_next: metrics.last_log_index.map_or(0, |last| last + 1),
            trimmed: metrics.purged.is_some(),
        }
    }

    /// Returns the nodes of the remaining voters other than `own`, one of which will be the next
    /// leader.
    pub(super) fn successors(
        &self,
        own: ReplicaId,
        leaving: &BTreeSet<ReplicaId>,
    ) -> BTreeSet<NodeId> {
        let others =
            self.nodes.iter().filter(|(replica, _)| **replica != own && self.votes(**replica));
        others.filter(|(replica, _)| !leaving.contains(replica)).map(|(_, node)| *node).collect()
    }

    /// Returns whether the group is in joint consensus: a change has begun but not finished.
    pub(crate) fn is_joint(&self) -> bool {
        self.voters.len() > 1
    }

    /// Returns whether a replica is a voter in any of the sets.
    pub fn votes(&self, replica: ReplicaId) -> bool {
        self.voters.iter().any(|set| set.contains(&replica))
    }

    /// Returns the replicas that receive the log but do not vote.
    pub(crate) fn learners(&self) -> BTreeSet<ReplicaId> {
        self.nodes.keys().copied().filter(|replica| !self.votes(*replica)).collect()
    }

    /// On the leader: returns how many entries a replica lacks. Returns `None` if the replica has
    /// not reported its progress yet or is unresponsive, or if this is not the leader. A replica
    /// that is waiting for its snapshot has reported no progress, so the result for it is `None`
    /// however short the log is.
    pub fn lag(&self, replica: ReplicaId) -> Option<u64> {
        self.next
            .get(&replica)
            .filter(|_| self.answers.contains(&replica))
            .map(|next| self.last_next.saturating_sub(*next))
    }
}

/// Runs a leader's changes of the membership and the descriptor.
pub(super) struct MembershipChanges {
    shared: Arc<Shared>,
    /// Allows only one change at a time.
    changing: Arc<Mutex<()>>,
}

impl MembershipChanges {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, changing: Arc::default() }
    }

    /// Replaces the descriptor with a newer one.
    pub(super) async fn set_descriptor(&self, descriptor: Descriptor) -> Result<(), CallError> {
        self.shared.check_leads()?;
        if *self.shared.reader.descriptor() == descriptor {
            return Ok(());
        }
        let change = move |shared: Arc<Shared>, baseline: Baseline| async move {
            check_not_too_late(&shared.reader.descriptor(), &descriptor, &baseline.membership)?;
            match shared
                .propose_as(Some(baseline.leader), Command::SetDescriptor { descriptor })
                .await?
            {
                Reply::Descriptor(_) => Ok(()),
                other => Err(unexpected(other)),
            }
        };
        self.in_turn(change).await
    }

    /// Changes the membership, unless it or the descriptor differs from what the caller has `seen`.
    pub(super) async fn change(
        &self,
        changes: ChangeMembers<u64, ReplicaNode>,
        retain: bool,
        seen: MembershipSeen,
    ) -> Result<(), CallError> {
        let partition = self.shared.partition;
        let change = move |shared: Arc<Shared>, baseline: Baseline| async move {
            if shared.reader.descriptor().epoch.conf != seen.conf {
                return Err(CallError::unavailable(format!(
                    "the replicas of {partition} have changed meanwhile; look again"
                )));
            }
            shared.quiescence.ensure_active().await;
            let guards = [
                Precondition::LastMembershipLogId { last_membership_log_id: seen.membership },
                Precondition::CommittedLeaderId { committed_leader_id: baseline.leader },
            ];
            match shared.raft.change_membership_if(changes, retain, guards).await {
                Ok(_) => Ok(()),
                Err(RaftError::APIError(error)) => Err(change_error(partition, error)),
                Err(RaftError::Fatal(fatal)) => Err(shared.stopped(&fatal)),
            }
        };
        self.in_turn(change).await
    }

    /// Runs a change of the membership or the descriptor after the previous one has finished. Once
    /// started, the change continues in a separate task even if the caller stops waiting. Otherwise
    /// it could be left half done, or never be proposed on a partition that takes longer than its
    /// callers' timeout to apply its pending entries.
    async fn in_turn<F>(
        &self,
        change: impl FnOnce(Arc<Shared>, Baseline) -> F + Send + 'static,
    ) -> Result<(), CallError>
    where
        F: Future<Output = Result<(), CallError>> + Send + 'static,
    {
        let lock = timeout(STEP_TIMEOUT, self.changing.clone().lock_owned()).await;
        let lock =
            lock.map_err(|_| self.shared.late("an earlier change did not finish", STEP_TIMEOUT))?;
        let shared = self.shared.clone();
        let changing = tokio::spawn(async move {
            let _lock = lock;
            let baseline = apply_log(&shared).await?;
            change(shared, baseline).await
        });
        match timeout(STEP_TIMEOUT, changing).await {
            Ok(outcome) => outcome
                .map_err(|_| self.shared.stopped(&"the task that changed its members ended"))?,
            Err(_) => Err(not_known(self.shared.partition)),
        }
    }
}

/// Waits until the entries that are now in the log have been applied, including changes that a
/// former leader has left behind.
async fn apply_log(shared: &Shared) -> Result<Baseline, CallError> {
    let state = shared.raft.with_raft_state(|state| {
        let leader = state.server_state.is_leader().then(|| state.vote_ref().leader_id);
        (
            leader,
            state.log_ids.last().map_or(0, |last| last.index + 1),
            state.membership_state.effective().clone(),
        )
    });
    let (leader, last_next, membership) = state.await.map_err(|fatal| shared.stopped(&fatal))?;
    let leader = leader.ok_or(Retry::NotLeader { partition: shared.partition, leader: None })?;
    let mut applied = shared.applied.clone();
    let mut leadership = shared.leadership.watch();
    tokio::select! {
        biased;
        is_applied = async { applied.wait_for(|next| *next >= last_next).await.is_ok() } => {
            if is_applied {
                Ok(Baseline { leader, membership })
            } else {
                Err(shared.stopped(&"it was shut down"))
            }
        }
        () = async { drop(leadership.wait_for(|leader| *leader != Some(shared.node)).await) } => {
            Err(Retry::NotLeader { partition: shared.partition, leader: shared.leader() }.into())
        }
    }
}

/// Refuses to cancel a membership change once the voters have changed. That is the case if a
/// joining replica already votes or, in a pure removal, if a leaving replica has lost its vote. If
/// `next` is not newer than `current`, this check passes, because the state machine rejects `next`
/// anyway.
fn check_not_too_late(
    current: &Descriptor,
    next: &Descriptor,
    membership: &StoredMembership,
) -> Result<(), Reject> {
    let is_removal = current.replicas.iter().all(|replica| replica.role != Role::Joining);
    for replica in current.replicas.iter().filter(|_| next.epoch > current.epoch) {
        let votes = membership.voter_ids().any(|voter| voter == replica.id.0);
        let why =
            match next.replicas.iter().find(|kept| kept.id == replica.id).map(|kept| kept.role) {
                None if votes => "votes already",
                Some(Role::Voter) if is_removal && replica.role == Role::Leaving && !votes => {
                    "has left already"
                }
                _ => continue,
            };
        return Err(Reject::invalid(format!(
            "{} of {} {why}; the change is nearly done",
            replica.id, current.id
        )));
    }
    Ok(())
}

fn not_known(partition: PartitionId) -> CallError {
    let within = STEP_TIMEOUT.as_secs();
    CallError::ambiguous(format!(
        "the change of {partition} was not confirmed within {within} s; check whether it is done, \
         and ask again"
    ))
}

fn change_error(partition: PartitionId, error: ClientWriteError<TypeConfig>) -> CallError {
    let refused = match error {
        ClientWriteError::ForwardToLeader(forward) => {
            let leader = forward.leader_node.map(|node| NodeId(node.node));
            return Retry::NotLeader { partition, leader }.into();
        }
        ClientWriteError::PreconditionFailed(failed) => {
            let why =
                format!("the members of {partition} have changed meanwhile ({failed}); look again");
            return CallError::unavailable(why);
        }
        ClientWriteError::ChangeMembershipError(refused) => refused,
        other => {
            return CallError::ambiguous(format!(
                "leadership of {partition} was lost meanwhile: {other}"
            ));
        }
    };
    match refused {
        ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_) => {
            CallError::unavailable(format!(
                "{partition} is not ready for a change of its members: {refused}; ask again"
            ))
        }
        other => Reject::invalid(format!(
            "this change of the members of {partition} is not possible: {other}"
        ))
        .into(),
    }
}
