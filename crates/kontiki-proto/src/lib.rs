//! The gRPC contract: the code generated from `proto/kontiki/v1`, and conversions to and from
//! Kontiki's types.
//!
//! ```text
//!   wire (user keys, protobuf)  --- convert --->  types (internal keys)  ---> router, replicas
//!   tonic::Status with details  <--- error ---    CallError
//! ```
//!
//! Keys on the wire are *user keys* in the request's namespace, while all lower layers use internal
//! keys. `convert` adds and removes the namespace prefix, and checks every incoming request against
//! the limits.
//!
//! **Invariant:** no code here waits, connects or retries.

pub mod codec;
pub mod convert;
pub mod error;
mod metadata;
mod pack;
pub mod v1;
pub mod wire;

pub(crate) use metadata::EXPLANATION_METADATA;
pub use metadata::{
    ATTEMPT_METADATA, CALLER_METADATA, CLUSTER_METADATA, EXPLAIN_METADATA, NODE_METADATA,
    ROWS_BYTES_METADATA, TRACEPARENT_METADATA,
};
pub use pack::Pack;

/// The descriptors of every proto file, for gRPC server reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!("generated/kontiki.bin");
