//! Errors, in five classes: [`Reject`] is deterministic and part of a reply; [`Retry`] was certainly not applied;
//! [`Ambiguous`] may have been applied; [`Fault`] stops one replica; [`Denied`] is a lack of identity or rights.
//! Above the client there is one public [`Error`].

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error as ThisError;

use crate::id::{ClusterId, NodeId, PartitionId};
use crate::key;
use crate::partition::Descriptor;
use crate::session::SessionId;
use crate::version::Version;

/// Refused, for a reason that is the same on every replica. Nothing was changed. The same request gets the same answer
/// again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ThisError)]
pub enum Reject {
    /// A condition did not hold. A write under a lease has one more, [`Reject::LEASE_INDEX`]: that the lease is there.
    #[error("{}", failed(*.index, key, *.version))]
    ConditionFailed {
        /// Which condition, from 0.
        index: u32,
        /// Its key (internal below the client, user key above).
        key: Bytes,
        /// The key's present version; `None` if it is absent.
        version: Option<Version>,
    },
    /// Something is larger than its limit.
    #[error("{what} is {actual}, the limit is {limit}; split it or make it smaller")]
    TooLarge {
        /// What was measured, with its unit, such as "value size in bytes".
        what: String,
        /// The size found.
        actual: u64,
        /// The limit.
        limit: u64,
    },
    /// The request makes no sense.
    #[error("invalid request: {reason}")]
    Invalid {
        /// What is wrong and what to do.
        reason: String,
    },
    /// The session, or this request of it, is older than what the store remembers.
    #[error(
        "session {session} or its request {sequence} is older than the store remembers: whether it was applied is not known any more; \
         open a new session, read, and decide anew"
    )]
    SessionExpired {
        /// The session.
        session: SessionId,
        /// The request.
        sequence: u64,
    },
    /// Another request was made under the same session and number.
    #[error(
        "session {session} has used number {sequence} for a different request: two clients share one session; \
         give each client a session of its own"
    )]
    SessionConflict {
        /// The session.
        session: SessionId,
        /// The number used twice.
        sequence: u64,
    },
    /// The request was routed by an outdated descriptor. The router repairs its map from this error and tries again.
    #[error("the map used for partition {partition} is out of date: it is now {}; refresh the map", shape(descriptors))]
    StaleEpoch {
        /// The partition asked.
        partition: PartitionId,
        /// The partitions that hold its range now, as far as the replica knows.
        descriptors: Vec<Descriptor>,
    },
    /// The keys of one atomic write lie in more than one partition, and the cluster is below `Level::TRANSACTIONS`.
    #[error(
        "an atomic write must stay in one partition, but `{}` is in {first} and `{}` in {second}; write them separately, or bring all nodes to cluster level 5 (`kontiki status`)",
        key::display(key_a),
        key::display(key_b)
    )]
    CrossPartition {
        /// A key.
        key_a: Bytes,
        /// Its partition.
        first: PartitionId,
        /// Another key.
        key_b: Bytes,
        /// Its partition.
        second: PartitionId,
    },
    /// The snapshot is older than the partition's horizon.
    #[error("version {version} is older than the oldest one kept, {oldest}; read at a newer version")]
    VersionTooOld {
        /// The version asked.
        version: Version,
        /// The oldest kept.
        oldest: Version,
    },
    /// The partition's clock has not reached the snapshot's version.
    #[error("version {version} lies in the future: the newest is {newest}; read at a version that a reply has named")]
    VersionInFuture {
        /// The version asked.
        version: Version,
        /// The newest here.
        newest: Version,
    },
    /// The request is meant for another cluster: this one was restored or recovered, or the address belongs to another
    /// cluster now.
    #[error(
        "this is the cluster {here}, and the request is meant for {asked}: the cluster was restored or recovered since, or was created again, or the address is that of \
         another one; connect anew, and forget the tokens, versions and sessions of before"
    )]
    OtherCluster {
        /// The cluster that the caller or its token knows.
        asked: ClusterId,
        /// The cluster that answers.
        here: ClusterId,
    },
}

fn failed(index: u32, key: &[u8], version: Option<Version>) -> String {
    let key = key::display(key);
    if index == Reject::LEASE_INDEX {
        return format!("the lease at `{key}` has ended; take a new one, and put its keys again");
    }
    let found = version.map_or_else(|| "is absent".to_owned(), |version| format!("has version {version}"));
    format!("condition {index} on key `{key}` failed: the key {found}; read it again and decide anew")
}

