//! The client of Kontiki: the API that an application calls, for a cluster elsewhere and for the node in its own
//! process.
//!
//! ```no_run
//! use futures::TryStreamExt;
//! use kontiki_client::{Client, ScanOptions, WriteBatch};
//!
//! # async fn example() -> Result<(), kontiki_types::Error> {
//! let client = Client::connect(["10.0.0.7:7601", "10.0.0.8:7601"]).await?;
//! client.put("user/7", "Anna").await?;
//! if let Some(row) = client.get("user/7").await? {
//!     // Only if the row has not changed since: the classic read, decide, write.
//!     let rename = WriteBatch::new().if_version("user/7", row.version).put("user/7", "Anne").put("user/7/was", row.value);
//!     client.write(rename).await?;
//! }
//! let users: Vec<_> = client.scan(ScanOptions::prefix("user/").limit(100)).try_collect().await?;
//! # let _ = users;
//! # Ok(())
//! # }
//! ```
//!
//! # Guarantees
//!
//! - **Writes are applied exactly once.** Each carries a session and a number; a repeated write gets the first reply.
//!   The first write to a partition opens the session, which all clones of the client share.
//! - **An error states whether the write may have been applied.** After `ErrorKind::Ambiguous` it may have been, after
//!   any other kind it was not.
//! - **Reads are linearizable** unless the caller asks for another [`kontiki_types::ReadLevel`]. Scans read one version
//!   over all partitions.
//! - **One address that answers is enough.** If a node cannot be reached at its own address, as behind a tunnel or a
//!   mapped port, another node forwards the calls.
//! - **Every call ends** within [`ClientOptions::timeout`]. Until then the client finds leaders, repairs its map and
//!   retries, with growing random pauses and a retry budget. A circuit breaker keeps it from waiting for a node that
//!   cannot be reached.
//!
//! # Structure
//!
//! Each folder uses only those below it:
//!
//! ```text
//!   client/      user keys, public errors, token; scans, changes, watches, leases, calls of operators
//!   remote/      an endpoint over gRPC: connection, shared stream, circuit breaker      (the node's own endpoint is in kontiki-server)
//!   router/      locate (map_cache) -> choose (leaders, replicas) -> send -> retry -> again
//!   endpoint/    the seam: what one node can be asked, and how it answers
//!   dial/        the network seam; tells a slow connection from a dead one
//!   options
//! ```
//!
//! **Invariant:** no clock but `tokio::time`, no randomness but one seeded generator, no socket but those of
//! [`TcpDial`].

mod client;
mod dial;
mod endpoint;
mod options;
mod remote;
mod router;

pub use client::access::AccessChanged;
pub use client::batch::{Fence, WriteBatch};
pub use client::changes::{ChangesOptions, ChangesPage};
#[doc(hidden)]
pub use client::contention::Contention;
pub use client::lease::Lease;
pub use client::scan::{Page, PageStream, ScanOptions, ScanStream};
pub use client::transaction::Transaction;
pub use client::watch::{Update, Watch, WatchOptions};
pub use client::writes::Deletion;
pub use client::{Client, Seen};
pub use dial::{Dial, TcpDial};
#[doc(hidden)]
pub use dial::{
    activity::{Activity, unless_stalled},
    connector::Connector,
    monitor::{KeepAlive, Monitored},
};
pub use endpoint::cluster_change::{ClusterChange, Join, Joined};
pub use endpoint::delivery::Delivery;
pub use endpoint::status::{NodeStatus, PartitionStatus};
pub use endpoint::{Answer, Answers, Contact, Endpoint};
pub use kontiki_tls::{Certificates, Credentials, Io, Issued, Pem, Secret, UserToken};
pub use options::ClientOptions;
pub use remote::Remote;

#[cfg(test)]
mod tests;
