//! The interface between the front end and its node.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use kontiki_client::Client;
use kontiki_types::access::Need;
use kontiki_types::{CallError, ClusterId, Error, NamespaceId, NodeId, PartitionMap};
use tonic::Status;
use tonic::body::Body;

/// The settings of one node's front end. The node's `EtcdOptions` documents them in detail.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The name of the pinned (etcd-compatible) namespace to serve.
    pub namespace: String,
    /// The URL at which clients reach this front end: `http://host:port`, or the same with `https`.
    pub url: String,
    /// The etcd version that the front end reports.
    pub version: String,
    /// The interval between progress notifications of watches.
    pub progress_every: Duration,
    /// If set, history older than this is compacted automatically.
    pub compact_after: Option<Duration>,
    /// The seed for generating lease ids and member ids.
    pub seed: u64,
}

/// The node that hosts the front end.
pub trait Host: Send + Sync + 'static {
    /// Returns the node's cluster id and node id.
    fn identity(&self) -> (ClusterId, NodeId);

    /// Returns the node's copy of the partition map.
    fn map(&self) -> Arc<PartitionMap>;

    /// Looks up a pinned (etcd-compatible) namespace by name, in the node's local copies of the access rules and the partition
    /// map. This needs no quorum.
    fn pinned(&self, name: &str) -> Option<NamespaceId>;

    /// Records a call in the node's metrics.
    fn count(&self, method: &'static str, result: &Result<(), Status>);

    /// Returns whether the node is working, for liveness probes. If it is, an orchestrator need not restart it.
    fn is_live(&self) -> bool {
        true
    }

    /// Returns whether the node is ready, which requires that its replicas have caught up since it started.
    fn is_ready(&self) -> bool {
        true
    }

    /// Returns whether a disk operation of the node is hanging.
    fn disk_hangs(&self) -> bool {
        false
    }

    /// Returns whether the node holds data that was found to be damaged.
    fn is_corrupt(&self) -> bool {
        false
    }

    /// Returns etcd's series for the node's disk, peers and process, and for the namespace's quota, in the Prometheus format.
    fn metrics(&self, _namespace: &str) -> String {
        String::new()
    }

    /// Streams a backup of the namespace as one file, read through `client`. Returns `None` if the node cannot write backups.
    fn snapshot(&self, _client: Client, _namespace: &str) -> Option<BoxStream<'static, Result<Bytes, Error>>> {
        None
    }
}

/// The client at the other end of one connection.
pub trait Caller: Send + Sync + 'static {
    /// Returns the node's embedded client, restricted to this caller's permissions.
    fn client(&self, own: &Client) -> Client;

    /// Checks against the current access rules that the caller has a permission.
    fn judge(&self, method: &'static str, need: Need<'_>) -> Result<(), CallError>;

    /// Returns the node's metrics in the Prometheus format, if the caller may see them.
    fn metrics(&self) -> Result<String, CallError>;

    /// Returns whether the caller has presented a certificate.
    fn has_certificate(&self) -> bool {
        false
    }

    /// Returns a `Meter` that charges one unary call to the node's memory budget, or `None` if the node has no budget.
    fn meter(&self) -> Option<Arc<dyn Meter>> {
        None
    }

    /// Like [`Caller::meter`], for the requests of a stream.
    fn stream_meter(&self) -> Option<Arc<dyn Meter>> {
        None
    }
}

/// Charges the bytes of one call to the node's memory budget. The request is charged until the meter is dropped.
pub trait Meter: Send + Sync + 'static {
    /// Wraps a request body. If the memory budget has no room for it, the body ends with an error, converted by `status`.
    fn request(&self, body: Body, is_grpc: bool, status: fn(CallError) -> Status) -> Body;

    /// Raises the memory charged for the request to at least `bytes`. Use this for sizes that the body's length does not reveal,
    /// such as a decoded request or one request in a JSON stream.
    fn charge(&self, _bytes: usize) -> Result<(), CallError> {
        Ok(())
    }

    /// Waits until the memory budget has room for a potentially large response.
    fn reserve_list(&self) -> BoxFuture<'_, ()>;

    /// Wraps a response body, so that its bytes count against the memory budget until they have been sent.
    fn response(&self, body: Body) -> Body;
}
