//! All kinds of engine keys, in one enum. Each kind has a fixed number, which also determines its
//! sort order.
//!
//! ```text
//!   01 partition:8                                      Replica   the descriptor and this replica's id
//!   02 partition:8                                      Applied   how far the log was applied
//!   03 partition:8 session.partition:8 session.opened:8 Session   one session and its remembered replies
//!   03 partition:8 ff*8 06 transaction:32               Prepared  the locks and rows of one transaction
//!   03 partition:8 ff*8 07 transaction:32               Decided   a commit that participants may not know yet
//!   03 partition:8 ff*8 08                              Seal      the partition waits to be absorbed by a merge
//!   03 partition:8 ff*8 09                              Inheritance  when its range changed, which sessions it evicted
//!   03 partition:8 ff*8 0a                              Led       the lease clock
//!   03 partition:8 ff*8 0b lease:8                      Lease     a local or remote lease
//!   03 partition:8 ff*8 0c                              Shifts    how merges have shifted the deadlines of keys with a TTL
//!   03 partition:8 ff*8 0d                              Pinned    members, import and trimming of a pinned namespace
//!   03 partition:8 ff*8 0e revision:8 part:4            History   the keys that one of its revisions has changed
//!   03 partition:8 ff*8 0f                              Check     the progress and the finding of replica checks
//!   04 partition:8                                      Floor     the last index of the most recently installed snapshot
//!   05 partition:8                                      Tombstone the newest replica that was removed from this node
//!   10 namespace:4 escape(user key) 00 00 !version:8    Data      one version of one key
//!   11 internal key                                     Timed     the deadline of a key
//!   12 internal key                                     Leased    the lease of a key
//! ```
//!
//! Numbers are big endian, so they sort numerically. In a data key, the user key is escaped (`00`
//! becomes `00 ff`) and terminated by `00 00`, so that no encoded key is a prefix of another and
//! the order of user keys is preserved. The version is inverted, so that the newest sorts first.
//! The namespace has a fixed length and needs no escaping, which saves three bytes on most keys. A
//! data key without its version is called its *key prefix* (often `part` in the code).
//!
//! The last three kinds are indexed by key, so a split moves none of them. All other kinds carry
//! the id of the partition that *owns* them. Per-partition kinds that were added in later cluster
//! levels sort directly after the partition's sessions, within the same key range, so that
//! snapshots need no new range for them.

use bytes::Bytes;
use kontiki_types::key::{KeyRange, NAMESPACE_PREFIX_BYTES};
use kontiki_types::lease::LeaseId;
use kontiki_types::txn::TxnId;
use kontiki_types::{Fault, PartitionId, SessionId, Version, encoding};
use serde::Deserialize;

/// Bytes of the version at the end of a data key.
pub(crate) const VERSION_BYTES: usize = 8;

const REPLICA: u8 = 0x01;
const APPLIED: u8 = 0x02;
const SESSION: u8 = 0x03;
const FLOOR: u8 = 0x04;
const TOMBSTONE: u8 = 0x05;
const PREPARED: u8 = 0x06;
const DECIDED: u8 = 0x07;
const SEAL: u8 = 0x08;
const INHERITANCE: u8 = 0x09;
const LEASE_CLOCK: u8 = 0x0a;
const LEASE: u8 = 0x0b;
const SHIFTS: u8 = 0x0c;
const PINNED: u8 = 0x0d;
const HISTORY: u8 = 0x0e;
const CHECK: u8 = 0x0f;
const DATA: u8 = 0x10;
const DEADLINE: u8 = 0x11;
const LEASED: u8 = 0x12;

/// A placeholder for the partition id of a session. It is used in the keys of the metadata records
/// that sort after a partition's sessions. No partition has this id.
const NO_SESSION: [u8; 8] = [0xff; 8];

/// Follows every `00` inside a user key.
const ESCAPED_ZERO: u8 = 0xff;
/// A user key is terminated by `00` followed by this byte.
const END: u8 = 0x00;

