//! Pinned namespaces: one partition whose clock counts changes, with the data model of etcd. `docs/design/etcd.md` has the
//! rules. Keys are user keys: the partition holds exactly one namespace.

mod txn;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use self::txn::{Block, Compare, Delete, Field, Op, OpReply, Order, Page, Put, Range, Relation, Target, Txn, TxnReply};
use crate::limits::{self, PINNED_IMPORT_BYTES_MAX, PINNED_MEMBER_BYTES_MAX};
use crate::{KeyRange, NodeId, Reject, RequestId};

/// The count of changes. It is the partition's clock, and the version of its rows.
pub type Revision = i64;

/// The revision of a namespace that nothing has changed.
pub const FIRST_REVISION: Revision = 1;
/// The highest revision that an import may begin with. Leaves room for all later ones.
pub const IMPORTED_REVISION_MAX: Revision = 1 << 62;
/// The number by which a key says that it has no lease.
pub const NO_LEASE: i64 = 0;

/// A key at one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pair<B = Bytes> {
    /// The key.
    pub key: B,
    /// Its value.
    pub value: B,
    /// The revision of its first put since it was last absent.
    pub created: Revision,
    /// The revision of its last change.
    pub modified: Revision,
    /// How many puts it has had since `created`; 0 if the last change has deleted it.
    pub version: i64,
    /// Its lease, or [`NO_LEASE`].
    pub lease: i64,
}

impl Pair {
    /// What stands for the delete of a key.
    pub fn deleted(key: Bytes, revision: Revision) -> Self {
        Self { key, modified: revision, ..Self::default() }
    }

    /// The same, borrowed.
    pub fn borrowed(&self) -> Pair<&[u8]> {
        let Self { created, modified, version, lease, .. } = *self;
        Pair { key: &self.key, value: &self.value, created, modified, version, lease }
    }
}

impl Pair<&[u8]> {
    /// A copy.
    pub fn copied(&self) -> Pair {
        let Self { key, value, created, modified, version, lease } = *self;
        Pair { key: Bytes::copy_from_slice(key), value: Bytes::copy_from_slice(value), created, modified, version, lease }
    }
}

impl<B: AsRef<[u8]>> Pair<B> {
    /// Whether it stands for a delete.
    pub fn is_deleted(&self) -> bool {
        self.version == 0
    }

    /// What it counts for in limits: key, value and numbers.
    pub fn size_bytes(&self) -> usize {
        self.key.as_ref().len() + self.value.as_ref().len() + size_of::<Pair>()
    }
}

/// One change of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The key afterwards.
    pub pair: Pair,
    /// The key one revision earlier, unless it was absent or that revision is compacted.
    pub previous: Option<Pair>,
}

impl Event {
    /// What it counts for in limits.
    pub fn size_bytes(&self) -> usize {
        self.pair.size_bytes() + self.previous.as_ref().map_or(0, Pair::size_bytes)
    }
}

/// What etcd's clients are told of a node beyond the map, or of one that is to come.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Its number among etcd's clients.
    pub id: u64,
    /// `None` until a node with one of `peer_urls` has started.
    pub node: Option<NodeId>,
    /// Where it was announced to be.
    pub peer_urls: Vec<String>,
    /// Where its front end is reached.
    pub client_urls: Vec<String>,
    /// Whether it was added as a learner, and not promoted yet.
    pub is_learner: bool,
}

/// A step of filling a namespace with the keys and revisions of another store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Import {
    /// Goes to a revision, compacts there, and refuses callers' changes from now on. Needs a namespace that nothing has
    /// changed, or an unfinished import from the same source.
    Begin {
        /// Names the other store.
        source: u64,
        /// Its revision.
        revision: Revision,
    },
    /// Makes these pairs the only ones of a range.
    Copy {
        /// As in `Begin`.
        revision: Revision,
        /// The range.
        range: KeyRange,
        /// In key order.
        pairs: Vec<Pair>,
    },
    /// Repeats whole revisions of the other store.
    Follow {
        /// In their order, from the next revision on.
        changes: Vec<Pair>,
    },
    /// Makes leases, or sets their TTLs in ms. No lease runs before `Finish`.
    Leases(Vec<(i64, u64)>),
    /// Starts all leases, and takes callers' changes.
    Finish,
}

/// What enters the log of a pinned partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Answered by [`Body::Txn`].
    Txn(Txn),
    /// Refuses reads and watches below a revision from now on.
    Compact(Revision),
    /// Drops a part of the compacted history. Answered by [`Body::Trimmed`].
    Trim,
    /// Makes a lease.
    Grant {
        /// Its number.
        lease: i64,
        /// Its TTL.
        ttl_ms: u64,
    },
    /// Ends a lease with its keys.
    Revoke(i64),
    /// Stores the record of a member.
    SetMember(Member),
    /// Drops it.
    RemoveMember(u64),
    /// See [`Import`].
    Import(Import),
}

impl Change {
    /// Payload bytes.
    pub fn size_bytes(&self) -> usize {
        match self {
            Self::Txn(txn) => txn.size_bytes(),
            Self::SetMember(member) => member.peer_urls.iter().chain(&member.client_urls).map(|url| url.len() + 8).sum(),
            Self::Import(Import::Copy { range, pairs, .. }) => {
                range.start.len() + range.end.len() + pairs.iter().map(Pair::size_bytes).sum::<usize>()
            }
            Self::Import(Import::Follow { changes }) => changes.iter().map(Pair::size_bytes).sum(),
            Self::Import(Import::Leases(leases)) => size_of_val(leases.as_slice()),
            _ => size_of::<Revision>(),
        }
    }

    /// Whether it sets a deadline, and so needs a reading of the led time.
    pub fn needs_time(&self) -> bool {
        matches!(self, Self::Grant { .. } | Self::Import(_))
    }

