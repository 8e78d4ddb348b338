//! Commands, the payloads of Raft log entries.
//!
//! The proposer encodes a command once. The same bytes go to the log, to the followers and to `apply`, which decodes them
//! without copying into a `Command<&[u8]>` that borrows from the log entry. The types here are therefore generic over their
//! byte type `B`, which is `Bytes` when owned and `&[u8]` when borrowed.
//!
//! Keys in commands are internal keys (`key::internal`).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::check::CheckCommand;
use crate::counter::{self, Increment};
use crate::id::PartitionId;
use crate::key::{self, KeyRange};
use crate::lease::{LeaseId, Life, append_prefix};
use crate::level::Level;
use crate::partition::{Descriptor, Epoch};
use crate::reshape::Reshape;
use crate::session::{RequestId, SessionId};
use crate::txn::Step;
use crate::version::Version;

/// The payload of a Raft log entry, other than openraft's own membership and blank entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command<B> {
    /// Writes from several callers, batched by the proposer. Each is atomic and gets its own version. The state machine
    /// applies them in order, in one engine batch.
    Writes {
        /// The leader's wall clock at the time of the proposal, in ms since the Unix epoch. It is only a hint.
        stamp_ms: u64,
        /// The writes; one `WriteReply` each.
        writes: Vec<Write<B>>,
    },
    /// Opens a session; the reply carries its id.
    OpenSession {
        /// As in `Writes`.
        stamp_ms: u64,
    },
    /// Moves the partition's clock to at least `to`, so that a snapshot at `to` can never change again.
    AdvanceClock {
        /// The version to reach.
        to: Version,
    },
    /// Replaces the partition's descriptor after a change of range or membership. Rejected unless the epoch is newer.
    SetDescriptor {
        /// The new descriptor, with the same partition id.
        descriptor: Descriptor,
    },
    /// Raises the partition's horizon (the oldest version that can be read) to `to`, but never beyond the clock.
    /// Compaction may then drop what only older reads would see.
    AdvanceHorizon {
        /// The version to reach.
        to: Version,
    },
    /// Like `Writes`, but may include two-phase commit steps. Also used for plain writes whose caller has seen a higher version
    /// in another partition.
    Steps {
        /// As in `Writes`.
        stamp_ms: u64,
        /// The partition's clock advances to at least this version before the steps are applied.
        after: Version,
        /// The steps; one `StepReply` each.
        steps: Vec<Step<B>>,
    },
    /// A split, or a step of a merge.
    Reshape(Box<Reshape>),
    /// Like `Steps`, but also carries a timestamp of the partition's lease clock. Steps that involve leases or TTLs need it.
    Led {
        /// The lease clock timestamp, in ms. The state machine keeps the highest timestamp that it has applied.
        led_ms: u64,
        /// As in `Writes`.
        stamp_ms: u64,
        /// As in `Steps`.
        after: Version,
        /// As in `Steps`.
        steps: Vec<Step<B>>,
    },
    /// Makes the partition record every session that it evicts from now on. It can then accept sessions that other partitions
    /// opened (`AdoptSession`) without applying a retry twice.
    TrackEvictions {
        /// From now on, the partition adopts no session that was opened at or below this version.
        floor: Version,
    },
    /// Adds a session that another partition opened to this partition's session table, unless this partition may have evicted it
    /// before. Implies `TrackEvictions`. The reply is that of `OpenSession`, or `SessionExpired`.
    AdoptSession {
        /// As in `Writes`.
        stamp_ms: u64,
        /// The session. The partition's clock advances to at least the version at which the session was opened.
        session: SessionId,
    },
    /// The beginning or the end of a replica check.
    Check(Box<CheckCommand>),
}

/// One caller's atomic write. It is applied entirely or not at all.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Write<B> {
    /// The epoch of the descriptor that the caller used for routing. It is checked again at apply time, because the
    /// partition's range may have changed since.
    pub epoch: Epoch,
    /// The request id; `None` for writes that the node itself makes and never retries.
    pub request: Option<RequestId>,
    /// The conditions, which must all hold or nothing is written. They are evaluated at apply time, on the state before the
    /// first operation.
    pub conditions: Vec<Condition<B>>,
    /// The operations, applied in order. Each sees the effects of the earlier operations.
    pub ops: Vec<Op<B>>,
}

