//! Opens this node's replicas, and prompts their groups to elect a leader quickly.

use std::time::Duration;

use futures::FutureExt as _;
use kontiki_raft::Group;
use kontiki_storage::machine::Machine;
use kontiki_types::{Descriptor, Fault, NodeId, PartitionId, ReplicaId};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::cluster::members::given_up;
use crate::state::Access;
use crate::state::this_node::ThisNode;

/// The interval at which a new group without a leader starts another election.
const NUDGE_EVERY: Duration = Duration::from_millis(150);
/// How long a new group keeps starting such elections. The other members open their replicas within
/// a few heartbeats.
const NUDGE_FOR: Duration = Duration::from_secs(3);
/// How long the other voters of a new group wait for the first one.
const FIRST_VOTER_TIMEOUT: Duration = Duration::from_secs(2);
/// The fewest voters that have a majority without the first one.
const VOTERS_MIN: usize = 3;

/// Opens this node's replica of a partition, creating it if it is new. In an existing cluster, this
/// fails until the cluster has registered this store. Otherwise an empty disk could vote in place
/// of a lost one.
pub(crate) async fn open(this: &ThisNode, descriptor: Descriptor) -> Result<(), Fault> {
    let partition = descriptor.id;
    let refused = |why: &str| {
        Err(Fault::io(format!("opening the replica of {partition}"), std::io::Error::other(why)))
    };
    let Some(groups) = this.replicas.groups().filter(|_| !this.stopping.is_cancelled()) else {
        return refused("this node is stopping");
    };

    let map = this.map.current();
    let is_registered =
        map.node(this.node).is_some_and(|known| known.store == Some(this.own.identity().store));
    if !map.partitions.is_empty() && !is_registered {
        return refused("the cluster has not registered this disk yet");
    }

    if this.replicas.is_overlapped(&descriptor) {
        return refused(
            "another replica here holds its keys, and has not applied a split or a merge yet",
        );
    }

    let wanted = descriptor.replica_on(this.node).map(|replica| replica.id);
    match groups.create(descriptor).await {
        Ok(group) => {
            this.replicas.note_broken(partition, None);
            wake(this.node, &this.access, &this.stopping, &group);
            Ok(())
        }
        // Only this replica stays down, and its fault is reported. The others continue.
        Err(fault) => {
            let why = match wanted {
                Some(wanted)
                    if matches!(fault, Fault::Invariant(_))
                        && was_deleted(this, partition, wanted).await =>
                {
                    format!(
                        "{wanted} was deleted here, and an outdated partition map still lists it"
                    )
                }
                _ => fault.to_string(),
            };
            this.replicas.note_broken(partition, Some(why));
            Err(fault)
        }
    }
}

/// Returns whether this node has deleted a replica, or a successor of it. A member that lags, or
/// runs on an older snapshot, may still list that replica. Being asked to open it is therefore no
/// defect.
async fn was_deleted(this: &ThisNode, partition: PartitionId, replica: ReplicaId) -> bool {
    let Some(engine) = this.replicas.engine() else { return false };
    let newest =
        this.disk.blocking(move || Machine::tombstone(engine.as_ref(), partition)).await.flatten();
    newest.is_ok_and(|newest| Some(replica) <= newest)
}

/// Prompts a newly opened group to elect a leader. The group's first voter writes the first entry
/// of a new group, and campaigns immediately if it is the only voter. The other voters write that
/// entry only if it does not arrive, because the first voter may be lost.
pub(crate) fn wake(node: NodeId, access: &Access, stopping: &CancellationToken, group: &Group) {
    let descriptor = group.descriptor();
    let is_first = descriptor.voters().next().is_some_and(|first| first.node == node);
    let may_stand_in = group.status().last_next == 0 && descriptor.voters().count() >= VOTERS_MIN;
    if !is_first && !may_stand_in {
        return;
    }
    let is_given_up =
        !group.reader().has_state() && given_up::sole_holder(access, &descriptor).is_some();
    let stopping = stopping.clone();
    let group = group.clone();
    tokio::spawn(async move {
        tokio::select! {
            () = start_group(&group, &descriptor, is_given_up), if is_first => {}
            () = stand_in(&group), if !is_first => {}
            () = stopping.cancelled() => {}
        }
    });
}

async fn stand_in(group: &Group) {
    sleep(FIRST_VOTER_TIMEOUT).await;
    if let Err(error) = group.initialize_for_first_voter().await {
        tracing::debug!(partition = %group.partition(), %error, "the group was not initialised");
    }
}

async fn start_group(group: &Group, descriptor: &Descriptor, is_given_up: bool) {
    let is_new = group.status().last_next == 0;
    let initialized =
        if is_given_up { group.initialize_empty().await } else { group.initialize().await };
    if let Err(error) = initialized {
        tracing::warn!(partition = %descriptor.id, %error, "the group could not be initialised");
    }
    let votes_alone = descriptor.voters().count() == 1;
    if !is_new && !votes_alone {
        return;
    }
    let mut leadership = group.leadership();
    let until = Instant::now() + NUDGE_FOR;
    if votes_alone && !is_new {
        nudge(group).await;
    }
    while Instant::now() < until {
        tokio::select! {
            // The wait also ends if the group stops.
            () = leadership.wait_for(Option::is_some).map(drop) => return,
            () = sleep(NUDGE_EVERY) => nudge(group).await,
        }
    }
}

async fn nudge(group: &Group) {
    if let Err(error) = group.elect().await {
        tracing::debug!(partition = %group.partition(), %error, "no election was started");
    }
}
