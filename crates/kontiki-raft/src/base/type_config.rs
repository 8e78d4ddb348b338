//! Short aliases for the types that openraft is instantiated with. None of them is stored or sent
//! directly. `codec` defines their encodings.

use std::cmp::Ordering;
use std::fmt;

use bytes::Bytes;
use kontiki_types::Reply;
use serde::{Deserialize, Serialize};

/// An encoded `Command`: opaque to Raft, cheap to clone, never encoded again.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Payload(pub(crate) Bytes);

impl fmt::Debug for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "command of {} bytes", self.0.len())
    }
}

impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The node that holds a replica. Addresses are resolved outside Raft, so that a node can change
/// its address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplicaNode {
    pub(crate) node: u64,
}

openraft::declare_raft_types!(
    /// Kontiki's instantiation of openraft. `NodeId` is a replica id.
    pub(crate) TypeConfig:
        D = Payload,
        R = Reply,
        NodeId = u64,
        Node = ReplicaNode,
        AsyncRuntime = crate::base::runtime::Runtime,
);

// Kontiki never encodes these types with serde. But a host may enable openraft's feature `serde`,
// which demands its traits.
const _: () = {
    const fn has_serde<T: Serialize + for<'de> Deserialize<'de>>() {}
    has_serde::<(Payload, Reply, ReplicaNode)>();
};

pub(crate) type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
pub(crate) type LeaderId = openraft::type_config::alias::LeaderIdOf<TypeConfig>;
pub(crate) type Vote = openraft::type_config::alias::VoteOf<TypeConfig>;
pub(crate) type Entry = openraft::type_config::alias::EntryOf<TypeConfig>;
pub(crate) type Membership = openraft::Membership<u64, ReplicaNode>;
pub(crate) type StoredMembership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type AppendRequest = openraft::raft::AppendEntriesRequest<TypeConfig>;
pub(crate) type AppendReply = openraft::raft::AppendResult<TypeConfig>;
pub(crate) type VoteRequest = openraft::raft::VoteRequest<TypeConfig>;
pub(crate) type VoteReply = openraft::raft::VoteResponse<TypeConfig>;

/// Returns the log position at which a partition created by a split starts, as if it had installed
/// a snapshot. No replica has the id 0, so no leader can write another entry with this log id.
pub(crate) fn child_start_position() -> LogId {
    LogId { leader_id: LeaderId { term: 1, node_id: 0 }, index: 0 }
}

/// Returns whether no log can hold both entries. A log has one entry at each index, and its leader
/// ids never fall.
pub(crate) fn conflicts(one: LogId, other: LogId) -> bool {
    match one.index.cmp(&other.index) {
        Ordering::Less => one.leader_id > other.leader_id,
        Ordering::Equal => one.leader_id != other.leader_id,
        Ordering::Greater => one.leader_id < other.leader_id,
    }
}

/// An upper bound for the size of an entry without its command, in memory or in a message.
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// Returns the number of bytes that an entry counts for in size limits.
pub(crate) fn entry_bytes(entry: &Entry) -> usize {
    ENTRY_OVERHEAD_BYTES
        + if let openraft::EntryPayload::Normal(payload) = &entry.payload {
            payload.0.len()
        } else {
            0
        }
}

/// Returns the number of bytes that an append request counts for in size limits.
pub(crate) fn append_bytes(request: &AppendRequest) -> usize {
    ENTRY_OVERHEAD_BYTES + request.entries.iter().map(entry_bytes).sum::<usize>()
}
