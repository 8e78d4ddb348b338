//! Types for pinned namespaces. A pinned namespace has etcd's data model and lives in a single
//! partition, whose clock counts changes. See `docs/internals/design/etcd.md` for the rules. Keys
//! here are user keys, because the partition holds exactly one namespace.

mod bounded;
mod txn;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use self::txn::{
    Block, Compare, Delete, Field, Op, OpReply, Order, Page, Put, Range, Relation, Target, Txn,
    TxnReply,
};
use crate::limits::{
    PINNED_CHANGE_BYTES_MAX, PINNED_MEMBER_BYTES_MAX, PINNED_RAISED_BYTES_MAX,
    PINNED_REQUEST_BYTES_MAX, at_most,
};
use crate::{KeyRange, NodeId, Reject, RequestId};

/// An etcd revision, which counts the changes to a namespace. It serves as the partition's clock
/// and as the version of its rows.
pub type Revision = i64;

/// The revision of a namespace that has never been changed.
pub const FIRST_REVISION: Revision = 1;
/// The highest revision that an import may begin with. It leaves room for all later revisions.
pub const IMPORTED_REVISION_MAX: Revision = 1 << 62;
/// The lease id of a key that has no lease.
pub const NO_LEASE: i64 = 0;

/// A key-value pair at one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pair<B = Bytes> {
    /// The key.
    pub key: B,
    /// Its value.
    pub value: B,
    /// The revision at which the key was created, or recreated after its last deletion.
    pub created: Revision,
    /// The revision of its last change.
    pub modified: Revision,
    /// The number of puts since `created`, or 0 if the last change deleted the key.
    pub version: i64,
    /// Its lease, or [`NO_LEASE`].
    pub lease: i64,
}

impl Pair {
    /// Creates a tombstone, the pair that represents the deletion of a key.
    pub fn deleted(key: Bytes, revision: Revision) -> Self {
        Self { key, modified: revision, ..Self::default() }
    }

    /// Returns a borrowed view of the pair.
    pub fn borrowed(&self) -> Pair<&[u8]> {
        let Self { created, modified, version, lease, .. } = *self;
        Pair { key: &self.key, value: &self.value, created, modified, version, lease }
    }
}

impl Pair<&[u8]> {
    /// Returns an owned copy of the pair.
    pub fn copied(&self) -> Pair {
        let Self { key, value, created, modified, version, lease } = *self;
        Pair {
            key: Bytes::copy_from_slice(key),
            value: Bytes::copy_from_slice(value),
            created,
            modified,
            version,
            lease,
        }
    }
}

impl<B: AsRef<[u8]>> Pair<B> {
    /// Returns whether the pair is a tombstone.
    pub fn is_deleted(&self) -> bool {
        self.version == 0
    }

    /// Returns the size that counts towards size limits: the key, the value and the fixed-size
    /// fields.
    pub fn size_bytes(&self) -> usize {
        self.key.as_ref().len() + self.value.as_ref().len() + size_of::<Pair>()
    }
}

/// One change of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The pair after the change.
    pub pair: Pair,
    /// The pair one revision earlier, unless the key was absent or that revision is compacted.
    pub previous: Option<Pair>,
}

impl Event {
    /// Returns the size that counts towards limits.
    pub fn size_bytes(&self) -> usize {
        self.pair.size_bytes() + self.previous.as_ref().map_or(0, Pair::size_bytes)
    }
}

/// The member record shown to etcd clients, with details that the partition map lacks. It describes
/// a current node or a node that has yet to join.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The member id that etcd clients see.
    pub id: u64,
    /// `None` until a node with one of `peer_urls` has started.
    pub node: Option<NodeId>,
    /// The peer URLs with which the member was announced.
    #[serde(deserialize_with = "bounded::elements")]
    pub peer_urls: Vec<String>,
    /// The URLs of the member's etcd front end.
    #[serde(deserialize_with = "bounded::elements")]
    pub client_urls: Vec<String>,
    /// Whether it was added as a learner, and not promoted yet.
    pub is_learner: bool,
}

