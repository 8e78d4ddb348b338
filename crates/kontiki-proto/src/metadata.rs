//! The keys of Kontiki's gRPC metadata.

/// The metadata key for the cluster id, a UUID. In a request, it identifies the intended cluster.
/// In the response to `Cluster.Partitions`, it identifies the responding cluster.
pub const CLUSTER_METADATA: &str = "kontiki-cluster";

/// The metadata key for the id of the target node, if that is not the node that receives the
/// request. The receiving node forwards the request and returns the response.
pub const NODE_METADATA: &str = "kontiki-node";

/// The metadata key that identifies the callers on whose behalf a node makes a call. Its value is
/// an encoded `kontiki_types::access::OnBehalf`.
pub const CALLER_METADATA: &str = "kontiki-caller-bin";

/// The metadata key for the time, in milliseconds, that a node may work on a request once it has
/// received all of it. Unlike `grpc-timeout`, it excludes the time on the network. A node sends
/// progress reports to a client that sets this key.
pub const ATTEMPT_METADATA: &str = "kontiki-attempt-ms";

/// The metadata key with which a request asks for an explanation of where the call spent its time.
/// Its value does not matter.
pub const EXPLAIN_METADATA: &str = "kontiki-explain";

/// The metadata key for the explanation in a response or an error. Its value is an encoded
/// `v1::Explanation`.
pub(crate) const EXPLANATION_METADATA: &str = "kontiki-explanation-bin";

/// The metadata key for the W3C trace context of a request.
pub const TRACEPARENT_METADATA: &str = "traceparent";

/// The maximum size in bytes of the response to a get or batch get on a stream of calls. A larger
/// response is replaced by an error, so that it does not delay the other calls.
pub const ROWS_BYTES_METADATA: &str = "kontiki-rows-bytes-max";
