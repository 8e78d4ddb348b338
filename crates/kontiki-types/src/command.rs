//! Commands: what enters a Raft log. The proposer encodes a command once; the same bytes go to the log, to the
//! followers and into `apply`, which decodes them without copying: `Command<&[u8]>` points into the log entry. So the
//! types here are generic over their bytes `B`: `Bytes` where they are owned, `&[u8]` where they are read.
//!
//! Keys in commands are internal keys (`key::internal`).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::id::PartitionId;
use crate::key::{self, KeyRange};
use crate::lease::{LeaseId, Life, append_prefix};
use crate::level::Level;
use crate::partition::{Descriptor, Epoch};
use crate::reshape::Reshape;
use crate::session::{RequestId, SessionId};
use crate::txn::Step;
use crate::version::Version;

/// What enters a Raft log, after openraft's own membership and blank entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command<B> {
    /// Writes of several callers, packed by the proposer. Each is atomic and gets a version of its own. The state
    /// machine applies them in order, in one engine batch.
    Writes {
        /// The leader's wall clock when it proposed, in ms since the Unix epoch. A suggestion only.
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
    /// Replaces the partition's own descriptor (bounds or membership changed). Refused unless its epoch is newer.
    SetDescriptor {
        /// The new descriptor; same partition id.
        descriptor: Descriptor,
    },
    /// Raises the partition's horizon (the oldest version that can be read) to `to`, but never beyond the clock.
    /// Compaction may then drop what only older reads would see.
    AdvanceHorizon {
        /// The version to reach.
        to: Version,
    },
    /// As `Writes`, with steps of transactions among them, or for callers that have seen a higher version elsewhere.
    Steps {
        /// As in `Writes`.
        stamp_ms: u64,
        /// The clock moves to at least this version first.
        after: Version,
        /// The steps; one `StepReply` each.
        steps: Vec<Step<B>>,
    },
    /// A split, or a step of a merge.
    Reshape(Box<Reshape>),
    /// As `Steps`, with a reading of the partition's led time, which some of them need.
    Led {
        /// The reading, in ms. Apply keeps the highest.
        led_ms: u64,
        /// As in `Writes`.
        stamp_ms: u64,
        /// As in `Steps`.
        after: Version,
        /// As in `Steps`.
        steps: Vec<Step<B>>,
    },
    /// Makes the partition record every session that it evicts from now on, so that it can adopt sessions safely.
    TrackEvictions {
        /// No session that was opened at or below this version is adopted afterwards.
        floor: Version,
    },
    /// Adds a session of another partition to the table, unless it may have been evicted here. Implies `TrackEvictions`.
    /// The reply is that of `OpenSession`, or `SessionExpired`.
    AdoptSession {
        /// As in `Writes`.
        stamp_ms: u64,
        /// The session. The clock moves to at least the version at which it was opened.
        session: SessionId,
    },
}

/// One caller's atomic write: all of it or nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Write<B> {
    /// The epoch of the descriptor by which the caller routed. Apply checks it again, because the bounds may have
    /// changed since.
    pub epoch: Epoch,
    /// The request id; `None` for writes that the node itself makes and never retries.
    pub request: Option<RequestId>,
    /// All must hold, or nothing is written. Evaluated at apply, on the state before the first operation.
    pub conditions: Vec<Condition<B>>,
    /// Applied in order; a later one sees the earlier ones.
    pub ops: Vec<Op<B>>,
}

/// One change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op<B> {
    /// Sets a key. Blind: reads nothing.
    Put {
        /// The key.
        key: B,
        /// The value, as the caller gave it.
        value: B,
    },
    /// Removes a key; the result says whether it was there.
    Delete {
        /// The key.
        key: B,
    },
    /// Removes the keys of `[start, end)`, at most `limits::DELETE_RANGE_KEYS_MAX` of them: the result says how many,
    /// and where to go on.
    DeleteRange {
        /// First key removed.
        start: B,
        /// First key kept; never empty inside a command (the router cuts ranges at the partition's bounds) unless the
        /// partition itself has no upper bound.
        end: B,
    },
    /// Sets a key that ends by itself, unless it is written again before. Its result is that of a put.
    PutFor {
        /// The key.
        key: B,
        /// The value.
        value: B,
        /// When it ends.
        life: Box<Life<B>>,
    },
    /// Sets a new key behind those that were appended before: `lease::appended_key`. Its result is that of a put.
    Append {
        /// `lease::append_slot` of the prefix.
        slot: B,
        /// The value.
        value: B,
        /// When it ends, if it does.
        life: Option<Box<Life<B>>>,
    },
    /// Makes a lease before any operation of its write, or renews it. Its result is that of a put.
    Grant {
        /// Its number.
        lease: LeaseId,
        /// The key at which it lies. That key itself is not touched.
        at: B,
        /// Its TTL.
        ttl_ms: u64,
    },
    /// Ends a lease with its keys. Its result is that of a delete.
    End {
        /// Its number.
        lease: LeaseId,
        /// The key at which it lies.
        at: B,
    },
}

/// What must hold for a write to happen.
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
        /// The first key.
        start: B,
        /// The first key outside; empty for no bound.
        end: B,
        /// The version at which the caller has read the range.
        since: Version,
    },
}