fn shape(descriptors: &[Descriptor]) -> String {
    if descriptors.is_empty() {
        return "elsewhere".to_owned();
    }
    let parts: Vec<_> = descriptors.iter().map(|d| format!("{} {} at epoch {}", d.id, d.range, d.epoch)).collect();
    parts.join(", ")
}

impl Reject {
    /// The index of `ConditionFailed` for a lease that has ended. Its key is the one at which the lease lay.
    pub const LEASE_INDEX: u32 = u32::MAX;

    /// The refusal of a write under the lease that lay at a key.
    pub fn lease_ended(at: Bytes) -> Self {
        Self::ConditionFailed { index: Self::LEASE_INDEX, key: at, version: None }
    }

    /// `Invalid` with a reason.
    pub fn invalid(reason: impl Into<String>) -> Self {
        Self::Invalid { reason: reason.into() }
    }
}

/// Certainly not applied. The caller may send the same request again, to this node or to the one that the hint names.
#[derive(Clone, Debug, PartialEq, Eq, ThisError)]
pub enum Retry {
    /// This node does not lead the partition.
    #[error("this node does not lead partition {partition}; {}", leader.map_or_else(|| "no leader is known, try again soon".to_owned(), |node| format!("ask {node}")))]
    NotLeader {
        /// The partition.
        partition: PartitionId,
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// This node holds no replica of the partition, or not yet.
    #[error("this node holds no replica of partition {partition}; refresh the map")]
    UnknownPartition {
        /// The partition.
        partition: PartitionId,
    },
    /// No node that could answer can be reached, or no majority.
    #[error("unavailable: {reason}")]
    Unavailable {
        /// Why.
        reason: String,
    },
    /// A queue or budget is full.
    #[error("overloaded: {what} is at its limit of {limit}; try again in {retry_after_ms} ms")]
    Overloaded {
        /// The queue or budget.
        what: String,
        /// Its limit.
        limit: u64,
        /// When to try again, in ms.
        retry_after_ms: u64,
    },
}

/// The write may have been applied, or may still be: it was sent or proposed, and its outcome is not known.
#[derive(Clone, Debug, PartialEq, Eq, ThisError)]
#[error(
    "the outcome is not known: {reason}; it may have been applied: retry with the same request id, or read before deciding anew"
)]
pub struct Ambiguous {
    /// What happened.
    pub reason: String,
}

/// Refused for lack of an identity, a right, a namespace or room in it; certainly not applied. It cannot be serialised: it depends on one node's
/// copy of the rules, and must enter neither a log nor a session table.
#[derive(Clone, Debug, PartialEq, Eq, ThisError)]
#[error("{message}")]
pub struct Denied {
    /// What is lacking.
    pub reason: Denial,
    /// What the caller sent and what is missing; never other users, keys, values or grants.
    pub message: String,
}

/// Why a call is denied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Denial {
    /// The cluster does not know the caller.
    Unauthenticated,
    /// The caller lacks a right.
    PermissionDenied,
    /// The client does not trust the node, and has sent nothing.
    UntrustedNode,
    /// The namespace does not exist, is deleted, or the caller has no right in it.
    NoNamespace,
    /// The namespace holds as many bytes as it may.
    QuotaExceeded,
}

impl Denial {
    /// The word for it in JSON output and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Unauthenticated => "unauthenticated",
            Self::PermissionDenied => "permission_denied",
            Self::UntrustedNode => "untrusted_node",
            Self::NoNamespace => "no_namespace",
            Self::QuotaExceeded => "quota_exceeded",
        }
    }

    /// A refusal for this reason.
    pub fn because(self, message: impl Into<String>) -> Denied {
        Denied { reason: self, message: message.into() }
    }
}

/// A broken replica: I/O error, checksum mismatch, broken invariant. That replica stops; the others go on.
#[derive(Clone, Debug, ThisError)]
pub enum Fault {
    /// The operating system refused or failed an operation.
    #[error("{action} failed: {source}")]
    Io {
        /// What was being done, with the file.
        action: String,
        /// The error.
        source: Arc<std::io::Error>,
    },
    /// Bytes on disk are not what was written.
    #[error("{place} is corrupt: {detail}")]
    Corrupt {
        /// File and offset, or key.
        place: String,
        /// What was expected and found.
        detail: String,
    },
    /// Written by a newer version, or not by Kontiki.
    #[error("{place} has format {found}, this program knows {known}; {advice}")]
    Format {
        /// The file or key.
        place: String,
        /// The format byte found.
        found: u8,
        /// The newest format known.
        known: u8,
        /// What to do.
        advice: String,
    },
    /// Something that must always hold does not.
    #[error("broken invariant: {0}; this is a defect of Kontiki, please report it")]
    Invariant(String),
}

