//! Sessions and request ids: they identify a client and each of its requests, so that a retry is applied only once
//! (Ongaro, "Consensus: Bridging Theory and Practice", chapter 6.3).
//!
//! A command opens a session, and applying that command makes its id: `partition ++ version`. So a new session never
//! has the id of a forgotten one. Other partitions adopt the session at its first write there. A partition that may have
//! forgotten it refuses the write with `SessionExpired` instead of applying it a second time.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::PartitionId;
use crate::version::Version;

/// One client's session: the partition that opened it and the version of the opening. Unique in the
/// cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SessionId {
    /// The partition that opened the session.
    pub partition: PartitionId,
    /// The version given to the opening command.
    pub opened: Version,
}

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s{}-{}", self.partition.0, self.opened)
    }
}

/// One request of one session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RequestId {
    /// The session.
    pub session: SessionId,
    /// The number of the request in its session, from 1. A retry carries the same number and the same bytes.
    pub sequence: u64,
    /// The client has the replies to all its requests below this number: the partition may forget them. At most
    /// `sequence`.
    pub acknowledged_below: u64,
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.session, self.sequence)
    }
}