impl<B> Command<B> {
    /// The cluster level that introduced it. No leader proposes it below that level.
    pub fn level(&self) -> Level {
        match self {
            Self::Writes { writes, .. } => writes.iter().map(Write::level).max().unwrap_or_default(),
            Self::Steps { .. } => Level::TRANSACTIONS,
            Self::Reshape(reshape) if matches!(**reshape, Reshape::Pin { .. }) => Level::PINNED,
            Self::Reshape(_) => Level::SPLITS,
            Self::Led { .. } => Level::LEASES,
            Self::TrackEvictions { .. } | Self::AdoptSession { .. } => Level::HARDENING,
            Self::OpenSession { .. } | Self::AdvanceClock { .. } | Self::SetDescriptor { .. } | Self::AdvanceHorizon { .. } => {
                Level::FIRST
            }
        }
    }
}

impl<B> Write<B> {
    /// The highest level of its conditions and operations.
    pub fn level(&self) -> Level {
        let conditions = self.conditions.iter().map(Condition::level);
        conditions.chain(self.ops.iter().map(Op::level)).max().unwrap_or_default()
    }
}

impl<B> Condition<B> {
    /// The cluster level that introduced it.
    pub fn level(&self) -> Level {
        match self {
            Self::Exists { .. } | Self::Absent { .. } | Self::VersionIs { .. } | Self::ValueIs { .. } => Level::FIRST,
            Self::VersionAbove { .. } | Self::VersionBelow { .. } | Self::Unchanged { .. } => Level::TRANSACTIONS,
        }
    }
}

impl<B> Op<B> {
    /// The cluster level that introduced it.
    pub fn level(&self) -> Level {
        match self {
            Self::Put { .. } | Self::Delete { .. } | Self::DeleteRange { .. } => Level::FIRST,
            Self::PutFor { .. } | Self::Append { .. } | Self::Grant { .. } | Self::End { .. } => Level::LEASES,
        }
    }

    /// The same operation with another form of its bytes.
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
        }
    }

    /// When the key that it sets ends.
    pub fn life(&self) -> Option<&Life<B>> {
        match self {
            Self::PutFor { life, .. } | Self::Append { life: Some(life), .. } => Some(life),
            _ => None,
        }
    }

    /// Whether it sets a deadline, and so needs a reading of the led time.
    pub fn needs_time(&self) -> bool {
        matches!(self, Self::Grant { .. }) || matches!(self.life(), Some(Life::Ms(_)))
    }
}

impl<B: AsRef<[u8]>> Condition<B> {
    /// The key that it reads, or the start of the range.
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

    /// The keys that it reads.
    pub fn span(&self) -> KeyRange {
        if let Self::Unchanged { start, end, .. } = self { range_of(start, end) } else { KeyRange::of_key(self.key()) }
    }

    /// Whether all of them lie in a range.
    pub fn lies_in(&self, range: &KeyRange) -> bool {
        if let Self::Unchanged { .. } = self { range.contains_range(&self.span()) } else { range.contains(self.key()) }
    }

    /// Payload bytes: key and value.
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
    /// The key, or the start of the range: what routes this operation.
    pub fn key(&self) -> &[u8] {
        match self {
            Self::Put { key, .. }
            | Self::Delete { key }
            | Self::DeleteRange { start: key, .. }
            | Self::PutFor { key, .. }
            | Self::Append { slot: key, .. }
            | Self::Grant { at: key, .. }
            | Self::End { at: key, .. } => key.as_ref(),
        }
    }

    /// The keys that it may write.
    pub fn span(&self) -> KeyRange {
        match self {
            Self::DeleteRange { start, end } => range_of(start, end),
            Self::Append { slot, .. } => append_span(slot.as_ref()),
            _ => KeyRange::of_key(self.key()),
        }
    }

    /// Whether it belongs to the partition of a range.
    pub fn lies_in(&self, range: &KeyRange) -> bool {
        if let Self::DeleteRange { .. } = self { range.contains_range(&self.span()) } else { range.contains(self.key()) }
    }

    /// Payload bytes: key and value, or both ends.
    pub fn size_bytes(&self) -> usize {
        match self {
            Self::Put { key, value } => key.as_ref().len() + value.as_ref().len(),
            Self::Delete { key } | Self::Grant { at: key, .. } | Self::End { at: key, .. } => key.as_ref().len(),
            Self::PutFor { key, value, .. } | Self::Append { slot: key, value, .. } => {
                key.as_ref().len() + value.as_ref().len() + self.life().and_then(Life::at).map_or(0, |at| at.as_ref().len())
            }
            Self::DeleteRange { start, end } => start.as_ref().len() + end.as_ref().len(),
        }
    }
}

impl<B: AsRef<[u8]>> Write<B> {
    /// Payload bytes of all conditions and operations; the measure of `limits::REQUEST_BYTES_MAX`.
    pub fn size_bytes(&self) -> usize {
        self.conditions.iter().map(Condition::size_bytes).sum::<usize>() + self.ops.iter().map(Op::size_bytes).sum::<usize>()
    }
}

/// The keys that an append with this slot may make.
pub fn append_span(slot: &[u8]) -> KeyRange {
    KeyRange::new(key::successor(append_prefix(slot)), key::successor(slot))
}

fn range_of<B: AsRef<[u8]>>(start: &B, end: &B) -> KeyRange {
    KeyRange::new(Bytes::copy_from_slice(start.as_ref()), Bytes::copy_from_slice(end.as_ref()))
}

/// A write as callers and services hold it.
pub type OwnedWrite = Write<Bytes>;

/// Where a request is sent: a partition, and the shape of it that the sender knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Route {
    /// The partition.
    pub partition: PartitionId,
    /// The epoch of the descriptor that was used.
    pub epoch: Epoch,
}

impl Descriptor {
    /// The route to this partition in its present shape.
    pub fn route(&self) -> Route {
        Route { partition: self.id, epoch: self.epoch }
    }
}
