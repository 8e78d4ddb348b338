//! Many Raft groups in one process. The only crate that names openraft: above it there are groups that accept writes
//! and reads, below it a log and a state machine that know nothing of Raft.
//!
//! ```text
//!                  Group::read  ── read index ─ asks the others for their votes, once for the reads of all groups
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
//! The tasks of all groups run on one worker, in turns (`base/worker.rs`).
//!
//! Each folder uses only those below it:
//!
//! - `upkeep`: the loops that a node runs for all its groups.
//! - `node`: all replicas of one node, and the messages that arrive for them.
//! - `replica`: one replica: writes, reads, leadership, members, quiescence.
//! - `adapter`: openraft's traits, over the folders below.
//! - `snapshot`, `log`: what replicas send each other in bulk; the raft log of the node.
//! - `base`: types, encoding, identity, transport, options, the worker.
//!
//! **Invariant:** no gRPC, no addresses, no settings files here. Messages leave as [`Envelope`]s through a
//! [`Transport`] that the server implements, and node ids are resolved to addresses there.
//! **Invariant:** openraft's serde forms are never stored or sent; `codec` owns every byte.

mod adapter;
mod base;
mod log;
mod node;
mod replica;
mod snapshot;
mod upkeep;

pub use base::identity::{Member, Members, Suspicion};
pub use base::options::{HistoryOptions, LogRetention, RaftOptions};
pub use base::transport::{Envelope, Refusal, Transport, TransportError};
pub use log::disk_watch::DiskHang;
pub use log::exec::{Exec, run_blocking};
pub use log::queue::LogWriter;
pub use node::groups::{Groups, GroupsConfig, LogStats};
pub use node::offline::{FoundReplica, LogEnd, Looked, Offline, VoterSets};
pub use replica::claims::Claim;
pub use replica::group::Group;
pub use replica::membership::{GroupMembership, MembershipSeen};
pub use replica::status::GroupStatus;
pub use snapshot::{SnapshotOptions, SnapshotStats};

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
