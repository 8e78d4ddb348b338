//! The state of this node: its identity, its replicas, its faults, and its copy of the map. Background loops update it, and
//! calls read it.

mod peers;
mod problems;
mod sizes;
mod status;
mod verification;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kontiki_placement::View;
use kontiki_raft::{Group, Loops};
use kontiki_types::partitioning::{Figures, PartitionSettings};
use kontiki_types::{ClusterLevel, NodeId};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub(crate) use self::verification::SNAPSHOT_RECIPES;
use crate::state::admission::Admission;
use crate::state::buffers::Buffers;
use crate::state::feeds::Feeds;
use crate::state::fitness::Fitness;
use crate::state::leaders::Leaders;
use crate::state::meters::Meters;
use crate::state::metrics::Metrics;
use crate::state::repartitioning::Repartitioning;
use crate::state::round_trips::RoundTrips;
use crate::state::slow_calls::SlowCalls;
use crate::state::tenants::Tenants;
use crate::state::transactions::Transactions;
use crate::state::usage::UsageBook;
use crate::state::{Access, Authorizer, Disk, MapCopy, Network, OwnIdentity, Replicas, SystemPartition};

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
    /// Why this node must not take part in the cluster, if it is excluded.
    pub excluded: Mutex<Option<String>>,
    /// Set once the node is excluded from the cluster and the map that shows this has been published.
    pub refused: CancellationToken,
    pub leave_calls: TaskTracker,
    /// Set when the data directory has been deleted, moved or replaced.
    pub lost: CancellationToken,
    /// Whether a restart recovers from the loss of the data directory, by joining as a new node.
    pub may_start_again: AtomicBool,
    /// Why the other members do not use the address of this node.
    pub unannounced: Mutex<Option<String>>,
    /// Whether a message that another member addressed to this node has arrived since its start.
    pub is_reached: AtomicBool,
    /// What the node is still waiting for after its start, or `None` once its replicas have caught up.
    pub catching_up: Mutex<Option<String>>,
    /// The cluster state that the placement driver last observed, while the driver runs on this node.
    pub view: Mutex<Option<View>>,
    pub leaders: Leaders,
    pub round_trips: RoundTrips,
    pub transactions: Transactions,
    pub repartitioning: Repartitioning,
    pub meters: Meters,
    pub usage: UsageBook,
    pub fitness: Fitness,
    pub problems: problems::Noted,
    pub verification: watch::Sender<verification::Verification>,
    /// Held during a replica check that a caller has requested.
    pub requested_check: tokio::sync::Mutex<()>,
}

impl Parts {
    /// This node's id.
    pub(crate) fn node(&self) -> NodeId {
        self.node
    }

    /// The node's background loops.
    pub(crate) fn loops(&self) -> &Loops {
        &self.loops
    }

    /// The node's transaction state.
    pub(crate) fn transactions(&self) -> &Transactions {
        &self.transactions
    }

    /// The watched replicas.
    pub(crate) fn feeds(&self) -> &Feeds {
        &self.feeds
    }

    /// The wall clock, in ms since the Unix epoch.
    pub(crate) fn wall_ms(&self) -> u64 {
        (self.wall_ms)()
    }

    /// The state for the placement of leaders.
    pub(crate) fn leader_placement(&self) -> &Leaders {
        &self.leaders
    }

    /// The state of the splits and merges that this node drives.
    pub(crate) fn repartitioning(&self) -> &Repartitioning {
        &self.repartitioning
    }

    /// The split and merge settings, as last received from the placement driver.
    pub(crate) fn partition_settings(&self) -> PartitionSettings {
        *self.repartitioning.received_settings.lock()
    }

    /// The load meters of the partitions that this node leads.
    pub(crate) fn meters(&self) -> &Meters {
        &self.meters
    }

    /// Returns a partition's size and load, if this node leads it and has measured them at its current range epoch.
    pub(crate) fn figures(&self, group: &Group) -> Option<Figures> {
        self.meters.figures(group.partition(), group.descriptor().epoch.bounds).filter(|_| group.is_leader())
    }

    /// The lock that is held during a replica check that a caller has requested.
    pub(crate) fn requested_check(&self) -> &tokio::sync::Mutex<()> {
        &self.requested_check
    }

    /// The node's slow calls.
    pub(crate) fn slow_calls(&self) -> &SlowCalls {
        &self.slow_calls
    }

