//! A replicated key-value store that runs inside your own process. Ordered byte keys are divided
//! into partitions, each replicated by Raft and stored in RocksDB. A single node needs no setup.
//! Three processes that embed a node form one store that survives the loss of any one of them.
//!
//! ```
//! use kontiki::{ErrorKind, Node, ScanOptions, WriteBatch};
//!
//! # #[tokio::main(flavor = "multi_thread", worker_threads = 2)]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let scratch = tempfile::tempdir()?;
//! # let dir = scratch.path();
//! let node = Node::open(dir).await?;
//! let client = node.client();
//!
//! let first = client.put("user/7", "Anna").await?;
//! client.put("user/8", "Bo").await?;
//!
//! // The batch is atomic, and applies only if the row has not changed.
//! let rename = WriteBatch::new().if_version("user/7", first).put("user/7", "Anne");
//! client.write(rename.clone()).await?;
//! let error = client.write(rename).await.unwrap_err();
//! assert_eq!(error.kind(), ErrorKind::ConditionFailed);
//!
//! // A scan reads a consistent snapshot of all partitions, even while other clients write.
//! let users = client.scan(ScanOptions::prefix("user/")).fetch().await?;
//! assert_eq!(users[0].value_str()?, "Anne");
//! assert_eq!(users[1].value_str()?, "Bo");
//!
//! node.stop().await;
//! # Ok(())
//! # }
//! ```
//!
//! An acknowledged write is durable on a quorum of replicas and is applied exactly once, however
//! often the client had to retry it. A read sees every write that was acknowledged before it
//! started, unless the caller requests a weaker [`ReadLevel`]. The [`ErrorKind`] of an [`Error`]
//! says how to handle it. A write with an unknown outcome has a separate kind, `Ambiguous`. No
//! error terminates the host process.
//!
//! | to | use |
//! |---|---|
//! | pass a borrowed value | [`copied`] |
//! | build ordered keys from tuples | [`Key`] |
//! | read, decide and write atomically | [`Client::update`], [`Client::transact`], [`Transaction::also`] |
//! | end a transaction with your own error | [`Error::other`], [`Error::downcast_ref`] |
//! | read a range page by page | [`ScanOptions::after`] |
//! | store typed rows, take a lock or queue a job | the module `recipes`, with the feature of that name |
//! | decide whether to repeat a call | [`Error::is_retryable`], [`Error::is_transient`], [`Error::may_have_applied`] |
//! | serve metrics from your own endpoint | [`Node::metrics`] |
//! | inspect or change the cluster from a program | [`Client::problems`], [`Client::status`], the module [`admin`] |
//! | look at the cluster and its keys in a browser | the module `console`, with the feature of that name |
//!
//! [`Node::open`] listens on no port. For a cluster of three, give each node its `listen` address
//! and the same [`NodeBuilder::member_addresses`]. A node that is not in that list joins the
//! cluster. A program that only connects to a cluster needs just the crate `kontiki-client`.
//!
//! # Cargo features
//!
//! | feature | effect |
//! |---|---|
//! | `recipes` | adds the module `recipes`, with tables, locks, elections and a queue |
//! | `schedules` | adds `recipes` with `Queue::every`, for periodic jobs |
//! | `console` | adds the module `console`, a read-only web console |
//! | `etcd` | lets a node serve etcd clients: see [`NodeBuilder::etcd`] |
//! | `uuid` | lets a `uuid::Uuid` be part of a [`Key`] |
//! | `aws-lc-rs` | makes TLS use rustls's own crypto provider instead of Graviola; enable it unless your program uses rustls with `ring` |
//! | `testing` | adds the module `testing`, for `dev-dependencies`: a node in memory, and a whole cluster inside one test, with simulated time and fault injection |

pub use kontiki_client::{
    AddRefusal, Branch, Bytes, Certificates, Client, ClientOptions, DecodeKey, Deletion, Dial,
    EncodeKey, Error, ErrorKind, Event, Explanation, Fence, Increment, Key, Lease, LeaseId,
    LeaseStatus, Level, Lifetime, Mark, NodeId, OpResult, Page, PageStream, Pem, Propagator,
    ReadLevel, RefusedAdd, RequestId, Row, ScanOptions, ScanStream, Secret, Seen, SessionId, Token,
    Transaction, Ttl, Update, UserToken, Version, Watch, WatchOptions, WriteBatch, WriteReply,
    access, copied, error, explained, limits, namespace, set_propagator,
};
pub use kontiki_server::{
    AdmissionOptions, EtcdOptions, HistoryOptions, LogOptions, LogRetention, Node, NodeBuilder,
    RaftOptions, RocksOptions, env,
};

/// The types for inspecting and changing a cluster's nodes, partitions and settings. The calls that
/// use them are methods of [`Client`]. Only `offline` works on a stopped node's directory.
pub mod admin {
    pub use kontiki_client::admin::*;
    pub use kontiki_server::offline;
}

/// The connection that a [`Dial`] returns, and the default TCP dialler.
pub mod dial {
    pub use kontiki_client::dial::{Io, TcpDial};
}

/// A read-only web console, for mounting in an application's HTTP server.
#[cfg(feature = "console")]
pub use kontiki_console as console;

/// Tables, locks, elections, a service registry, watched configuration and a queue, built on
/// [`Client`].
#[cfg(feature = "recipes")]
pub use kontiki_recipes as recipes;

/// A node in memory and a simulated cluster, for testing applications.
#[cfg(feature = "testing")]
pub use kontiki_testing as testing;
