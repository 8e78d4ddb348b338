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
//!
//! # Structure
//!
//! Each folder depends only on those below it:
//!
//! ```text
//!   client/      user keys, public errors, token; scans, changes, watches, leases, operator calls
//!   remote/      an endpoint over gRPC: connection, shared stream, circuit breaker      (the local endpoint is in kontiki-server)
//!   router/      locate (map_cache) -> choose (leaders, replicas) -> send -> retry -> again
//!   places       limits the reads of each partition that are in flight
//!   endpoint/    the interface to one node: its requests and responses
//!   dial/        the network abstraction; distinguishes a slow connection from a dead one
//!   options
//! ```
//!
//! **Invariant:** the only clock is `tokio::time`, the only source of randomness is one seeded
//! generator, and only [`TcpDial`] opens sockets.

mod client;
mod dial;
mod endpoint;
mod options;
mod places;
mod remote;
mod router;

pub use client::access::AccessChanged;
pub use client::batch::{Fence, WriteBatch};
pub use client::can_stop::StopCheck;
pub use client::changes::{ChangesOptions, ChangesPage};
pub use client::check::ReplicaCheck;
#[doc(hidden)]
pub use client::health;
pub use client::key::{Key, copied};
pub use client::lease::Lease;
pub use client::scan::{Page, PageStream, ScanOptions, ScanStream};
pub use client::transaction::Transaction;
pub use client::tuple::{DecodeKey, EncodeKey};
pub use client::watch::{Update, Watch, WatchOptions};
pub use client::writes::Deletion;
pub use client::{Client, Seen};
pub use dial::{Dial, TcpDial};
#[doc(hidden)]
pub use dial::{
    activity::{Activity, unless_stalled},
    connector::Connector,
    http2::Http2,
    lookup::look_up,
    monitor::{KeepAlive, Monitored},
    names::Names,
    rotated,
};
#[doc(hidden)]
pub use endpoint::cluster_change::{ClusterChange, Join, Joined};
#[doc(hidden)]
pub use endpoint::delivery::Delivery;
#[doc(hidden)]
pub use endpoint::interceptor::Interceptor;
#[doc(hidden)]
pub use endpoint::request;
pub use endpoint::status::{NodeStatus, PartitionStatus};
#[doc(hidden)]
pub use endpoint::terms::{Destination, Terms};
#[doc(hidden)]
pub use endpoint::{Answer, Answers, Contact, EmbeddedNode, Endpoint, EndpointExt, Variant};
pub use kontiki_observe::{Explanation, Propagator, TRACE_TARGET, explained, set_propagator};
pub use kontiki_tls::{Certificates, Credentials, Io, Issued, Pem, Secret, UserToken};
pub use kontiki_types::check::{CheckedSpan, Finding};
#[doc(hidden)]
pub use kontiki_types::command::Route;
pub use kontiki_types::counter::{AddRefusal, Increment, RefusedAdd};
pub use kontiki_types::lease::Ttl;
pub use kontiki_types::lease::{LeaseId, LeaseStatus, Lifetime};
pub use kontiki_types::namespace::{NamespaceChange, QuotaChange, Quotas};
pub use kontiki_types::partitioning::{
    BoundaryReason, Capacity, Figures, Hot, PartitionSettings, ReplicaReport, SettingsChange,
    SplitLimit,
};
pub use kontiki_types::problem::{Problem, Severity};
pub use kontiki_types::replication::Replication;
pub use kontiki_types::report::{CallReport, Millis, Stage, StageTime};
pub use kontiki_types::reshape::{Reshaped, Seal};
pub use kontiki_types::txn::{Branch, TxnStatus};
pub use kontiki_types::watch::{Event, Mark};
pub use kontiki_types::{
    Ambiguous, Bytes, CallError, Change, ClusterId, Denial, Denied, Descriptor, Epoch, Error,
    ErrorKind, Fault, Incarnation, KeyRange, Level, NamespaceId, NodeId, NodeInfo, NodeState,
    OpResult, PartitionId, PartitionMap, ReadLevel, Reject, Replica, ReplicaId, RequestId, Retry,
    Role, Row, SessionId, StoreId, Token, Version, WriteReply, access, key, limits, namespace,
};
pub use options::ClientOptions;
#[doc(hidden)]
pub use remote::Remote;
#[doc(hidden)]
pub use router::retry::backoff;

#[cfg(test)]
mod tests;
