//! The shared data types of Kontiki.
//!
//! Everything here is plain data: identifiers, keys and ranges, versions, partitions, commands and
//! replies, errors, limits, and the single encoding for data that is persisted or sent between
//! nodes. Every other crate may depend on this crate, which depends on none of them.
//!
//! ```text
//!   key ── range ── partition(descriptor, map)        what is stored, and where
//!   version ── session ── command ── reply ── effect  what a Raft log carries, and what applying it returns
//!   txn                                               writes over several partitions, and their
//!                                                     steps
//!   reshape ── partitioning                           splits and merges, and their settings and measurements
//!   replication                                       how many replicas each partition should have
//!   lease                                             leases, and keys with a TTL
//!   counter                                           atomic adds
//!   watch                                             events and resume tokens
//!   read                                              reads, which bypass the log
//!   report                                            where a call has spent its time
//!   error ── limits ── encoding                       errors, size limits and serialisation
//!   level                                             the commands and formats that all nodes
//!                                                     support
//!   access ── logins ── namespace                     callers, users, permissions, passwords and namespaces
//! ```
//!
//! **Invariant:** no tokio, clock, randomness, thread or I/O in this crate.
//!
//! A type belongs here only if two crates on different branches of the dependency graph need it.

pub mod access;
pub mod address;
pub mod browser;
pub mod check;
pub mod command;
pub mod counter;
pub mod encoding;
pub mod error;
pub mod grpc_timeout;
pub mod id;
pub mod key;
pub mod lease;
pub mod level;
pub mod limits;
pub mod lineage;
pub mod namespace;
pub mod partition;
pub mod partitioning;
pub mod pinned;
pub mod problem;
pub mod read;
pub mod replication;
pub mod reply;
pub mod report;
pub mod reshape;
pub mod session;
pub mod txn;
pub mod version;
pub mod watch;
mod write;
mod write_reply;

/// The passwords and roles that etcd's `Auth` service manages.
pub mod logins {
    pub use crate::access::logins::{
        Account, LoginChange, LoginRefusal, Logins, Password, Permission,
    };
}

pub use bytes::Bytes;

pub use command::Command;
pub use error::{Ambiguous, CallError, Denial, Denied, Error, ErrorKind, Fault, Reject, Retry};
pub use id::{ClusterId, NamespaceId, NodeId, PartitionId, ReplicaId, StoreId};
pub use key::KeyRange;
pub use level::{ClusterLevel, Level};
pub use lineage::Lineage;
pub use partition::{
    Descriptor, Epoch, Incarnation, NodeInfo, NodeState, PartitionMap, Replica, Role,
};
pub use read::{Change, Read, ReadLevel, ReadReply, Row, Token};
pub use reply::{Effect, Reply};
pub use session::{RequestId, SessionId};
pub use version::{ClockKind, Version};
pub use write::{Condition, Op, Write};
pub use write_reply::{OpResult, WriteReply};
