//! An atomic write, with its conditions and operations. `command` describes the byte type `B`. Keys
//! are internal keys.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::counter::{self, Increment};
use crate::key::{self, KeyRange};
use crate::lease::{LeaseId, Life, append_prefix};
use crate::level::Level;
use crate::partition::Epoch;
use crate::session::RequestId;
use crate::version::Version;

/// One caller's atomic write. It is applied entirely or not at all.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Write<B> {
    /// The epoch of the descriptor that the caller used for routing. It is checked again at apply
    /// time, because the partition's range may have changed since.
    pub epoch: Epoch,
    /// The request id; `None` for writes that the node itself makes and never retries.
    pub request: Option<RequestId>,
    /// The conditions, which must all hold or nothing is written. They are evaluated at apply time,
    /// on the state before the first operation.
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
    /// Deletes the keys in `[start, end)`. The result says how many were deleted. With more than
    /// `limits::DELETE_RANGE_KEYS_MAX` keys, a page (`Txn::is_page`) says where to resume, and any
    /// other write is rejected.
    DeleteRange {
        /// The inclusive start of the range.
        start: B,
        /// The exclusive end of the range. The router clips ranges to the partition, so in a
        /// command this is empty only if the partition itself has no upper bound.
        end: B,
    },
    /// Sets a key with a TTL or a lease. The key expires unless it is overwritten first. The result
    /// is the same as a put's.
    PutFor {
        /// The key.
        key: B,
        /// The value.
        value: B,
        /// When the key expires.
        life: Box<Life<B>>,
    },
    /// Creates a key under a prefix. The new key sorts after all keys appended to that prefix
    /// earlier (see `lease::appended_key`). The result is the same as a put's.
    Append {
        /// The key that selects the partition. `lease::append_slot` derives it from the prefix.
        slot: B,
        /// The value.
        value: B,
        /// When the key expires, if ever.
        life: Option<Box<Life<B>>>,
    },
    /// Grants or renews a lease. It takes effect before the other operations of its write. The
    /// result is the same as a put's.
    Grant {
        /// The lease id.
        lease: LeaseId,
        /// The lease's home key, which selects the partition that stores the lease. The key itself
        /// is not read or written.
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
    /// Adds to a counter. An existing key keeps its expiry time or its lease. The result is a
    /// [`counter::result`].
    Add {
        /// The key.
        key: B,
        /// The amount, the bounds, and the TTL of a new key.
        increment: Box<Increment>,
    },
    /// Sets a key, which keeps its expiry time or its lease. The result is the same as a put's. In
    /// a `Command::Strict`, the key must exist.
    PutKeepingTtl {
        /// The key.
        key: B,
        /// The value.
        value: B,
    },
    /// Writes a key's value again with a new TTL. An absent key stays absent. The result is the
    /// same as a put's.
    Touch {
        /// The key.
        key: B,
        /// The new TTL.
        ttl_ms: u64,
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

impl<B> Write<B> {
    /// Returns the highest cluster level that any of the conditions and operations requires.
    pub fn level(&self) -> Level {
        let conditions = self.conditions.iter().map(Condition::level);
        conditions.chain(self.ops.iter().map(Op::level)).max().unwrap_or_default()
    }
}

impl<B> Condition<B> {
    /// Returns whether the condition is on a range of keys.
    pub fn is_range(&self) -> bool {
        matches!(self, Self::Unchanged { .. })
    }

    /// Returns the cluster level that this condition requires.
    pub fn level(&self) -> Level {
        match self {
            Self::Exists { .. }
            | Self::Absent { .. }
            | Self::VersionIs { .. }
            | Self::ValueIs { .. } => Level::FIRST,
            Self::VersionAbove { .. } | Self::VersionBelow { .. } | Self::Unchanged { .. } => {
                Level::OLDEST
            }
        }
    }
}

impl<B> Op<B> {
    /// Returns whether this is a put without a TTL or a lease, a delete or a range delete.
    pub fn is_plain(&self) -> bool {
        matches!(self, Self::Put { .. } | Self::Delete { .. } | Self::DeleteRange { .. })
    }

    /// Returns the cluster level that this operation requires.
    pub fn level(&self) -> Level {
        match self {
            Self::Put { .. } | Self::Delete { .. } | Self::DeleteRange { .. } => Level::FIRST,
            Self::PutFor { .. }
            | Self::Append { .. }
            | Self::Grant { .. }
            | Self::End { .. }
            | Self::Add { .. }
            | Self::PutKeepingTtl { .. }
            | Self::Touch { .. } => Level::OLDEST,
        }
    }

    /// Converts the operation to another byte type.
    pub fn map<T>(&self, convert: impl Fn(&B) -> T) -> Op<T> {
        let life = |life: &Life<B>| Box::new(life.map(&convert));
        match self {
            Self::Put { key, value } => Op::Put { key: convert(key), value: convert(value) },
            Self::Delete { key } => Op::Delete { key: convert(key) },
            Self::DeleteRange { start, end } => {
                Op::DeleteRange { start: convert(start), end: convert(end) }
            }
            Self::PutFor { key, value, life: own } => {
                Op::PutFor { key: convert(key), value: convert(value), life: life(own) }
            }
            Self::Append { slot, value, life: own } => Op::Append {
                slot: convert(slot),
                value: convert(value),
                life: own.as_deref().map(life),
            },
            Self::Grant { lease, at, ttl_ms } => {
                Op::Grant { lease: *lease, at: convert(at), ttl_ms: *ttl_ms }
            }
            Self::End { lease, at } => Op::End { lease: *lease, at: convert(at) },
            Self::Touch { key, ttl_ms } => Op::Touch { key: convert(key), ttl_ms: *ttl_ms },
            Self::Add { key, increment } => {
                Op::Add { key: convert(key), increment: increment.clone() }
            }
            Self::PutKeepingTtl { key, value } => {
                Op::PutKeepingTtl { key: convert(key), value: convert(value) }
            }
        }
    }

    /// Returns the TTL or lease that the operation always sets on its key. Returns `None` if it
    /// sets none, or if the expiry depends on the key's previous state.
    pub fn life(&self) -> Option<&Life<B>> {
        match self {
            Self::PutFor { life, .. } | Self::Append { life: Some(life), .. } => Some(life),
            _ => None,
        }
    }

    /// Returns whether the operation sets an expiry time, and so needs a lease clock timestamp.
    pub fn needs_time(&self) -> bool {
        match self {
            Self::Grant { .. } | Self::Touch { .. } => true,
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
        if let Self::Unchanged { start, end, .. } = self {
            range_of(start, end)
        } else {
            KeyRange::of_key(self.key())
        }
    }

    /// Returns whether all keys that the condition reads are in `range`.
    pub fn lies_in(&self, range: &KeyRange) -> bool {
        if let Self::Unchanged { .. } = self {
            range.contains_range(&self.span())
        } else {
            range.contains(self.key())
        }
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
    /// Returns the key by which the operation is routed. For a range delete, this is the start of
    /// the range.
    pub fn key(&self) -> &[u8] {
        match self {
            Self::Put { key, .. }
            | Self::Delete { key }
            | Self::DeleteRange { start: key, .. }
            | Self::PutFor { key, .. }
            | Self::Touch { key, .. }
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
        if let Self::DeleteRange { .. } = self {
            range.contains_range(&self.span())
        } else {
            range.contains(self.key())
        }
    }

    /// Returns the payload size in bytes: the key and value, or both bounds of a range.
    pub fn size_bytes(&self) -> usize {
        match self {
            Self::Add { key, .. } => key.as_ref().len() + counter::TEXT_BYTES_MAX,
            Self::Put { key, value } | Self::PutKeepingTtl { key, value } => {
                key.as_ref().len() + value.as_ref().len()
            }
            Self::Delete { key }
            | Self::Touch { key, .. }
            | Self::Grant { at: key, .. }
            | Self::End { at: key, .. } => key.as_ref().len(),
            Self::PutFor { key, value, .. } | Self::Append { slot: key, value, .. } => {
                key.as_ref().len()
                    + value.as_ref().len()
                    + self.life().and_then(Life::at).map_or(0, |at| at.as_ref().len())
            }
            Self::DeleteRange { start, end } => start.as_ref().len() + end.as_ref().len(),
        }
    }
}

impl<B: AsRef<[u8]>> Write<B> {
    /// Returns the payload size of all conditions and operations in bytes, which
    /// `limits::REQUEST_BYTES_MAX` limits.
    pub fn size_bytes(&self) -> usize {
        self.conditions.iter().map(Condition::size_bytes).sum::<usize>()
            + self.ops.iter().map(Op::size_bytes).sum::<usize>()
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
