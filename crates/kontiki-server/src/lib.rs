//! One running node. This crate wires the lower layers together, and decides nothing that a lower
//! layer could decide.
//!
//! ```text
//!   start/       starts and stops a node, and owns its running parts
//!   services/    gRPC and HTTP            route: none ──> Client ──┐    embedded Client
//!                                         route: some ─┐          v        │
//!   local.rs     this process as an endpoint           └──────> Local <────┘   limits, rights, admission, epoch, group
//!   watch/       serves watches from the replicas
//!   leases/      expires leases and keys with a TTL
//!   txn/         coordinates transactions, and resolves those of dead coordinators
//!   cluster/     the loops by which the node cooperates with the others
//!   transport/   connections, and Raft messages to peers
//!   state/       the node's shared state: the map, the access rules, its status, metrics
//!   directory/   owner and incarnation of the data directory
//!   base/        interfaces to the outside world (env), options, small files
//! ```
//!
//! **Invariant:** a module uses only the modules listed below it, and files have no cyclic
//! dependencies.
//!
//! **Invariant:** only `base::env` touches the standard library's clock, threads, files and
//! network.
//!
//! **Invariant:** the host process is never terminated, and no error is swallowed that a caller
//! could act on.

mod base;
mod cluster;
mod directory;
mod leases;
mod local;
mod services;
mod start;
mod state;
mod transport;
mod txn;
mod watch;

pub use base::env;
pub use base::etcd::EtcdOptions;
pub use base::layout::IDENTITY_FILE;
pub use base::options::AdmissionOptions;
pub use directory::identity::Identity;
pub use directory::offline;
pub use start::builder::NodeBuilder;
pub use start::node::Node;

pub use kontiki_raft::{HistoryOptions, LogRetention, RaftOptions, SnapshotOptions};
pub use kontiki_storage::engine::RocksOptions;
pub use kontiki_storage::log::LogOptions;
