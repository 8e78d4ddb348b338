//! The Kontiki client: the API that applications use to access a remote cluster or a node embedded
//! in their own process.
//!
//! ```no_run
//! use kontiki_client::{Client, Error, ScanOptions, WriteBatch};
//!
//! # async fn example() -> Result<(), Error> {
//! let client = Client::connect(["10.0.0.7:7601", "10.0.0.8:7601"]).await?;
//! client.put("user/7", "Anna").await?;
//! if let Some(row) = client.get("user/7").await? {
//!     // Only if the row has not changed since it was read: a compare-and-swap.
//!     let rename = WriteBatch::new()
//!         .if_version("user/7", row.version)
//!         .put("user/7", "Anne")
//!         .put("user/7/was", row.value);
//!     client.write(rename).await?;
//! }
//! for user in client.scan(ScanOptions::prefix("user/").limit(100)).fetch().await? {
//!     println!("{} is {}", user.key_str()?, user.value_str()?);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Guarantees
//!
//! - **Writes are applied exactly once.** Each write carries a session and a sequence number, and a
//!   retry gets the reply of the first attempt. The first write to a partition opens the session,
//!   which all clones of the client share.
//! - **An error says whether the write may have been applied.** `ErrorKind::Ambiguous` means that
//!   the outcome is unknown. The write may also have been applied if the kind is `Session`,
//!   `Storage` or `Internal`. With any other kind, it was not applied. [`Error::may_have_applied`]
//!   makes this distinction.
//! - **Reads are linearizable** unless the caller requests another [`ReadLevel`]. Scans read all
//!   partitions at one version, except at the bounded-stale level.
//! - **One reachable address is enough.** If a node cannot be reached at its own address, for
//!   example behind a tunnel or a port mapping, another node forwards the calls.
//! - **Every call completes** within [`ClientOptions::timeout`]. Until then the client discovers
//!   leaders, updates its partition map and retries, using exponential backoff with jitter and a
//!   retry budget. A circuit breaker keeps it from waiting for an unreachable node.

// Each folder depends only on those below it:
//
//   admin  error  rpc  toolkit    re-export what operators, error handlers, nodes and recipes use
//   client/      user keys, public errors, token; scans, changes, watches, leases, operator calls
//   remote/      an endpoint over gRPC: connection, shared stream, circuit breaker      (the local endpoint is in kontiki-server)
//   router/      locate (map_cache) -> choose (leaders, replicas) -> send -> retry -> again
//   places       limits the reads of each partition that are in flight
//   endpoint/    the interface to one node, and the table that defines each call
//   dial/        the network abstraction; distinguishes a slow connection from a dead one
//   options
//
// Invariant: the only clock is `tokio::time`, the only source of randomness is one seeded
// generator, and only `dial::TcpDial` opens sockets.

pub mod admin;
mod client;
pub mod dial;
mod endpoint;
pub mod error;
mod options;
mod places;
mod remote;
mod router;
pub mod rpc;
pub mod toolkit;

pub use client::batch::{Fence, WriteBatch};
pub use client::key::{Key, copied};
pub use client::lease::Lease;
pub use client::scan::{Page, PageStream, ScanOptions, ScanStream};
pub use client::transaction::Transaction;
pub use client::tuple::{DecodeKey, EncodeKey};
pub use client::watch::{Update, Watch, WatchOptions};
pub use client::writes::Deletion;
pub use client::{Client, Seen};
pub use dial::Dial;
pub use kontiki_observe::{Explanation, Propagator, explained, set_propagator};
pub use kontiki_tls::{Certificates, Pem, Secret, UserToken};
pub use kontiki_types::counter::{AddRefusal, Increment, RefusedAdd};
pub use kontiki_types::lease::{LeaseId, LeaseStatus, Lifetime, Ttl};
pub use kontiki_types::txn::Branch;
pub use kontiki_types::watch::{Event, Mark};
pub use kontiki_types::{
    Bytes, Error, ErrorKind, Level, NodeId, OpResult, ReadLevel, RequestId, Row, SessionId, Token,
    Version, WriteReply, access, limits, namespace,
};
pub use options::ClientOptions;

#[cfg(test)]
mod tests;
