//! Runs many Raft groups in one process. This is the only crate that uses openraft. The layers
//! above see groups that accept writes and reads. The log and the state machine below know nothing
//! about Raft.
//!
//! ```text
//!                  Group::read  ── read index ─ one leadership check with the peers for the reads of all groups
//!                  Group::write ── proposer ──┐ (packs many writes into one entry, encodes once)
//!                                             v
//!   Groups ── one per partition ──────── openraft core ──── network ── Transport (the server's) ── peers
//!                                             │    │
//!                            append, vote     │    │ committed entries
//!                                             v    v
//!                   log store (per group)          state machine (per group)
//!                       │                              │ waits until its own log is durable
//!                       v                              v
//!                   log queue ── ONE log writer    storage::Machine ── storage::Engine
//!                                one frame, one fsync, all groups
//! ```
//!
//! The tasks of all groups run on one worker, which batches their output per loop iteration
//! (`base/worker.rs`).
//!
//! Each folder uses only the folders below it:
//!
//! - `upkeep`: the background loops that a node runs for all its groups.
//! - `node`: all replicas of one node, and their incoming messages.
//! - `replica`: one replica: writes, reads, leadership, membership, quiescence.
//! - `adapter`: implementations of openraft's traits on top of the folders below.
//! - `snapshot`, `log`: snapshot transfers between replicas, and the node's Raft log.
//! - `base`: types, encoding, identity, transport, options, the worker.
//!
//! **Invariant:** this crate contains no gRPC, network addresses or settings files. Messages leave
//! as [`Envelope`]s through a [`Transport`] that the server implements, and the server resolves
//! node ids to addresses.
//!
//! **Invariant:** openraft's serde formats are never stored or sent. `codec` defines all encodings.

mod adapter;
mod base;
mod log;
mod node;
mod replica;
mod snapshot;
mod upkeep;

pub use base::dormancy::Dormancy;
pub use base::failures::Failures;
pub use base::identity::{Member, Members, Suspicion};
pub use base::loops::Loops;
pub use base::options::{HistoryOptions, LogRetention, RaftOptions};
pub use base::transport::{Envelope, Refusal, Transport, TransportError};
pub use log::disk_watch::DiskHang;
pub use log::exec::{Exec, run_blocking};
pub use log::writer::LogWriter;
pub use node::groups::{Groups, GroupsConfig, LogStats};
pub use node::offline::{FoundReplica, LogEnd, Offline, Salvaged, VoterSets};
pub use replica::claims::Claim;
pub use replica::group::Group;
pub use replica::membership::{GroupMembership, MembershipSeen};
pub use replica::status::GroupStatus;
pub use snapshot::{SnapshotOptions, SnapshotStats};

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
