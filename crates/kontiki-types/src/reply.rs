//! Replies and effects: what applying a command returns. The reply goes to the caller and, for a write with a request
//! id, into the session table, so that a retry gets the same reply. An effect is data: something that the node must do
//! next.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::error::Reject;
use crate::id::{PartitionId, ReplicaId};
use crate::partition::Descriptor;
use crate::reshape::Seal;
use crate::session::SessionId;
use crate::txn::StepReply;
use crate::version::Version;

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
    /// The entry was openraft's own: blank, or a change of members.
    None,
    /// The horizon after `AdvanceHorizon`.
    Horizon(Version),
    /// One for each step of `Command::Steps`, in order; also for `Command::Writes` if a write has met a lock.
    Steps(Vec<StepReply>),
    /// The descriptors of the parent and the child after `Reshape::Split`.
    Split(Box<[Descriptor; 2]>),
    /// The seal after `Reshape::Seal`.
    Sealed(Seal),
}

/// The reply to one applied write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteReply {
    /// The version that the write got. A retry gets the first one again.
    pub version: Version,
    /// One for each operation, in order.
    pub results: Vec<OpResult>,
}

/// The outcome of one operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OpResult {
    /// A put. It reads nothing, so it has nothing to report.
    Put,
    /// A delete.
    Deleted {
        /// Whether the key had a value.
        existed: bool,
    },
    /// A range delete.
    DeletedRange {
        /// How many keys were removed.
        count: u64,
        /// The first key that is left, if the limit of one operation stopped it: the next operation starts here.
        resume: Option<Bytes>,
    },
}

/// What the node must do after a command was applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Keys of the system partition's map or node table changed: read them again.
    MapChanged,
    /// This partition's descriptor changed.
    DescriptorChanged(Descriptor),
    /// A split has recorded a replica of this new partition in the engine: start its group.
    Born(Descriptor),
    /// A merge has removed this replica from the engine: end its group.
    Absorbed(PartitionId, ReplicaId),
}