/// A key on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Key<B> {
    /// One replica of this node: `encode((descriptor, replica id))`.
    Replica {
        /// Its partition.
        partition: PartitionId,
    },
    /// How far a replica has applied its log: see `machine`.
    Applied {
        /// Its partition.
        partition: PartitionId,
    },
    /// One session known to a replica: see `sessions`.
    Session {
        /// The partition that stores the session.
        partition: PartitionId,
        /// The session.
        session: SessionId,
    },
    /// The last index of the snapshot from which this replica started: `encode(index)`. The log may
    /// lack the entries up to it.
    Floor {
        /// Its partition.
        partition: PartitionId,
    },
    /// The newest replica of a partition that was removed from this node: `encode(replica id)`.
    /// Neither it nor an older replica is ever created here again.
    Tombstone {
        /// The partition.
        partition: PartitionId,
    },
    /// A transaction's locks and pending writes in a participant: see `locks`.
    Prepared {
        /// The partition that keeps it.
        partition: PartitionId,
        /// The transaction attempt.
        txn: TxnId,
    },
    /// A transaction's commit decision, in its anchor partition: see `locks`.
    Decided {
        /// The partition that keeps it.
        partition: PartitionId,
        /// The transaction attempt.
        txn: TxnId,
    },
    /// Marks a partition that waits to be absorbed by a merge: `encode(seal)`.
    Seal {
        /// The partition.
        partition: PartitionId,
    },
    /// When a partition last split or merged, and which sessions it has evicted: see `sessions`.
    Inheritance {
        /// The partition.
        partition: PartitionId,
    },
    /// One version of one key: see `record`.
    Data {
        /// The internal key: a namespace prefix followed by the user key.
        key: B,
        /// The version.
        version: Version,
    },
    /// A partition's lease clock. It is stored once the partition has had a lease or a key with a
    /// TTL. See `ends` for this kind and the next four.
    Led {
        /// The partition.
        partition: PartitionId,
    },
    /// A lease that has its home key or any attached keys in the partition.
    Lease {
        /// The partition.
        partition: PartitionId,
        /// The lease.
        lease: LeaseId,
    },
    /// The offsets by which merges have shifted the deadlines of keys with a TTL.
    Shifts {
        /// The partition.
        partition: PartitionId,
    },
    /// The deadline of a key.
    Timed {
        /// The internal key.
        key: B,
    },
    /// The lease of a key.
    Leased {
        /// The internal key.
        key: B,
    },
    /// The metadata of a pinned (etcd-compatible) partition. See `pinned` for this kind and the
    /// next.
    Pinned {
        /// The partition.
        partition: PartitionId,
    },
    /// The keys that one revision of a pinned (etcd-compatible) partition has changed, in order.
    History {
        /// The partition.
        partition: PartitionId,
        /// The revision.
        revision: Version,
        /// The record's number within the revision, from 0. A revision with many keys has several
        /// records.
        part: u32,
    },
    /// The progress and the finding of a partition's replica checks: `encode(state)`.
    Check {
        /// The partition.
        partition: PartitionId,
    },
}

impl<B: AsRef<[u8]>> Key<B> {
    /// The bytes of the key.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(match self {
            // This leaves room for the version, and for escaping the zeros of a small integer.
            Self::Data { key, .. } => key.as_ref().len() + 20,
            _ => 32,
        });
        self.encode_into(&mut out);
        out
    }

    /// Like [`Key::encode`], but appends to `out`.
    pub fn encode_into(&self, out: &mut Vec<u8>) {
        match self {
            Self::Replica { partition } => put_partition(out, REPLICA, *partition),
            Self::Applied { partition } => put_partition(out, APPLIED, *partition),
            Self::Session { partition, session } => {
                put_partition(out, SESSION, *partition);
                out.extend(session.partition.0.to_be_bytes());
                out.extend(session.opened.0.to_be_bytes());
            }
            Self::Floor { partition } => put_partition(out, FLOOR, *partition),
            Self::Tombstone { partition } => put_partition(out, TOMBSTONE, *partition),
            Self::Prepared { partition, txn } => put_txn(out, PREPARED, *partition, txn),
            Self::Decided { partition, txn } => put_txn(out, DECIDED, *partition, txn),
            Self::Seal { partition } => put_after_sessions(out, SEAL, *partition),
            Self::Inheritance { partition } => put_after_sessions(out, INHERITANCE, *partition),
            Self::Data { key, version } => {
                put_data_prefix(out, key.as_ref());
                out.extend((!version.0).to_be_bytes());
            }
            Self::Led { partition } => put_after_sessions(out, LEASE_CLOCK, *partition),
            Self::Lease { partition, lease } => {
                put_after_sessions(out, LEASE, *partition);
                out.extend(lease.0.to_be_bytes());
            }
            Self::Shifts { partition } => put_after_sessions(out, SHIFTS, *partition),
            Self::Pinned { partition } => put_after_sessions(out, PINNED, *partition),
            Self::Check { partition } => put_after_sessions(out, CHECK, *partition),
            Self::History { partition, revision, part } => {
                put_after_sessions(out, HISTORY, *partition);
                out.extend(revision.0.to_be_bytes());
                out.extend(part.to_be_bytes());
            }
            Self::Timed { key } => out.extend([&[DEADLINE], key.as_ref()].concat()),
            Self::Leased { key } => out.extend([&[LEASED], key.as_ref()].concat()),
        }
    }
}