    /// The round-trip times to the other nodes.
    pub(crate) fn round_trips(&self) -> &RoundTrips {
        &self.round_trips
    }

    /// The cluster level, which determines the features that may be used.
    pub(crate) fn level(&self) -> &ClusterLevel {
        &self.level
    }

    /// Stores the cluster state that the placement driver has observed.
    pub(crate) fn note_view(&self, view: Option<View>) {
        *self.view.lock() = view;
    }

    /// Returns the cluster state that the placement driver last observed, or `None` if the driver does not run on this node.
    pub(crate) fn view(&self) -> Option<View> {
        self.view.lock().clone()
    }

    /// The node's copy of the map.
    pub(crate) fn map_copy(&self) -> &Arc<MapCopy> {
        &self.map
    }

    /// The node's TLS layer and its copy of the access rules.
    pub(crate) fn access(&self) -> &Arc<Access> {
        &self.access
    }

    /// Queues an audit row for a change outside the system partition.
    pub(crate) fn audit_later(&self, user: String, change: String) {
        if let Err(full) = self.audit.try_send((user, change)) {
            let (user, change) = full.into_inner();
            tracing::warn!(target: "kontiki::audit", user, "{change} (no audit row is written: the queue is full)");
        }
    }

    /// The namespaces' quotas, and their usage of this node.
    #[inline]
    pub(crate) fn tenants(&self) -> &Tenants {
        &self.access().tenants
    }

    /// The namespaces' sizes, and their usage on other nodes.
    pub(crate) fn usage(&self) -> &UsageBook {
        &self.usage
    }

    /// Admission control.
    pub(crate) fn admission(&self) -> &Admission {
        &self.admission
    }

    /// The memory pools for requests and responses, if the node has a memory budget.
    pub(crate) fn buffers(&self) -> Option<&Arc<Buffers>> {
        self.buffers.as_ref()
    }

    /// The node's metrics.
    pub(crate) fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Set when the node begins to stop.
    pub(crate) fn stopping(&self) -> &CancellationToken {
        &self.stopping
    }

    /// Set when the stopping node aborts its remaining work.
    pub(crate) fn aborting(&self) -> &CancellationToken {
        &self.aborting
    }

    /// Records that this node must not take part in its cluster, for example because its id belongs to a node whose disk
    /// was lost. Stops its replicas, so that they no longer vote or acknowledge.
    pub(crate) fn note_excluded(&self, why: String) {
        let mut excluded = self.excluded.lock();
        if excluded.as_ref() == Some(&why) {
            return;
        }
        tracing::error!(node = %self.node(), "{why}");
        if excluded.replace(why).is_none()
            && let Some(groups) = self.replicas.groups()
        {
            tokio::spawn(async move { groups.shutdown().await });
        }
    }

    /// Records that the data directory has been lost, and stops the replicas.
    pub(crate) fn note_lost(&self, why: String) {
        self.note_excluded(why);
        self.lost.cancel();
    }

    /// Like [`Self::note_lost`], for a data directory whose next start joins the cluster as a new node.
    pub(crate) fn note_start_again(&self, why: String) {
        self.may_start_again.store(true, Ordering::Release);
        self.note_lost(why);
    }

    /// Returns whether [`Self::note_start_again`] was called.
    pub(crate) fn may_start_again(&self) -> bool {
        self.may_start_again.load(Ordering::Acquire)
    }

    /// Waits until the data directory is lost, and returns what happened to it.
    pub(crate) async fn lost(&self) -> String {
        self.lost.cancelled().await;
        self.excluded.lock().clone().unwrap_or_default()
    }

    /// Returns whether the data directory has been lost.
    pub(crate) fn is_lost(&self) -> bool {
        self.lost.is_cancelled()
    }

    /// Signals that the map that excludes this node has been published.
    pub(crate) fn note_refused(&self) {
        self.refused.cancel();
    }

    /// Waits until this node is excluded and its copy of the map reflects that.
    pub(crate) async fn refused(&self) {
        self.refused.cancelled().await;
    }

    /// Whether this node must not take part in the cluster.
    pub(crate) fn is_excluded(&self) -> bool {
        self.excluded.lock().is_some()
    }

    /// Records why the other members do not use this node's address, or `None` if they do.
    pub(crate) fn note_unannounced(&self, why: Option<String>) {
        let mut known = self.unannounced.lock();
        if *known != why {
            if let Some(why) = &why {
                tracing::warn!(node = %self.node(), "{why}");
            }
            *known = why;
        }
    }
}
