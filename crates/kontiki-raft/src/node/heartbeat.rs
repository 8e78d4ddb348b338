//! The heartbeat of quiescent groups: its request and reply messages, and how a follower's node replies.
//! `upkeep/heartbeat.rs` sends the heartbeats and describes the protocol.

use kontiki_types::{NodeId, PartitionId, ReplicaId, encoding};
use openraft::async_runtime::watch::WatchReceiver;
use serde::{Deserialize, Serialize};
use tokio::time::{Duration, Instant};

use crate::base::codec::{WireLogId, WireVote};
use crate::base::transport::{Envelope, Refusal, TransportError};
use crate::base::type_config::{LogId, Vote};
use crate::node::groups::Groups;
use crate::replica::group::Group;

/// The message kinds of the request and the reply. Other kinds are defined in `codec` and `freshness`.
pub(crate) const HEARTBEAT: u32 = 22;
pub(crate) const HEARTBEAT_REPLY: u32 = 23;

/// A heartbeat from one node to another. It covers all idle groups that have their leader on the sender and a follower on the
/// receiver.
#[derive(Serialize, Deserialize)]
pub(crate) struct Heartbeat {
    /// The sequence number of the destination's last reply that the sender had received when it built this heartbeat, or 0 if
    /// there was none.
    pub(crate) after: u64,
    pub(crate) idle: Vec<IdleGroup>,
}

/// A group with no operations in progress.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct IdleGroup {
    pub(crate) partition: PartitionId,
    pub(crate) leader: ReplicaId,
    pub(crate) follower: ReplicaId,
    pub(crate) vote: WireVote,
    pub(crate) last: WireLogId,
    /// How long ago a majority confirmed the leader, in us.
    pub(crate) confirmed_us: u64,
}

/// The reply to a heartbeat.
#[derive(Serialize, Deserialize)]
pub(crate) struct HeartbeatReply {
    pub(crate) number: u64,
    /// The positions in `Heartbeat::idle` of the groups whose replicas on this node are not quiescent.
    pub(crate) awake: Vec<u32>,
}

impl Groups {
    /// Replies to a heartbeat, and quiesces the replicas that are up to date with their leaders.
    pub(crate) fn answer_heartbeat(&self, message: &Envelope) -> Result<Envelope, TransportError> {
        self.identity().check(message)?;
        let heartbeat: Heartbeat = encoding::decode(&message.payload).map_err(|error| malformed(&error))?;
        let answered_at = self.heartbeats().answered_at(message.from_node, heartbeat.after);
        let quiesces = |idle: &IdleGroup| {
            self.get(idle.partition).is_some_and(|group| try_quiesce(&group, message.from_node, idle, answered_at))
        };
        let awake = heartbeat.idle.iter().zip(0..).filter(|(idle, _)| !quiesces(idle)).map(|(_, at)| at).collect();
        let number = self.heartbeats().next_answer(message.from_node, self.identity().incarnation.starts << 32);
        Ok(self.answer(message, HEARTBEAT_REPLY, encoding::encode(&HeartbeatReply { number, awake }).into()))
    }
}

pub(crate) fn malformed(error: &dyn std::fmt::Display) -> TransportError {
    TransportError::refused(Refusal::Malformed, format!("a heartbeat does not parse: {error}"))
}

/// On a follower: quiesces if it is up to date with its leader, and returns whether it did. The leader is known to have
/// built its heartbeat after `answered_at`.
fn try_quiesce(group: &Group, leader_on: NodeId, idle: &IdleGroup, answered_at: Option<Instant>) -> bool {
    let (vote, last) = (Vote::from(idle.vote), LogId::from(idle.last));
    let agrees = {
        let watched = group.raft().metrics();
        let now = watched.borrow_watched();
        group.replica() == idle.follower
            && group.descriptor().node_of(idle.leader).is_none_or(|node| node == leader_on)
            && now.running_state.is_ok()
            && now.current_leader == Some(idle.leader.0)
            && now.last_applied == Some(last)
            && group.log().last_index() == Some(last.index)
            && group.log().vote().is_some_and(|own| own.leader_id == vote.leader_id)
    };
    if !agrees || group.has_ended() {
        return false;
    }
    group.quiescence().quiesce();
    if let Some(at) = answered_at.and_then(|at| at.checked_sub(Duration::from_micros(idle.confirmed_us))) {
        group.note_complete(at);
    }
    true
}
