//! Changes the Raft membership of each partition that this node leads to match the partition's
//! descriptor. No state is kept: [`next_step`] derives the next step from the current membership,
//! so a new leader can finish a change that a failed leader began.
//!
//! ```text
//!   descriptor, membership, progress ── next_step ──> open the replica, add a learner, change the voters, write the descriptor
//! ```
//!
//! Each partition's step runs in its own task, so a step that waits for a slow node does not delay
//! the others.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use kontiki_placement::{MemberStep, Membership, Progress, next_step};
use kontiki_raft::{Dormancy, Group, GroupMembership};
use kontiki_types::{CallError, NodeId, PartitionId, Role};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::state::{MapCopy, Network, OwnIdentity, Replicas};
use crate::transport::Peers;

/// The polling interval for events that do not change a descriptor, such as a replica catching up
/// or a leader being elected.
const POLL_EVERY: Duration = Duration::from_millis(250);
/// How many entries a replica may lag and still count as caught up. Under load, some entries are
/// always in flight.
const LAG_ENTRIES_MAX: u64 = 256;
/// The timeout for opening a replica on another node. A failed attempt is retried later.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// What the steps of a membership change need.
#[derive(Clone)]
pub(crate) struct Changer {
    pub own: Arc<OwnIdentity>,
    pub map: Arc<MapCopy>,
    pub network: Arc<Network>,
    pub transport: Arc<Peers>,
    pub dormancy: Dormancy,
}

/// Runs until the node stops. `changes` is notified when the descriptor of one of this node's
/// replicas has changed.
pub(crate) async fn run(
    changer: Changer,
    replicas: Arc<Replicas>,
    stopping: CancellationToken,
    mut changes: watch::Receiver<u64>,
) {
    let busy: Arc<Mutex<HashSet<PartitionId>>> = Arc::default();
    let tasks = TaskTracker::new();
    loop {
        changes.mark_unchanged();
        for group in replicas.all().into_iter().filter(may_change) {
            if !busy.lock().contains(&group.partition()) && step(&group).is_some() {
                busy.lock().insert(group.partition());
                let changer = changer.clone();
                let stopping = stopping.clone();
                let busy = busy.clone();
                tasks.spawn(async move {
                    tokio::select! {
                        () = advance(&changer, &group) => {}
                        () = stopping.cancelled() => {}
                    }
                    busy.lock().remove(&group.partition());
                });
            }
        }

        tokio::select! {
            changed = changes.changed() => if changed.is_err() { break },
            () = changer.dormancy.pause(POLL_EVERY) => {}
            () = stopping.cancelled() => break,
        }
    }

    tasks.close();
    tasks.wait().await;
}

/// Returns whether a group may need a membership change. A group quiesces only when its membership
/// is settled, so a quiescent group needs one only if its descriptor has other roles than voters.
fn may_change(group: &Group) -> bool {
    let has_other_roles = || group.descriptor().replicas.iter().any(|one| one.role != Role::Voter);
    group.is_leader() && (!group.is_resting() || has_other_roles())
}

/// Returns the next membership change for a partition that this node leads, and the membership on
/// which it is conditional.
fn step(group: &Group) -> Option<(MemberStep, GroupMembership)> {
    let now = group.membership();
    if !now.committed {
        return None;
    }
    let close = |replica| now.lag(replica).is_some_and(|lag| lag <= LAG_ENTRIES_MAX);
    let mut caught_up: BTreeSet<_> =
        now.nodes.keys().copied().filter(|replica| close(*replica)).collect();
    caught_up.insert(group.replica());
    let membership = Membership { configs: now.voters.clone(), nodes: now.nodes.clone() };
    let step = next_step(
        &group.descriptor(),
        &membership,
        &Progress { leader: group.replica(), caught_up },
    )?;
    Some((step, now))
}

/// Executes membership changes until none is left or one fails.
async fn advance(changer: &Changer, group: &Group) {
    while let Some((step, now)) = step(group).filter(|_| group.is_leader()) {
        match carry_out(changer, group, &step, &now).await {
            Ok(()) => {
                tracing::debug!(
                    partition = %group.partition(),
                    ?step,
                    "a step of a membership change is done"
                )
            }
            Err(error) => {
                tracing::debug!(
                    partition = %group.partition(),
                    ?step,
                    %error,
                    "a step of a membership change is not done yet"
                );
                return;
            }
        }
    }
}

async fn carry_out(
    changer: &Changer,
    group: &Group,
    step: &MemberStep,
    now: &GroupMembership,
) -> Result<(), CallError> {
    match step {
        MemberStep::Finish => group.finish_joint(now.seen).await,
        MemberStep::AddLearner { replica, node } => {
            open_replica(changer, group, *node).await?;
            tracing::info!(
                partition = %group.partition(),
                %replica,
                %node,
                "a replica is added and catches up"
            );
            group.add_learner(*replica, *node, now.seen).await
        }
        MemberStep::TransferLeader { to } => group.transfer_leader(*to).await,
        MemberStep::ChangeVoters { add, remove } => {
            let leaving = remove
                .intersection(&now.answers)
                .filter_map(|id| now.nodes.get(id).copied())
                .collect();
            check_have_applied_splits(&changer.network, group, leaving).await?;
            group.change_voters(add, remove, now.seen).await
        }
        MemberStep::RemoveNodes(gone) => group.remove_nodes(gone, now.seen).await,
        MemberStep::SetDescriptor(descriptor) => {
            group.set_descriptor(descriptor.clone()).await?;
            let replicas: Vec<_> =
                descriptor.replicas.iter().map(|replica| replica.node.to_string()).collect();
            tracing::info!(
                partition = %group.partition(),
                replicas = replicas.join(" "),
                "the change of replicas is done"
            );
            Ok(())
        }
    }
}

/// Checks that the voters about to leave have applied the partition's last split. Otherwise the
/// child partition's data would be deleted with their replicas.
async fn check_have_applied_splits(
    network: &Network,
    group: &Group,
    leaving: Vec<NodeId>,
) -> Result<(), CallError> {
    let own = group.descriptor();
    if own.epoch.bounds == 1 {
        return Ok(());
    }
    for node in leaving {
        let reports = network.client(OPEN_TIMEOUT)?.rpc().reports_of(node, None).await?;
        let mut held =
            reports.iter().filter(|report| report.descriptor.id == own.id && report.has_state);
        if held.any(|report| report.descriptor.epoch.bounds < own.epoch.bounds) {
            return Err(CallError::unavailable(format!(
                "{node} has not applied the last split of {} yet",
                own.id
            )));
        }
    }
    Ok(())
}

/// Asks a node to open an empty replica. The request includes the descriptor, because the node's
/// map may be older.
async fn open_replica(changer: &Changer, group: &Group, node: NodeId) -> Result<(), CallError> {
    let known = changer.map.current();
    let store = known.node(node).and_then(|info| info.store);
    let opened = changer
        .transport
        .open_replica(changer.own.identity(), node, store, &group.descriptor(), OPEN_TIMEOUT)
        .await;
    opened.map_err(|error| {
        CallError::unavailable(format!(
            "{node} could not open its replica of {}: {error}",
            group.partition()
        ))
    })
}