/// One step of importing the keys and revisions of another store into a namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Import {
    /// Starts the import. It advances the namespace to `revision`, and compacts at that revision.
    /// Changes from callers are rejected until `Finish`. The namespace must never have been
    /// changed, or must hold an unfinished import from the same source.
    Begin {
        /// Identifies the source store.
        source: u64,
        /// The source store's revision.
        revision: Revision,
    },
    /// Replaces the contents of a range with these pairs.
    Copy {
        /// As in `Begin`.
        revision: Revision,
        /// The range.
        range: KeyRange,
        /// The pairs, in key order.
        #[serde(deserialize_with = "bounded::elements")]
        pairs: Vec<Pair>,
    },
    /// Replays whole revisions of the source store.
    Follow {
        /// The changes in order, starting at the next revision.
        #[serde(deserialize_with = "bounded::elements")]
        changes: Vec<Pair>,
    },
    /// Creates leases, or sets their TTLs in ms. No lease counts down before `Finish`.
    Leases(#[serde(deserialize_with = "bounded::elements")] Vec<(i64, u64)>),
    /// Starts the countdown of all leases, and accepts changes from callers again.
    Finish,
}

/// A change that is proposed to the Raft log of a pinned (etcd-compatible) namespace's partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Runs a transaction. Returns [`Body::Txn`].
    Txn(Txn),
    /// Compacts at a revision. Reads and watches below it are rejected from then on.
    Compact(Revision),
    /// Physically deletes one batch of the history that has been compacted. Returns
    /// [`Body::Trimmed`].
    Trim,
    /// Grants a lease.
    Grant {
        /// The lease id.
        lease: i64,
        /// Its TTL.
        ttl_ms: u64,
    },
    /// Revokes a lease and deletes its keys.
    Revoke(i64),
    /// Stores the record of a member.
    SetMember(Member),
    /// Removes the record of a member.
    RemoveMember(u64),
    /// Runs one step of an [`Import`].
    Import(Import),
}

impl Change {
    /// Returns the payload size in bytes.
    pub fn size_bytes(&self) -> usize {
        match self {
            Self::Txn(txn) => txn.size_bytes(),
            Self::SetMember(member) => {
                member.peer_urls.iter().chain(&member.client_urls).map(|url| url.len() + 8).sum()
            }
            Self::Import(Import::Copy { range, pairs, .. }) => {
                range.start.len()
                    + range.end.len()
                    + pairs.iter().map(Pair::size_bytes).sum::<usize>()
            }
            Self::Import(Import::Follow { changes }) => changes.iter().map(Pair::size_bytes).sum(),
            Self::Import(Import::Leases(leases)) => size_of_val(leases.as_slice()),
            _ => size_of::<Revision>(),
        }
    }

    /// Returns whether the change sets an expiry time, and so needs a lease clock timestamp.
    pub fn needs_time(&self) -> bool {
        matches!(self, Self::Grant { .. } | Self::Import(_))
    }

    /// Checks the size of the change. Transactions are checked separately.
    pub fn check_size(&self) -> Result<(), Reject> {
        match self {
            Self::SetMember(_) => {
                at_most("bytes of a member's URLs", self.size_bytes(), PINNED_MEMBER_BYTES_MAX)
            }
            Self::Import(step) => {
                if let Import::Copy { pairs, .. } | Import::Follow { changes: pairs } = step {
                    for Pair { key, value, .. } in pairs {
                        at_most("bytes of a key", key.len(), PINNED_REQUEST_BYTES_MAX)?;
                        at_most(
                            "bytes of a key with its value",
                            key.len() + value.len(),
                            PINNED_RAISED_BYTES_MAX,
                        )?;
                    }
                }
                at_most(
                    "bytes of one step of an import",
                    self.size_bytes(),
                    PINNED_CHANGE_BYTES_MAX,
                )
            }
            _ => Ok(()),
        }
    }
}

/// A change to a pinned namespace with its request id, as one item of `Command::Steps`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinnedStep {
    /// The request id, or `None` for a change that the leader makes itself.
    pub request: Option<RequestId>,
    /// The change.
    pub change: Change,
}

/// The events that a watcher requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The watched keys.
    pub range: KeyRange,
    /// The first revision whose events are requested.
    pub from: Revision,
    /// The last revision that the response may include.
    pub upto: Revision,
    /// Whether to include each event's previous pair. Previous pairs beyond the response size limit
    /// are omitted.
    pub with_previous: bool,
    /// Whether the watcher has caught up. If so, the replica waits briefly for the revision `from`,
    /// and serves from its in-memory event buffer even if that revision is compacted. The query is
    /// rejected if one revision's events are too large for that buffer.
    pub is_live: bool,
}

/// A read that a replica serves without using the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// Runs a read-only transaction. Returns [`Body::Txn`].
    Read(Txn),
    /// Reads events. Returns [`Body::Events`].
    History(History),
    /// Looks up a lease on the leader. Returns [`Body::Lease`].
    Lease {
        /// The lease id.
        lease: i64,
        /// Whether to list its keys.
        with_keys: bool,
    },
    /// Lists the leases. Returns [`Body::Leases`].
    Leases,
    /// Lists the members. Returns [`Body::Members`].
    Members,
    /// Reads the replica's status. Returns [`Body::Status`].
    Status,
    /// Computes a checksum of the pairs at a revision, where 0 means the newest. Returns
    /// [`Body::Hash`].
    Hash(Revision),
}

