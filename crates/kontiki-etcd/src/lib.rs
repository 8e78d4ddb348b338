//! Serves etcd's v3 API from a pinned namespace, which is an etcd-compatible namespace in a single
//! partition. It can also import a running etcd into such a namespace. To enable it on a node, use
//! `Node::builder(dir).etcd(addr)`, which requires the feature `etcd` of the crate `kontiki`.
//!
//! ```text
//!   import    copies a running etcd, and replays its changes
//!   front     finds the namespace, and serves connections
//!   http      gRPC, the JSON gateway with its WebSockets, and the plain HTTP endpoints, on one
//!             port
//!   services  etcd's methods, on encoded messages
//!   store     this node's view of the namespace, and the event feed that its watchers share
//!   convert   converts between etcd's messages and the calls of a pinned partition
//!   error     etcd's error messages, which clients match exactly
//!   host      the interface to the hosting node
//! ```
//!
//! **Invariant:** this crate makes no decisions about data. The node's embedded client passes each
//! call to the partition.

mod convert;
mod error;
mod front;
mod host;
mod http;
pub mod import;
pub mod pb;
mod services;
mod store;

pub use front::Front;
pub use host::{Caller, Host, Meter, Settings, Tuning};
