//! The messages of the heartbeat for quiescent groups.
//!
//! A receiver keeps the last list of groups, and attaches a [`ListId`] to its reply. While the list
//! stays the same, the sender names only that id. Older releases attach no id and ignore one, so no
//! node gets a message that it does not know.

use kontiki_types::{PartitionId, ReplicaId};
use serde::{Deserialize, Serialize};

use crate::base::codec::{WireLogId, WireVote};
use crate::base::type_config::{LogId, Vote};

/// The message kinds of the requests and the reply. Other kinds are defined in `codec` and
/// `freshness`.
pub(crate) const HEARTBEAT: u32 = 22;
pub(crate) const HEARTBEAT_REPLY: u32 = 23;
pub(crate) const HEARTBEAT_REPEAT: u32 = 24;

/// A heartbeat from one node to another. It covers all idle groups that have their leader on the
/// sender and a follower on the receiver.
#[derive(Serialize, Deserialize)]
pub(crate) struct Heartbeat {
    /// The sequence number of the destination's last reply that the sender had received when it
    /// built this heartbeat, or 0 if there was none.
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

/// Returns whether two lists are equal, apart from the times of their confirmations.
pub(crate) fn is_same_list(one: &[IdleGroup], other: &[IdleGroup]) -> bool {
    let state = |idle: &IdleGroup| {
        (idle.partition, idle.leader, idle.follower, Vote::from(idle.vote), LogId::from(idle.last))
    };
    one.iter().map(state).eq(other.iter().map(state))
}

/// Names a list that a receiver keeps.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ListId {
    /// The nonce of the receiver's incarnation.
    pub(crate) nonce: u64,
    /// The sequence number of the first reply to this list.
    pub(crate) number: u64,
}

/// A heartbeat for the same groups, in the same state, as an earlier one.
#[derive(Serialize, Deserialize)]
pub(crate) struct Repeat {
    /// As in [`Heartbeat`].
    pub(crate) after: u64,
    pub(crate) list: ListId,
    /// The highest `confirmed_us` of the groups.
    pub(crate) confirmed_us: u64,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct HeartbeatReply {
    pub(crate) number: u64,
    /// The positions in `Heartbeat::idle` of the groups whose replicas on this node are not
    /// quiescent.
    pub(crate) awake: Vec<u32>,
}