/// Which replica may answer a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Freshness {
    /// The leader, once a quorum has confirmed its leadership.
    Linearizable,
    /// Any replica that has reached this revision.
    AtLeast(Revision),
}

/// One call to the partition of a pinned (etcd-compatible) namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Call {
    /// Applies a change. A retry with the same request id does not apply it again.
    Change(PinnedStep),
    /// Renews a lease for its full TTL. Returns [`Body::Lease`].
    Renew(i64),
    /// Runs a query.
    Query(Query, Freshness),
}

impl Call {
    /// Returns whether the response holds at most one key-value pair and needs no scan.
    pub fn is_small(&self) -> bool {
        match self {
            Self::Change(PinnedStep { change: Change::Txn(txn), .. })
            | Self::Query(Query::Read(txn), _) => txn.is_small(),
            Self::Query(Query::Lease { with_keys, .. }, _) => !with_keys,
            Self::Change(_) | Self::Renew(_) | Self::Query(Query::Members | Query::Status, _) => {
                true
            }
            Self::Query(Query::History(_) | Query::Leases | Query::Hash(_), _) => false,
        }
    }
}

/// Why a call was rejected without changing anything. The reason is stored in session tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The revision is below the compacted revision.
    Compacted,
    /// The revision is in the future.
    FutureRevision,
    /// A put asks to keep the value or the lease of a key that does not exist.
    KeyNotFound,
    /// The lease does not exist.
    LeaseNotFound,
    /// The lease already exists.
    LeaseExists,
    /// A key is empty.
    EmptyKey,
    /// A branch puts a key twice, or puts and deletes it.
    DuplicateKey,
    /// A transaction has too many comparisons or operations, or its nested blocks do not form a
    /// tree.
    TooManyOps,
    /// The request has too many bytes.
    RequestTooLarge,
    /// The response would be too large.
    AnswerTooLarge,
    /// The table of leases or of members is full.
    TableFull,
    /// An import is under way.
    Importing,
    /// An import would overwrite existing changes, or the data of an import from another source.
    NotEmpty,
    /// An import step is out of sequence.
    OutOfStep,
}

/// The state of a lease on the partition's leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The TTL that it was granted.
    pub ttl_ms: u64,
    /// The remaining TTL.
    pub left_ms: u64,
    /// Its keys in order, if they were requested.
    pub keys: Vec<Bytes>,
}

/// The status that a replica reports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The leader, if the replica has heard from it recently.
    pub leader: Option<NodeId>,
    /// The index of the last log entry that the replica knows to be committed.
    pub committed_index: u64,
    /// The index of the last log entry that the replica has applied.
    pub applied_index: u64,
    /// The size of the partition's data in the storage engine's SST files, or the size that counts
    /// towards the quota `total_bytes` if the namespace has one.
    pub bytes: u64,
    /// Whether the namespace has reached its quota `bytes` or `total_bytes`.
    pub is_full: bool,
}

/// The result of a successful call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// The change was applied.
    Done,
    /// See [`TxnReply`].
    Txn(TxnReply),
    /// True if all compacted history has now been deleted.
    Trimmed(bool),
    /// The events in order, and the revision up to which the list is complete. No revision is
    /// included only in part.
    Events(Vec<Event>, Revision),
    /// The lease, or `None` if it does not exist.
    Lease(Option<Lease>),
    /// The ids of all leases.
    Leases(Vec<i64>),
    /// The records of members.
    Members(Vec<Member>),
    /// See [`Status`].
    Status(Status),
    /// The checksum, which is never 0.
    Hash(u32),
}

/// The response to a [`Call`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// The replica's revision when it responded.
    pub revision: Revision,
    /// The compacted revision; 0 before the first compaction.
    pub compacted: Revision,
    /// The Raft term of the replica.
    pub term: u64,
    /// The outcome.
    pub body: Result<Body, Refusal>,
}

impl Answer {
    /// Returns the page read by a transaction with a single range operation. For any other call,
    /// the page is empty.
    pub fn into_page(self) -> Result<Page, Refusal> {
        let last = if let Body::Txn(mut reply) = self.body? { reply.replies.pop() } else { None };
        Ok(if let Some(OpReply::Range(_, page)) = last { page } else { Page::default() })
    }
}
