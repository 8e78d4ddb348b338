//! The seam between the front end and its node.

use std::sync::Arc;
use std::time::Duration;

use kontiki_client::Client;
use kontiki_types::access::Need;
use kontiki_types::{CallError, ClusterId, NamespaceId, NodeId, PartitionMap};
use tonic::Status;

/// The settings of one node's front end. `EtcdOptions` of the node says what they mean.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The name of the pinned namespace.
    pub namespace: String,
    /// Where clients reach this front end: `http://host:port`, or `https`.
    pub url: String,
    /// The version of etcd that it reports.
    pub version: String,
    /// Between two progress notifications.
    pub progress_every: Duration,
    /// History that is older is compacted.
    pub compact_after: Option<Duration>,
    /// Of the numbers of leases and members.
    pub seed: u64,
}

/// The node.
pub trait Host: Send + Sync + 'static {
    /// Its cluster, and its number there.
    fn identity(&self) -> (ClusterId, NodeId);

    /// Its copy of the map.
    fn map(&self) -> Arc<PartitionMap>;

    /// The pinned namespace with a name, if the node's own copies of rules and map know it. Needs no majority.
    fn pinned(&self, name: &str) -> Option<NamespaceId>;

    /// Counts a call in its metrics.
    fn count(&self, method: &'static str, result: &Result<(), Status>);

    /// Whether the node works, so that a scheduler need not restart it.
    fn is_live(&self) -> bool {
        true
    }

    /// Whether a call to its disk does not return.
    fn disk_hangs(&self) -> bool {
        false
    }
}

/// The other end of one connection.
pub trait Caller: Send + Sync + 'static {
    /// The node's client with the rights of this caller.
    fn client(&self, own: &Client) -> Client;

    /// Checks by the rules of this moment that it has a right.
    fn judge(&self, method: &'static str, need: Need<'_>) -> Result<(), CallError>;

    /// The node's metrics as Prometheus reads them, if it may see them.
    fn metrics(&self) -> Result<String, CallError>;
}