impl Fault {
    /// What to do about a full disk: the one fault that an operator ends without a repair.
    pub const DISK_FULL_ADVICE: &str = "free space on that disk";

    /// An I/O error with what was being done.
    pub fn io(action: impl Into<String>, source: std::io::Error) -> Self {
        Self::Io { action: action.into(), source: Arc::new(source) }
    }

    /// Corrupt bytes at a place.
    pub fn corrupt(place: impl Into<String>, detail: impl Into<String>) -> Self {
        Self::Corrupt { place: place.into(), detail: detail.into() }
    }

    /// Whether the cause is a full disk.
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == std::io::ErrorKind::StorageFull)
    }
}

impl From<Fault> for std::io::Error {
    fn from(fault: Fault) -> Self {
        let kind = match &fault {
            Fault::Io { source, .. } => source.kind(),
            Fault::Corrupt { .. } | Fault::Format { .. } => std::io::ErrorKind::InvalidData,
            Fault::Invariant(_) => std::io::ErrorKind::Other,
        };
        Self::new(kind, fault)
    }
}

/// How one call to one node fails. The router's retry table says what follows.
#[derive(Clone, Debug, ThisError)]
pub enum CallError {
    /// See [`Reject`].
    #[error(transparent)]
    Reject(#[from] Reject),
    /// See [`Retry`].
    #[error(transparent)]
    Retry(#[from] Retry),
    /// See [`Ambiguous`].
    #[error(transparent)]
    Ambiguous(#[from] Ambiguous),
    /// The replica that was asked is broken. Others may serve.
    #[error(transparent)]
    Fault(#[from] Fault),
    /// See [`Denied`].
    #[error(transparent)]
    Denied(#[from] Denied),
}

impl CallError {
    /// `Retry::Unavailable` with a reason.
    pub fn unavailable(reason: impl Into<String>) -> Self {
        Self::Retry(Retry::Unavailable { reason: reason.into() })
    }

    /// `Ambiguous` with a reason.
    pub fn ambiguous(reason: impl Into<String>) -> Self {
        Self::Ambiguous(Ambiguous { reason: reason.into() })
    }
}

/// What kind of failure a public [`Error`] is. A kind exists only where a caller would act differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// A condition of the write did not hold. Nothing was written.
    ConditionFailed,
    /// The request is malformed or exceeds a limit. Nothing was written.
    Invalid,
    /// The session is gone, or is shared by two clients.
    Session,
    /// The version is older than what is kept, or lies in the future.
    Version,
    /// The cluster is not the one that the client or its token knows, or a mark is from another cluster or namespace.
    /// Connect again, and forget the tokens, marks, versions and sessions of the old one.
    HistoryChanged,
    /// No answer in time, and certainly not applied.
    Unavailable,
    /// A queue or budget is full, and the request was certainly not applied; try again later.
    Overloaded,
    /// It may have been applied.
    Ambiguous,
    /// The data directory is foreign, damaged, locked, unreadable or full.
    Storage,
    /// The settings are wrong, or an address is taken.
    Config,
    /// The node was stopped.
    Stopped,
    /// A defect of Kontiki.
    Internal,
    /// The cluster does not know the caller, the caller lacks a right, or the client trusts no node. Nothing was written.
    Denied,
    /// Other writes have changed what a transaction has read, in every run until its time was over. Nothing was written.
    Conflict,
    /// The lease of the write has ended. Nothing was written.
    LeaseEnded,
    /// The namespace does not exist, is deleted, or the caller has no right in it. Nothing was written.
    NoNamespace,
    /// The namespace holds as many bytes as it may. Nothing was written; reads and deletes go on.
    QuotaExceeded,
}

impl ErrorKind {
    /// The word for it in JSON output, metrics and docs.
    pub fn name(self) -> &'static str {
        match self {
            Self::ConditionFailed => "condition_failed",
            Self::Invalid => "invalid",
            Self::Session => "session",
            Self::Version => "version",
            Self::HistoryChanged => "history_changed",
            Self::Unavailable => "unavailable",
            Self::Overloaded => "overloaded",
            Self::Ambiguous => "ambiguous",
            Self::Storage => "storage",
            Self::Config => "config",
            Self::Stopped => "stopped",
            Self::Internal => "internal",
            Self::Denied => "denied",
            Self::Conflict => "conflict",
            Self::LeaseEnded => "lease_ended",
            Self::NoNamespace => "no_namespace",
            Self::QuotaExceeded => "quota_exceeded",
        }
    }
}

/// The one public error: a kind to act on, a message that says what to do, and the cause.
#[derive(Clone)]
pub struct Error {
    kind: ErrorKind,
    message: String,
    source: Option<Arc<dyn std::error::Error + Send + Sync>>,
}

impl Error {
    /// An error without a deeper cause.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), source: None }
    }

    /// An error with its cause.
    pub fn with_source(
        kind: ErrorKind,
        message: impl Into<String>,
        source: impl std::error::Error + Send + Sync + 'static,
    ) -> Self {
        Self { kind, message: message.into(), source: Some(Arc::new(source)) }
    }

    /// What kind of failure it is.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// What is wrong and what to do.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// The typed rejection behind it, if there is one (a failed condition carries the present version).
    pub fn reject(&self) -> Option<&Reject> {
        let source = self.source.as_deref()?;
        match source.downcast_ref::<CallError>() {
            Some(CallError::Reject(reject)) => Some(reject),
            Some(_) => None,
            None => source.downcast_ref::<Reject>(),
        }
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Error").field("kind", &self.kind).field("message", &self.message).field("source", &self.source).finish()
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match &self.source {
            Some(source) => Some(source.as_ref()),
            None => None,
        }
    }
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Self {
        let kind = match &error {
            CallError::Reject(reject) => match reject {
                Reject::ConditionFailed { index: Reject::LEASE_INDEX, .. } => ErrorKind::LeaseEnded,
                Reject::ConditionFailed { .. } => ErrorKind::ConditionFailed,
                Reject::TooLarge { .. } | Reject::Invalid { .. } | Reject::CrossPartition { .. } => ErrorKind::Invalid,
                Reject::SessionExpired { .. } | Reject::SessionConflict { .. } => ErrorKind::Session,
                Reject::StaleEpoch { .. } => ErrorKind::Unavailable,
                Reject::VersionTooOld { .. } | Reject::VersionInFuture { .. } => ErrorKind::Version,
                Reject::OtherCluster { .. } => ErrorKind::HistoryChanged,
            },
            CallError::Retry(Retry::Overloaded { .. }) => ErrorKind::Overloaded,
            CallError::Retry(_) => ErrorKind::Unavailable,
            CallError::Ambiguous(_) => ErrorKind::Ambiguous,
            CallError::Fault(_) => ErrorKind::Storage,
            CallError::Denied(Denied { reason: Denial::NoNamespace, .. }) => ErrorKind::NoNamespace,
            CallError::Denied(Denied { reason: Denial::QuotaExceeded, .. }) => ErrorKind::QuotaExceeded,
            CallError::Denied(_) => ErrorKind::Denied,
        };
        let message = match &error {
            CallError::Fault(fault) if fault.is_disk_full() => format!("{fault}; {}", Fault::DISK_FULL_ADVICE),
            _ => error.to_string(),
        };
        Self::with_source(kind, message, error)
    }
}

impl From<Reject> for Error {
    fn from(reject: Reject) -> Self {
        CallError::Reject(reject).into()
    }
}

impl From<Fault> for Error {
    fn from(fault: Fault) -> Self {
        CallError::Fault(fault).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_say_the_value_the_limit_and_what_to_do() {
        let error: Error = Reject::TooLarge { what: "value size in bytes".into(), actual: 2, limit: 1 }.into();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert_eq!(error.to_string(), "value size in bytes is 2, the limit is 1; split it or make it smaller");
        assert!(matches!(error.reject(), Some(Reject::TooLarge { .. })));
    }

    #[test]
    fn a_full_disk_is_recognised() {
        let full = std::io::Error::from(std::io::ErrorKind::StorageFull);
        assert!(Fault::io("writing x", full).is_disk_full());
        assert!(!Fault::corrupt("x", "y").is_disk_full());
    }

    #[test]
    fn who_hits_a_full_disk_is_told_what_to_do_wherever_it_was() {
        let full = || std::io::Error::from(std::io::ErrorKind::StorageFull);
        let error: Error = Fault::io("flushing the memtables in data", full()).into();
        assert_eq!(error.kind(), ErrorKind::Storage);
        assert_eq!(error.to_string(), format!("flushing the memtables in data failed: {}; free space on that disk", full()));
    }
}
