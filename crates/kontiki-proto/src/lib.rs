//! The gRPC contract: the code generated from `proto/kontiki/v1`, and its conversions to the types.
//!
//! ```text
//!   wire (user keys, protobuf)  --- convert --->  types (internal keys)  ---> router, replicas
//!   tonic::Status with details  <--- error ---    CallError
//! ```
//!
//! Keys on the wire are *user keys* of the namespace that their request names; all code below works on internal keys. `convert` adds and
//! removes the prefix, and checks every request from outside against the limits.
//!
//! **Invariant:** no code here waits, connects or retries.

/// Metadata with the id of the cluster, a UUID: a request names the cluster that it is meant for, and the response of
/// `Cluster.Partitions` the one that answers.
pub const CLUSTER_METADATA: &str = "kontiki-cluster";

/// Metadata with the id of the node that a request is meant for, if that is not the node that receives it. The
/// receiving node forwards the request and returns the answer.
pub const NODE_METADATA: &str = "kontiki-node";

/// Metadata with the callers on whose behalf a node makes a call: an encoded `kontiki_types::access::OnBehalf`.
pub const CALLER_METADATA: &str = "kontiki-caller-bin";

/// Metadata with the time, in milliseconds, that a node may work on a request once it has received all of it.
/// `grpc-timeout` also covers the time on the network. A node sends progress reports to a client that sets it.
pub const ATTEMPT_METADATA: &str = "kontiki-attempt-ms";

pub mod codec;
pub mod convert;
pub mod error;
mod pack;

pub use pack::Pack;

/// The messages, clients and servers generated from `proto/kontiki/v1/*.proto` (`make proto`).
#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated; documented in the proto files")]
pub mod v1 {
    include!("generated/kontiki.v1.rs");
}

/// The descriptors of every proto file, for gRPC server reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!("generated/kontiki.bin");