/// One operation of a write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op<B> {
    /// Sets a key. This is a blind write that reads nothing.
    Put {
        /// The key.
        key: B,
        /// The value, as the caller gave it.
        value: B,
    },
    /// Deletes a key. The result says whether the key existed.
    Delete {
        /// The key.
        key: B,
    },
    /// Deletes the keys in `[start, end)`, up to `limits::DELETE_RANGE_KEYS_MAX` of them. The result says how many were
    /// deleted and where to resume.
    DeleteRange {
        /// The inclusive start of the range.
        start: B,
        /// The exclusive end of the range. The router clips ranges to the partition, so in a command this is empty only if
        /// the partition itself has no upper bound.
        end: B,
    },
    /// Sets a key with a TTL or a lease. The key expires unless it is overwritten first. The result is the same as a put's.
    PutFor {
        /// The key.
        key: B,
        /// The value.
        value: B,
        /// When the key expires.
        life: Box<Life<B>>,
    },
    /// Creates a key under a prefix, which sorts after all keys appended to that prefix earlier (see `lease::appended_key`). The
    /// result is the same as a put's.
    Append {
        /// The key that selects the partition. `lease::append_slot` derives it from the prefix.
        slot: B,
        /// The value.
        value: B,
        /// When the key expires, if ever.
        life: Option<Box<Life<B>>>,
    },
    /// Grants or renews a lease. It takes effect before the other operations of its write. The result is the same as a
    /// put's.
    Grant {
        /// The lease id.
        lease: LeaseId,
        /// The lease's home key, which selects the partition that stores the lease. The key itself is not read or written.
        at: B,
        /// The lease's TTL.
        ttl_ms: u64,
    },
    /// Revokes a lease and deletes its keys. The result is the same as a delete's.
    End {
        /// The lease id.
        lease: LeaseId,
        /// The lease's home key.
        at: B,
    },
    /// Adds to a counter. An existing key keeps its expiry time or its lease. The result is a [`counter::result`].
    Add {
        /// The key.
        key: B,
        /// The amount, the bounds, and the TTL of a new key.
        increment: Box<Increment>,
    },
    /// Sets a key. An existing key keeps its expiry time or its lease. The result is the same as a put's.
    PutKeepingTtl {
        /// The key.
        key: B,
        /// The value.
        value: B,
    },
}

/// A precondition of a write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition<B> {
    /// The key has a value.
    Exists {
        /// The key.
        key: B,
    },
    /// The key has no value.
    Absent {
        /// The key.
        key: B,
    },
    /// The key's newest record is a put with this version. `Version::ZERO` means absent.
    VersionIs {
        /// The key.
        key: B,
        /// The version that the caller saw.
        version: Version,
    },
    /// The key has exactly this value.
    ValueIs {
        /// The key.
        key: B,
        /// The value that the caller saw.
        value: B,
    },
    /// The key's version is higher than this one. An absent key has `Version::ZERO`.
    VersionAbove {
        /// The key.
        key: B,
        /// The bound.
        version: Version,
    },
    /// The key's version is lower than this one. An absent key has `Version::ZERO`.
    VersionBelow {
        /// The key.
        key: B,
        /// The bound.
        version: Version,
    },
    /// No key of `[start, end)` was written or deleted after a version.
    Unchanged {
        /// The inclusive start of the range.
        start: B,
        /// The exclusive end of the range, or empty for no upper bound.
        end: B,
        /// The version at which the caller read the range.
        since: Version,
    },
}

impl<B> Command<B> {
    /// Returns the cluster level that the command requires. No leader proposes it below that level.
    pub fn level(&self) -> Level {
        match self {
            Self::Writes { writes, .. } => writes.iter().map(Write::level).max().unwrap_or_default(),
            Self::Steps { .. } => Level::TRANSACTIONS,
            Self::Reshape(reshape) if matches!(**reshape, Reshape::Pin { .. }) => Level::PINNED,
            Self::Reshape(_) => Level::SPLITS,
            Self::Led { .. } => Level::LEASES,
            Self::TrackEvictions { .. } | Self::AdoptSession { .. } => Level::HARDENING,
            Self::Check(_) => Level::REPLICA_CHECKS,
            Self::OpenSession { .. } | Self::AdvanceClock { .. } | Self::SetDescriptor { .. } | Self::AdvanceHorizon { .. } => {
                Level::FIRST
            }
        }
    }
}

