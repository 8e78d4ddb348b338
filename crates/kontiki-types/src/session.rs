//! Sessions and request ids. They identify a client and each of its requests, so that a retry is
//! applied only once (Ongaro, "Consensus: Bridging Theory and Practice", chapter 6.3).
//!
//! A session is opened by a command, and gets the id `partition ++ version` when that command is
//! applied. A new session therefore never reuses the id of an evicted session. Each other partition
//! adopts the session (adds it to its own session table) when the session first writes to it. A
//! partition that may have evicted the session rejects the write with `SessionExpired` instead of
//! applying it a second time.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::PartitionId;
use crate::version::Version;

/// The id of a client's session, unique in the cluster. It consists of the partition and the
/// version at which the session was opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SessionId {
    /// The partition that opened the session.
    pub partition: PartitionId,
    /// The version of the command that opened the session.
    pub opened: Version,
}

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s{}-{}", self.partition.0, self.opened)
    }
}

/// One request of one session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[doc(alias = "idempotency_key")]
pub struct RequestId {
    /// The session.
    pub session: SessionId,
    /// The number of the request in its session, from 1. A retry carries the same number and the
    /// same bytes.
    pub sequence: u64,
    /// The client has received the replies to all requests below this sequence number, so the
    /// partition may discard those replies. The number is at most `sequence`.
    pub acknowledged_below: u64,
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.session, self.sequence)
    }
}
