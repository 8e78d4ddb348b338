//! Replies and effects, the results of applying a command. The reply goes to the caller. For a
//! write with a request id, it is also stored in the session table, so that a retry gets the same
//! reply. An effect describes, as data, something that the node must do next.

use serde::{Deserialize, Serialize};

use crate::error::Reject;
use crate::id::{PartitionId, ReplicaId};
use crate::partition::Descriptor;
use crate::reshape::Seal;
use crate::session::SessionId;
use crate::txn::StepReply;
use crate::version::Version;
pub use crate::write_reply::{OpResult, WriteReply};

/// What applying one `Command` returns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// One for each write of `Command::Writes`, in order.
    Writes(Vec<Result<WriteReply, Reject>>),
    /// The new session.
    SessionOpened(SessionId),
    /// The clock after `AdvanceClock`.
    Clock(Version),
    /// The descriptor now in force.
    Descriptor(Descriptor),
    /// The command itself was refused; nothing changed.
    Rejected(Reject),
    /// The entry was one of openraft's own: a blank entry or a membership change.
    None,
    /// The partition's horizon (the oldest readable version) after `AdvanceHorizon`.
    Horizon(Version),
    /// One for each step of `Command::Steps`, in order. Also the reply to `Command::Writes` if a
    /// write ran into a lock.
    Steps(Vec<StepReply>),
    /// The descriptors of the parent and the child after `Reshape::Split`.
    Split(Box<[Descriptor; 2]>),
    /// The reply to `Reshape::Seal`, which freezes the partition for a merge. It contains the seal
    /// that the partition stored.
    Sealed(Seal),
    /// The log index of a `CheckCommand::Begin`.
    CheckBegun(u64),
}

/// What the node must do after a command was applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The partition map or the node table in the system partition changed, and must be read again.
    MapChanged,
    /// This partition's descriptor changed.
    DescriptorChanged(Descriptor),
    /// A split created a replica of this new partition in the engine. The node must start the
    /// replica's Raft group.
    Born(Descriptor),
    /// A merge removed this replica from the engine. The node must stop the replica's Raft group.
    Absorbed(PartitionId, ReplicaId),
    /// The last entry that was applied begins a replica check. The node must take an engine
    /// snapshot before it applies more entries.
    CheckBegun,
    /// The replica check has ended, and its engine snapshot can be released.
    CheckEnded,
}