impl Key<Bytes> {
    /// Decodes a key. If it is malformed, the fault shows its bytes.
    pub fn decode(bytes: &[u8]) -> Result<Self, Fault> {
        Self::parse(bytes).ok_or_else(|| corrupt(bytes, "no kind of key has this shape"))
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let (kind, rest) = bytes.split_first()?;
        let partition = || number(rest).map(PartitionId);
        match *kind {
            REPLICA => Some(Self::Replica { partition: partition()? }),
            APPLIED => Some(Self::Applied { partition: partition()? }),
            SESSION => {
                let (keeper, rest) = rest.split_at_checked(8)?;
                let (opener, opened) = rest.split_at_checked(8)?;
                if opener == NO_SESSION && opened.len() != VERSION_BYTES {
                    let partition = PartitionId(number(keeper)?);
                    return match opened {
                        [SEAL] => Some(Self::Seal { partition }),
                        [INHERITANCE] => Some(Self::Inheritance { partition }),
                        [LEASE_CLOCK] => Some(Self::Led { partition }),
                        [LEASE, lease @ ..] => number(lease)
                            .map(|lease| Self::Lease { partition, lease: LeaseId(lease) }),
                        [SHIFTS] => Some(Self::Shifts { partition }),
                        [PINNED] => Some(Self::Pinned { partition }),
                        [CHECK] => Some(Self::Check { partition }),
                        [HISTORY, revision @ .., a, b, c, d] => {
                            let part = u32::from_be_bytes([*a, *b, *c, *d]);
                            Some(Self::History {
                                partition,
                                revision: Version(number(revision)?),
                                part,
                            })
                        }
                        _ => parse_txn(partition, opened),
                    };
                }

                let session = SessionId {
                    partition: PartitionId(number(opener)?),
                    opened: Version(number(opened)?),
                };
                Some(Self::Session { partition: PartitionId(number(keeper)?), session })
            }
            FLOOR => Some(Self::Floor { partition: partition()? }),
            TOMBSTONE => Some(Self::Tombstone { partition: partition()? }),
            DATA => {
                let (prefix, version) = split_data(bytes)?;
                Some(Self::Data { key: data_key(prefix)?, version })
            }
            DEADLINE if rest.len() > NAMESPACE_PREFIX_BYTES => {
                Some(Self::Timed { key: Bytes::copy_from_slice(rest) })
            }
            LEASED if rest.len() > NAMESPACE_PREFIX_BYTES => {
                Some(Self::Leased { key: Bytes::copy_from_slice(rest) })
            }
            _ => None,
        }
    }
}

fn number(bytes: &[u8]) -> Option<u64> {
    bytes.try_into().ok().map(u64::from_be_bytes)
}

fn put_partition(out: &mut Vec<u8>, kind: u8, partition: PartitionId) {
    out.push(kind);
    out.extend(partition.0.to_be_bytes());
}

fn put_after_sessions(out: &mut Vec<u8>, kind: u8, partition: PartitionId) {
    put_partition(out, SESSION, partition);
    out.extend(NO_SESSION);
    out.push(kind);
}

fn put_txn(out: &mut Vec<u8>, kind: u8, partition: PartitionId, txn: &TxnId) {
    put_after_sessions(out, kind, partition);
    for number in [
        txn.session.partition.0,
        txn.session.opened.0,
        txn.sequence,
        u64::from(txn.fingerprint) << 32 | u64::from(txn.attempt),
    ] {
        out.extend(number.to_be_bytes());
    }
}

fn parse_txn(partition: PartitionId, bytes: &[u8]) -> Option<Key<Bytes>> {
    let (kind, numbers) = bytes.split_first()?;
    let numbers: Vec<u64> = numbers.chunks(8).map(number).collect::<Option<_>>()?;
    let [opener, opened, sequence, last] = numbers[..] else { return None };
    let session = SessionId { partition: PartitionId(opener), opened: Version(opened) };
    let txn = TxnId { session, sequence, fingerprint: (last >> 32) as u32, attempt: last as u32 };
    match *kind {
        PREPARED => Some(Key::Prepared { partition, txn }),
        DECIDED => Some(Key::Decided { partition, txn }),
        _ => None,
    }
}