    /// Checks its size, which a transaction does by itself.
    pub fn check_size(&self) -> Result<(), Reject> {
        match self {
            Self::SetMember(_) => limits::at_most("bytes of a member's URLs", self.size_bytes(), PINNED_MEMBER_BYTES_MAX),
            Self::Import(_) => limits::at_most("bytes of one step of an import", self.size_bytes(), PINNED_IMPORT_BYTES_MAX),
            _ => Ok(()),
        }
    }
}

/// One item of `Command::Steps`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinnedStep {
    /// `None` for steps that the leader makes itself.
    pub request: Option<RequestId>,
    /// The change.
    pub change: Change,
}

/// Which events a watcher asks for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// Their keys.
    pub range: KeyRange,
    /// The first revision.
    pub from: Revision,
    /// The last one that may be in the answer.
    pub upto: Revision,
    /// Whether the events need their previous pairs. Those beyond the limit of an answer are left out.
    pub with_previous: bool,
    /// The watcher keeps up: the replica waits a moment for `from`, and answers from its memory also if that is compacted.
    /// It refuses a revision that is larger than this memory.
    pub is_live: bool,
}

/// What a replica answers without the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// A transaction that changes nothing. Answered by [`Body::Txn`].
    Read(Txn),
    /// Answered by [`Body::Events`].
    History(History),
    /// Answered by [`Body::Lease`], on the leader.
    Lease {
        /// Its number.
        lease: i64,
        /// Whether to list its keys.
        with_keys: bool,
    },
    /// Answered by [`Body::Leases`].
    Leases,
    /// Answered by [`Body::Members`].
    Members,
    /// Answered by [`Body::Status`].
    Status,
    /// Sums up the pairs at a revision; 0 is the newest. Answered by [`Body::Hash`].
    Hash(Revision),
}

/// Which replica may answer a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Freshness {
    /// The leader, once a majority has confirmed it.
    Linearizable,
    /// Any that has reached this revision.
    AtLeast(Revision),
}

/// One call of a pinned partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Call {
    /// Applies a change once.
    Change(PinnedStep),
    /// Gives a lease its TTL again. Answered by [`Body::Lease`].
    Renew(i64),
    /// Reads.
    Query(Query, Freshness),
}

impl Call {
    /// Whether the answer holds one pair at most, and is found without a walk.
    pub fn is_small(&self) -> bool {
        match self {
            Self::Change(PinnedStep { change: Change::Txn(txn), .. }) | Self::Query(Query::Read(txn), _) => txn.is_small(),
            Self::Query(Query::Lease { with_keys, .. }, _) => !with_keys,
            Self::Change(_) | Self::Renew(_) | Self::Query(Query::Members | Query::Status, _) => true,
            Self::Query(Query::History(_) | Query::Leases | Query::Hash(_), _) => false,
        }
    }
}

/// Why a call has changed nothing. Session tables store it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The revision lies below the compacted one.
    Compacted,
    /// The revision has not come yet.
    FutureRevision,
    /// A put is to keep the value or the lease of an absent key.
    KeyNotFound,
    /// The lease is not there.
    LeaseNotFound,
    /// The lease is there already.
    LeaseExists,
    /// A key is empty.
    EmptyKey,
    /// A branch puts a key twice, or puts and deletes it.
    DuplicateKey,
    /// The lists of a transaction are too long, or are no tree.
    TooManyOps,
    /// The request has too many bytes.
    RequestTooLarge,
    /// The answer would have too many bytes.
    AnswerTooLarge,
    /// The table of leases or of members is full.
    TableFull,
    /// An import is under way.
    Importing,
    /// An import would overwrite changes, or those of an import from another source.
    NotEmpty,
    /// A step of an import does not follow the one before.
    OutOfStep,
}

/// A lease, as its leader sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The TTL that it was granted.
    pub ttl_ms: u64,
    /// What is left of that.
    pub left_ms: u64,
    /// Its keys in order, if they were asked for.
    pub keys: Vec<Bytes>,
}

/// What a replica says of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The leader, if the replica has heard of it lately.
    pub leader: Option<NodeId>,
    /// The last entry that it knows to be committed.
    pub committed_index: u64,
    /// The last entry that it has applied.
    pub applied_index: u64,
    /// The bytes of the partition in tables on disk.
    pub bytes: u64,
    /// Whether the namespace has reached its quota of bytes.
    pub is_full: bool,
}

/// What a call has found or done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// The change is made.
    Done,
    /// See [`TxnReply`].
    Txn(TxnReply),
    /// Whether no compacted history is left.
    Trimmed(bool),
    /// All events of whole revisions, in order, and the revision up to which that is all.
    Events(Vec<Event>, Revision),
    /// `None`: the lease is not there.
    Lease(Option<Lease>),
    /// The numbers of all leases.
    Leases(Vec<i64>),
    /// The records of members.
    Members(Vec<Member>),
    /// See [`Status`].
    Status(Status),
    /// The sum, which is never 0.
    Hash(u32),
}

/// The answer to a [`Call`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// The revision of the replica when it has answered.
    pub revision: Revision,
    /// The compacted revision; 0 before the first compaction.
    pub compacted: Revision,
    /// The Raft term of the replica.
    pub term: u64,
    /// The outcome.
    pub body: Result<Body, Refusal>,
}

impl Answer {
    /// What a transaction of one range has found; nothing, if it was another call.
    pub fn into_page(self) -> Result<Page, Refusal> {
        let last = if let Body::Txn(mut reply) = self.body? { reply.replies.pop() } else { None };
        Ok(if let Some(OpReply::Range(_, page)) = last { page } else { Page::default() })
    }
}