impl<B> Write<B> {
    /// Returns the highest cluster level that any of the conditions and operations requires.
    pub fn level(&self) -> Level {
        let conditions = self.conditions.iter().map(Condition::level);
        conditions.chain(self.ops.iter().map(Op::level)).max().unwrap_or_default()
    }
}

impl<B> Condition<B> {
    /// Returns the cluster level that introduced this condition.
    pub fn level(&self) -> Level {
        match self {
            Self::Exists { .. } | Self::Absent { .. } | Self::VersionIs { .. } | Self::ValueIs { .. } => Level::FIRST,
            Self::VersionAbove { .. } | Self::VersionBelow { .. } | Self::Unchanged { .. } => Level::TRANSACTIONS,
        }
    }
}

impl<B> Op<B> {
    /// Returns the cluster level that introduced this operation.
    pub fn level(&self) -> Level {
        match self {
            Self::Put { .. } | Self::Delete { .. } | Self::DeleteRange { .. } => Level::FIRST,
            Self::PutFor { .. } | Self::Append { .. } | Self::Grant { .. } | Self::End { .. } => Level::LEASES,
            Self::Add { .. } | Self::PutKeepingTtl { .. } => Level::COUNTERS,
        }
    }

    /// Converts the operation to another byte type.
    pub fn map<T>(&self, convert: impl Fn(&B) -> T) -> Op<T> {
        let life = |life: &Life<B>| Box::new(life.map(&convert));
        match self {
            Self::Put { key, value } => Op::Put { key: convert(key), value: convert(value) },
            Self::Delete { key } => Op::Delete { key: convert(key) },
            Self::DeleteRange { start, end } => Op::DeleteRange { start: convert(start), end: convert(end) },
            Self::PutFor { key, value, life: own } => Op::PutFor { key: convert(key), value: convert(value), life: life(own) },
            Self::Append { slot, value, life: own } => {
                Op::Append { slot: convert(slot), value: convert(value), life: own.as_deref().map(life) }
            }
            Self::Grant { lease, at, ttl_ms } => Op::Grant { lease: *lease, at: convert(at), ttl_ms: *ttl_ms },
            Self::End { lease, at } => Op::End { lease: *lease, at: convert(at) },
            Self::Add { key, increment } => Op::Add { key: convert(key), increment: increment.clone() },
            Self::PutKeepingTtl { key, value } => Op::PutKeepingTtl { key: convert(key), value: convert(value) },
        }
    }

    /// Returns the TTL or lease that the operation always gives its key. Returns `None` if it gives none, or if the expiry
    /// depends on the key's previous state.
    pub fn life(&self) -> Option<&Life<B>> {
        match self {
            Self::PutFor { life, .. } | Self::Append { life: Some(life), .. } => Some(life),
            _ => None,
        }
    }

    /// Returns whether the operation sets an expiry time, and so needs a lease clock timestamp.
    pub fn needs_time(&self) -> bool {
        match self {
            Self::Grant { .. } => true,
            Self::Add { increment, .. } => increment.ttl_ms.is_some(),
            _ => matches!(self.life(), Some(Life::Ms(_))),
        }
    }
}

impl<B: AsRef<[u8]>> Condition<B> {
    /// Returns the key that the condition reads, or the start of its range.
    pub fn key(&self) -> &[u8] {
        match self {
            Self::Exists { key }
            | Self::Absent { key }
            | Self::VersionIs { key, .. }
            | Self::ValueIs { key, .. }
            | Self::VersionAbove { key, .. }
            | Self::VersionBelow { key, .. }
            | Self::Unchanged { start: key, .. } => key.as_ref(),
        }
    }