/// Formats an engine key for an error message.
pub fn place(bytes: &[u8]) -> String {
    format!("record `{}`", kontiki_types::key::display(bytes))
}

/// Returns the fault for a record that cannot be what Kontiki wrote under `key`.
pub(crate) fn corrupt(key: &[u8], detail: impl ToString) -> Fault {
    Fault::corrupt(place(key), detail.to_string())
}

/// Decodes the value that is stored under `key`.
pub(crate) fn decode<'r, T: Deserialize<'r>>(key: &[u8], record: &'r [u8]) -> Result<T, Fault> {
    encoding::decode(record).map_err(|error| corrupt(key, error))
}

/// Returns the engine range `[from, to)` that holds the `Replica` records of all partitions.
pub fn replicas() -> (Vec<u8>, Vec<u8>) {
    (vec![REPLICA], vec![REPLICA + 1])
}

/// Returns the engine range `[from, to)` that holds the `Tombstone` records of all partitions.
pub(crate) fn tombstones() -> (Vec<u8>, Vec<u8>) {
    (vec![TOMBSTONE], vec![TOMBSTONE + 1])
}

/// Returns the engine range `[from, to)` that holds a partition's sessions and the metadata records
/// that sort after them.
pub fn sessions(partition: PartitionId) -> (Vec<u8>, Vec<u8>) {
    let mut from = Vec::with_capacity(9);
    put_partition(&mut from, SESSION, partition);
    let mut to = from.clone();
    // This bound is longer than any session key, so it sorts after all of them, but before the next
    // partition's first key.
    to.extend([0xff; 17]);
    (from, to)
}

/// Returns the engine range `[from, to)` that holds a partition's transaction records.
pub fn transactions(partition: PartitionId) -> (Vec<u8>, Vec<u8>) {
    let (mut from, _) = sessions(partition);
    from.extend(NO_SESSION);
    (from, Key::<&[u8]>::Seal { partition }.encode())
}

/// Returns the engine range `[from, to)` that holds a partition's lease clock, its leases and its
/// deadline offsets from merges.
pub fn ends(partition: PartitionId) -> (Vec<u8>, Vec<u8>) {
    (Key::<&[u8]>::Led { partition }.encode(), Key::<&[u8]>::Pinned { partition }.encode())
}

/// Returns the engine range `[from, to)` that holds the deadlines of the keys in `range`.
pub fn timed(range: &KeyRange) -> (Vec<u8>, Vec<u8>) {
    by_key(DEADLINE, range)
}

/// Returns the engine range `[from, to)` that records the lease of each key in `range`.
pub fn leased(range: &KeyRange) -> (Vec<u8>, Vec<u8>) {
    by_key(LEASED, range)
}

fn by_key(kind: u8, range: &KeyRange) -> (Vec<u8>, Vec<u8>) {
    (
        [&[kind], &range.start[..]].concat(),
        if range.end.is_empty() { vec![kind + 1] } else { [&[kind], &range.end[..]].concat() },
    )
}

/// A function that returns the engine range holding one kind of record for the keys in a range.
pub(crate) type ByKey = fn(&KeyRange) -> (Vec<u8>, Vec<u8>);

/// Returns one range function for each kind of record that is indexed by key, in sort order. The
/// only such kind is data records, unless `has_expiry` says that the partition has had leases or
/// TTLs.
pub(crate) fn kinds_by_key(has_expiry: bool) -> &'static [ByKey] {
    if has_expiry { &[data, timed, leased] } else { &[data] }
}

/// Returns the engine range `[from, to)` that holds all data records of the keys in `range`.
pub fn data(range: &KeyRange) -> (Vec<u8>, Vec<u8>) {
    let to = if range.end.is_empty() { vec![DATA + 1] } else { data_bound(&range.end) };
    (data_bound(&range.start), to)
}

/// Appends the key prefix of an internal key: the bytes that the engine keys of all its versions
/// share.
pub(crate) fn put_data_prefix(out: &mut Vec<u8>, key: &[u8]) {
    debug_assert!(key.len() >= NAMESPACE_PREFIX_BYTES, "an internal key starts with its namespace");
    out.push(DATA);

    // Only the zeros of the user's key are escaped, not those of its namespace.
    let mut rest = key;
    let mut unescaped = NAMESPACE_PREFIX_BYTES;
    while let Some(zero) = rest.get(unescaped..).and_then(first_zero) {
        let (piece, after) = rest.split_at(unescaped + zero + 1);
        out.extend_from_slice(piece);
        out.push(ESCAPED_ZERO);
        rest = after;
        unescaped = 0;
    }
    out.extend_from_slice(rest);
    out.extend([0, END]);
}

