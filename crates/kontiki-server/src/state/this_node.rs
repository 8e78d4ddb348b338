//! The state of this node: its identity, its replicas, its faults, and its copy of the map. Background loops update it, and
//! calls read it.

use std::sync::Arc;

use kontiki_raft::Loops;
use kontiki_types::{ClusterLevel, NodeId};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::state::admission::Admission;
use crate::state::buffers::Buffers;
use crate::state::feeds::Feeds;
use crate::state::fitness::Fitness;
use crate::state::leaders::Leaders;
use crate::state::meters::Meters;
use crate::state::metrics::Metrics;
use crate::state::repartitioning::Repartitioning;
use crate::state::slow_calls::SlowCalls;
use crate::state::transactions::Transactions;
use crate::state::usage::UsageBook;
use crate::state::{
    Access, Authorizer, Disk, KnownPeers, MapCopy, Network, OwnIdentity, Problems, Replicas, Standing, SystemPartition,
};

/// The state of this node. Cheap to clone.
pub(crate) type ThisNode = Arc<Parts>;

/// The parts that a node is made of.
pub(crate) struct Parts {
    pub node: NodeId,
    /// The program's version.
    pub version: &'static str,
    /// The cluster level, which determines the features that may be used.
    pub level: ClusterLevel,
    /// The data directory, and the threads for blocking work.
    pub disk: Disk,
    /// Which replicas are open or broken here?
    pub replicas: Arc<Replicas>,
    /// What does this node's replica of the system partition hold?
    pub system: Arc<SystemPartition>,
    /// May this caller do this? It is not shared, so that a call reaches the rules as directly as through `access`.
    pub authorizer: Authorizer,
    /// Who is this node?
    pub own: Arc<OwnIdentity>,
    /// How does this node call other nodes?
    pub network: Arc<Network>,
    /// May this node serve, is it ready, and if not, why?
    pub standing: Arc<Standing>,
    /// What do we know of each other node?
    pub peers: Arc<KnownPeers>,
    /// The node's copy of the map.
    pub map: Arc<MapCopy>,
    /// The node's TLS layer and its copy of the access rules.
    pub access: Arc<Access>,
    /// The wall clock, in ms since the Unix epoch.
    pub wall_ms: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// The queue of audit rows (user and text) for changes outside the system partition.
    pub audit: mpsc::Sender<(String, String)>,
    /// Admission control.
    pub admission: Arc<Admission>,
    /// The memory pools for requests and responses, or `None` without a memory budget.
    pub buffers: Option<Arc<Buffers>>,
    /// The watched replicas.
    pub feeds: Feeds,
    /// The node's metrics.
    pub metrics: Metrics,
    /// The node's slow calls.
    pub slow_calls: SlowCalls,
    /// Set when the node begins to stop and accepts no new work.
    pub stopping: CancellationToken,
    /// Set when the stopping node aborts its remaining work.
    pub aborting: CancellationToken,
    pub started: Instant,
    pub loops: Loops,
    pub leaders: Leaders,
    pub transactions: Transactions,
    pub repartitioning: Repartitioning,
    pub meters: Meters,
    pub usage: UsageBook,
    pub fitness: Fitness,
    pub problems: Arc<Problems>,
    /// Held during a replica check that a caller has requested.
    pub requested_check: tokio::sync::Mutex<()>,
}

impl Parts {
    /// The wall clock, in ms since the Unix epoch.
    pub(crate) fn wall_ms(&self) -> u64 {
        (self.wall_ms)()
    }
}