    /// Returns the range of keys that the condition reads.
    pub fn span(&self) -> KeyRange {
        if let Self::Unchanged { start, end, .. } = self { range_of(start, end) } else { KeyRange::of_key(self.key()) }
    }

    /// Returns whether all keys that the condition reads are in `range`.
    pub fn lies_in(&self, range: &KeyRange) -> bool {
        if let Self::Unchanged { .. } = self { range.contains_range(&self.span()) } else { range.contains(self.key()) }
    }

    /// Returns the payload size in bytes, which counts keys and values.
    pub fn size_bytes(&self) -> usize {
        self.key().len()
            + match self {
                Self::ValueIs { value, .. } => value.as_ref().len(),
                Self::Unchanged { end, .. } => end.as_ref().len(),
                _ => 0,
            }
    }
}

impl<B: AsRef<[u8]>> Op<B> {
    /// Returns the key by which the operation is routed. For a range delete, this is the start of the range.
    pub fn key(&self) -> &[u8] {
        match self {
            Self::Put { key, .. }
            | Self::Delete { key }
            | Self::DeleteRange { start: key, .. }
            | Self::PutFor { key, .. }
            | Self::Add { key, .. }
            | Self::PutKeepingTtl { key, .. }
            | Self::Append { slot: key, .. }
            | Self::Grant { at: key, .. }
            | Self::End { at: key, .. } => key.as_ref(),
        }
    }

    /// Returns the range of keys that the operation may write.
    pub fn span(&self) -> KeyRange {
        match self {
            Self::DeleteRange { start, end } => range_of(start, end),
            Self::Append { slot, .. } => append_span(slot.as_ref()),
            _ => KeyRange::of_key(self.key()),
        }
    }

    /// Returns whether the operation belongs to the partition that holds `range`.
    pub fn lies_in(&self, range: &KeyRange) -> bool {
        if let Self::DeleteRange { .. } = self { range.contains_range(&self.span()) } else { range.contains(self.key()) }
    }

    /// Returns the payload size in bytes: the key and value, or both bounds of a range.
    pub fn size_bytes(&self) -> usize {
        match self {
            Self::Add { key, .. } => key.as_ref().len() + counter::TEXT_BYTES_MAX,
            Self::Put { key, value } | Self::PutKeepingTtl { key, value } => key.as_ref().len() + value.as_ref().len(),
            Self::Delete { key } | Self::Grant { at: key, .. } | Self::End { at: key, .. } => key.as_ref().len(),
            Self::PutFor { key, value, .. } | Self::Append { slot: key, value, .. } => {
                key.as_ref().len() + value.as_ref().len() + self.life().and_then(Life::at).map_or(0, |at| at.as_ref().len())
            }
            Self::DeleteRange { start, end } => start.as_ref().len() + end.as_ref().len(),
        }
    }
}

impl<B: AsRef<[u8]>> Write<B> {
    /// Returns the payload size of all conditions and operations in bytes, which `limits::REQUEST_BYTES_MAX` limits.
    pub fn size_bytes(&self) -> usize {
        self.conditions.iter().map(Condition::size_bytes).sum::<usize>() + self.ops.iter().map(Op::size_bytes).sum::<usize>()
    }
}

/// Returns the range of keys that an append with the routing key `slot` may create.
pub fn append_span(slot: &[u8]) -> KeyRange {
    KeyRange::new(key::successor(append_prefix(slot)), key::successor(slot))
}

fn range_of<B: AsRef<[u8]>>(start: &B, end: &B) -> KeyRange {
    KeyRange::new(Bytes::copy_from_slice(start.as_ref()), Bytes::copy_from_slice(end.as_ref()))
}

/// A write that owns its bytes, as used by callers and services.
pub type OwnedWrite = Write<Bytes>;

/// The destination of a request: a partition, and its epoch as the sender knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Route {
    /// The partition.
    pub partition: PartitionId,
    /// The epoch of the descriptor that was used.
    pub epoch: Epoch,
}

impl Descriptor {
    /// Returns the route to this partition at the descriptor's epoch.
    pub fn route(&self) -> Route {
        Route { partition: self.id, epoch: self.epoch }
    }
}