/// Returns the key prefix of an internal key.
pub(crate) fn data_prefix_of(key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(key.len() + 3 + VERSION_BYTES);
    put_data_prefix(&mut out, key);
    out
}

/// Returns an engine key that sorts after every record with this key prefix, and before every
/// record of the next key.
pub(crate) fn past(part: &[u8]) -> Vec<u8> {
    [part, &[0xff; VERSION_BYTES + 1]].concat()
}

/// Like [`past`], but replaces the contents of `out`.
pub(crate) fn past_into(part: &[u8], out: &mut Vec<u8>) {
    part.clone_into(out);
    out.extend_from_slice(&[0xff; VERSION_BYTES + 1]);
}

/// Returns the engine key at which the data records of the keys at or after `key` begin. `key` may
/// be shorter than a namespace prefix.
fn data_bound(key: &[u8]) -> Vec<u8> {
    if key.len() < NAMESPACE_PREFIX_BYTES {
        let mut out = vec![DATA];
        out.extend_from_slice(key);
        return out;
    }
    data_prefix_of(key)
}

/// Returns the key prefix of a data key (the key without its version), or `None` for any other key.
/// The prefix is found by its terminator, so applying this function to a prefix returns it
/// unchanged, as RocksDB requires. This is called for every key that is written, and never panics.
pub(crate) fn data_prefix(encoded: &[u8]) -> Option<&[u8]> {
    if encoded.first() != Some(&DATA) {
        return None;
    }
    let mut at = 1 + NAMESPACE_PREFIX_BYTES;
    loop {
        at += first_zero(encoded.get(at..)?)? + 1;
        match *encoded.get(at)? {
            END => return encoded.get(..=at),
            ESCAPED_ZERO => at += 1,
            _ => return None,
        }
    }
}

/// Returns the position of the first zero byte, testing eight bytes at a time. RocksDB causes
/// several calls of this function for each read. For keys of the usual length, `memchr` is no
/// faster than a loop over the bytes.
fn first_zero(bytes: &[u8]) -> Option<usize> {
    let (words, rest) = bytes.as_chunks::<8>();
    for (at, word) in words.iter().map(|word| u64::from_le_bytes(*word)).enumerate() {
        // The lowest bit that is set lies in the first zero byte.
        let zeros = word.wrapping_sub(0x0101_0101_0101_0101) & !word & 0x8080_8080_8080_8080;
        if zeros != 0 {
            return Some(8 * at + zeros.trailing_zeros() as usize / 8);
        }
    }
    Some(8 * words.len() + rest.iter().position(|byte| *byte == 0)?)
}

/// Returns whether an engine key lies among the data records.
pub(crate) fn is_data(encoded: &[u8]) -> bool {
    encoded.first() == Some(&DATA)
}

/// Splits a data key into its key prefix and its version. The prefix is not validated.
pub fn split_data(encoded: &[u8]) -> Option<(&[u8], Version)> {
    let (prefix, version) = encoded.split_last_chunk::<VERSION_BYTES>()?;
    (prefix.first() == Some(&DATA)).then_some((prefix, Version(!u64::from_be_bytes(*version))))
}

/// Decodes the internal key from a key prefix.
pub fn data_key(prefix: &[u8]) -> Option<Bytes> {
    let mut key = Vec::with_capacity(prefix.len());
    put_data_key(&mut key, prefix)?;
    Some(Bytes::from(key))
}

/// Decodes the internal key from a key prefix, and appends it to `out`. Returns `None` if the
/// prefix is malformed, in which case part of a key may have been appended.
pub(crate) fn put_data_key(out: &mut Vec<u8>, prefix: &[u8]) -> Option<()> {
    let (namespace, mut user) =
        prefix.strip_prefix(&[DATA])?.split_at_checked(NAMESPACE_PREFIX_BYTES)?;
    out.extend_from_slice(namespace);
    loop {
        let (piece, rest) = user.split_at(user.iter().position(|byte| *byte == 0)?);
        out.extend_from_slice(piece);
        match *rest {
            [_, END] => return Some(()),
            [_, ESCAPED_ZERO, ..] => out.push(0),
            _ => return None,
        }
        user = &rest[2..];
    }
}

#[cfg(test)]
mod tests;
