//! The seam between the client and one node: the trait [`Endpoint`]. [`crate::Remote`] implements it over gRPC, the
//! node itself by function calls (in `kontiki-server`), and the tests of this crate by a cluster in memory.

pub(crate) mod cluster_change;
pub(crate) mod delivery;
pub(crate) mod status;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::TryFutureExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use kontiki_types::access::{AccessChange, AuditRow, Fingerprint, OnBehalf, Refusals, Users};
use kontiki_types::command::Route;
use kontiki_types::lease::{LeaseRef, LeaseStatus, Lifetimes, Listing};
use kontiki_types::namespace::{NamespaceChange, NamespaceList, Selection, UsageQuery, Usages};
use kontiki_types::partitioning::{PartitionSettings, ReplicaReport, SettingsChange};
use kontiki_types::reshape::{Bound, ReshapeStep, Reshaped};
use kontiki_types::txn::{Branch, ReadRange, StepReply, Txn, TxnStatus, TxnStep};
use kontiki_types::watch::Subscription;
use kontiki_types::{
    CallError, ClusterId, KeyRange, NamespaceId, NodeId, PartitionId, PartitionMap, Read, ReadLevel, ReadReply, Reply, SessionId,
    Version, Write, WriteReply, pinned,
};
use tokio::time::Instant;

use self::cluster_change::{ClusterChange, Joined};
use self::delivery::Delivery;
use self::status::NodeStatus;

/// An endpoint's answer: an owned future, which can move to another task.
pub type Answer<T> = BoxFuture<'static, Result<T, CallError>>;

/// The items of a streaming call, which has no timeout once it is open. It ends without an error only if it is complete.
pub type Answers<T> = BoxStream<'static, Result<T, CallError>>;

fn unsupported<T: Send + 'static>() -> Answer<T> {
    Box::pin(std::future::ready(Err(CallError::unavailable("this node knows no access control"))))
}

fn without_transactions<T: Send + 'static>() -> Answer<T> {
    Box::pin(std::future::ready(Err(CallError::unavailable("this node knows no transactions"))))
}

fn without_splits<T: Send + 'static>() -> Answer<T> {
    Box::pin(std::future::ready(Err(CallError::unavailable("this node knows no splits and merges"))))
}

fn without_namespaces<T: Send + 'static>() -> Answer<T> {
    Box::pin(std::future::ready(Err(CallError::unavailable("this node knows no namespaces"))))
}

fn without_leases<T: Send + 'static>() -> Answer<T> {
    Box::pin(std::future::ready(Err(CallError::unavailable("this node knows no watches and leases"))))
}

/// Whether an endpoint can be reached, by what its last call has shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contact {
    /// It has not been called yet.
    Untried,
    /// It answered the last call.
    Answers,
    /// The last call did not reach it.
    Silent,
    /// It never answers again: the node in this process was stopped, or the runtime of the connection has ended. A new
    /// endpoint for the same address may answer.
    Over,
}

/// One node.
///
/// Contract of every method:
/// - The node answers for itself and does not forward. `Retry::NotLeader` (with a hint), `Retry::UnknownPartition` and
///   `Reject::StaleEpoch` tell the router which node to ask.
/// - It ends within `timeout`, with an error if need be. For a write this error is `Ambiguous`, unless the write
///   certainly is not and will not be applied.
/// - Dropping the future ends the wait, not the request: a write that was sent may still be applied.
/// - Keys are internal keys.
pub trait Endpoint: Send + Sync + 'static {
    /// Applies one atomic write. `write.epoch` equals `route.epoch`.
    fn write(&self, route: Route, write: Write<Bytes>, timeout: Duration) -> Answer<WriteReply>;

    /// As [`Endpoint::write`], for keys of any partitions. The route is that of the anchor, whose leader coordinates.
    fn commit(&self, route: Route, txn: Txn, timeout: Duration) -> Answer<(Branch, WriteReply)> {
        if txn.otherwise.is_some() {
            return without_transactions();
        }
        Box::pin(self.write(route, txn.write, timeout).map_ok(|reply| (Branch::Then, reply)))
    }

    /// As [`Endpoint::commit`], but `StaleEpoch` unless its other keys lie in exactly these partitions: the caller's
    /// token will name them.
    fn commit_among(&self, route: Route, txn: Txn, _others: Vec<PartitionId>, timeout: Duration) -> Answer<(Branch, WriteReply)> {
        self.commit(route, txn, timeout)
    }

    /// The version up to which ranges are as they were read; `None` if one may have changed (leader only).
    fn validate(&self, _route: Route, _reads: Vec<ReadRange>, _timeout: Duration) -> Answer<Option<Version>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Applies one step of a two-phase commit for another node (leader only). `waits`: it may wait for locks.
    fn step(&self, _route: Route, _step: TxnStep, _waits: bool, _timeout: Duration) -> Answer<StepReply> {
        without_transactions()
    }

    /// The transactions under way in the partitions that this node leads.
    fn transactions(&self, _timeout: Duration) -> Answer<Vec<TxnStatus>> {
        without_transactions()
    }

    /// Opens a session at the partition. Repeating it only opens one more.
    fn open_session(&self, route: Route, timeout: Duration) -> Answer<SessionId>;

    /// Reads from this node's replica at a level. May wait, within `timeout`, until the replica can serve that level.
    fn read(&self, route: Route, level: ReadLevel, read: Read, timeout: Duration) -> Answer<ReadReply>;

    /// Moves the partition's clock to at least `to`, and returns the clock (leader only).
    fn advance_clock(&self, route: Route, to: Version, timeout: Duration) -> Answer<Version>;

    /// The map as this node knows it. Empty while the cluster is being created.
    fn map(&self, timeout: Duration) -> Answer<PartitionMap>;

    /// The node's current status.
    fn status(&self, timeout: Duration) -> Answer<NodeStatus>;

    /// Moves the leadership of a partition to another node (leader only).
    fn transfer_leader(&self, partition: PartitionId, to: NodeId, timeout: Duration) -> Answer<()>;

    /// Changes the nodes of the cluster or the replicas of a partition, if this node leads the partition that decides.
    /// Only a join has an answer.
    fn change_cluster(&self, change: ClusterChange, timeout: Duration) -> Answer<Option<Joined>> {
        let _ = (change, timeout);
        Box::pin(std::future::ready(Err(CallError::unavailable("this node cannot change the cluster"))))
    }

    /// Splits or merges at a key, unless the bounds are so already (leader of the system partition only).
    fn reshape(&self, _bound: Bound, _at: Bytes, _timeout: Duration) -> Answer<Reshaped> {
        without_splits()
    }

    /// Changes the settings of automatic splits and merges, and returns all (leader of the system partition only).
    fn partition_settings(&self, _change: SettingsChange, _timeout: Duration) -> Answer<PartitionSettings> {
        without_splits()
    }

    /// The node's replicas. `settings`: what the leader of the system partition tells it.
    fn reports(&self, _settings: Option<PartitionSettings>, _timeout: Duration) -> Answer<Vec<ReplicaReport>> {
        without_splits()
    }

    /// Carries out one step of a split or a merge for the leader of the system partition.
    fn reshape_step(&self, _partition: PartitionId, _step: ReshapeStep, _timeout: Duration) -> Answer<Reply> {
        without_splits()
    }

    /// Watches a range at this node's replica. The first delivery comes at once; the stream ends only with an error.
    fn watch(&self, _route: Route, _asked: Subscription, _timeout: Duration) -> Answer<Answers<Delivery>> {
        without_leases()
    }

    /// The map as this node knows it, now and after each change.
    fn maps(&self, _timeout: Duration) -> Answer<Answers<PartitionMap>> {
        without_leases()
    }

    /// Renews leases, or only looks at them. Returns the TTL of each in ms, or 0 if it has ended (leader only).
    fn renew(&self, _route: Route, _leases: Vec<LeaseRef>, _only_look: bool, _timeout: Duration) -> Answer<Vec<u64>> {
        without_leases()
    }

    /// One page of the leases that the partition knows, with user keys (leader only).
    fn leases(&self, _route: Route, _listing: Listing, _timeout: Duration) -> Answer<Vec<LeaseStatus>> {
        without_leases()
    }

    /// As [`Endpoint::leases`], which lists those of `default`, for any namespace.
    fn leases_in(&self, route: Route, namespace: NamespaceId, listing: Listing, timeout: Duration) -> Answer<Vec<LeaseStatus>> {
        if namespace == NamespaceId::DEFAULT { self.leases(route, listing, timeout) } else { without_namespaces() }
    }

    /// The newest namespaces, if this node leads the system partition.
    fn namespaces(&self, _selection: Selection, _timeout: Duration) -> Answer<NamespaceList> {
        without_namespaces()
    }

    /// As [`Endpoint::change_access`], for a namespace.
    fn change_namespace(&self, _change: NamespaceChange, _after: u64, _timeout: Duration) -> Answer<u64> {
        without_namespaces()
    }

    /// What namespaces take of this node.
    fn usages(&self, _query: UsageQuery, _timeout: Duration) -> Answer<Usages> {
        without_namespaces()
    }

    /// Answers a call of a pinned partition. Changes, renewals and linearizable queries need its leader.
    fn pinned(&self, _route: Route, _call: pinned::Call, _timeout: Duration) -> Answer<pinned::Answer> {
        Box::pin(std::future::ready(Err(CallError::unavailable("this node knows no pinned namespaces"))))
    }

    /// One page of the rows that end, at a version, with user keys.
    fn lifetimes(&self, _route: Route, _range: KeyRange, _at: Version, _timeout: Duration) -> Answer<Lifetimes> {
        without_leases()
    }

    /// The same node, for calls that are judged as those of other callers. `None` if it cannot judge them.
    fn on_behalf(&self, _callers: &Arc<OnBehalf>) -> Option<Arc<dyn Endpoint>> {
        None
    }

    /// The newest rules (leader of the system partition only).
    fn users(&self, _with_users: bool, _timeout: Duration) -> Answer<Users> {
        unsupported()
    }

    /// Changes the rules, unless an equal change was made since version `after`, and returns the version that has the
    /// change (leader of the system partition only).
    fn change_access(&self, _change: AccessChange, _after: u64, _timeout: Duration) -> Answer<u64> {
        unsupported()
    }

    /// Waits until the node judges by a version of the rules, also after a restart.
    fn await_rules(&self, _version: u64, _timeout: Duration) -> Answer<()> {
        unsupported()
    }

    /// Checks that the caller may write every key of a range.
    fn check_write(&self, _range: KeyRange, _timeout: Duration) -> Answer<()> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// The certificate keys of removed nodes (leader of the system partition only).
    fn revoked_node_keys(&self, _timeout: Duration) -> Answer<BTreeMap<Fingerprint, NodeId>> {
        unsupported()
    }

    /// What the node has refused.
    fn refusals(&self, _timeout: Duration) -> Answer<Refusals> {
        unsupported()
    }

    /// Streams the audit rows behind number `after`; with `follow`, also those to come (leader of the system partition
    /// only).
    fn audit(&self, _after: u64, _follow: bool, _timeout: Duration) -> Answer<Answers<AuditRow>> {
        unsupported()
    }

    /// The node's cluster, if known without a call.
    fn cluster(&self) -> Option<ClusterId> {
        None
    }

    /// Whether the node can be reached, as far as known without a call.
    fn contact(&self) -> Contact {
        Contact::Answers
    }

    /// The way to another node through this one, which forwards the calls. `None` if it does not.
    fn toward(&self, node: NodeId) -> Option<Arc<dyn Endpoint>> {
        let _ = node;
        None
    }

    /// The same node, with calls that outlast their `timeout` while data moves on the connection, but not `deadline`.
    /// The node itself still works on a call for at most `timeout`. `None` if no network lies in between.
    #[doc(hidden)]
    fn extensible_until(&self, _deadline: Instant) -> Option<Arc<dyn Endpoint>> {
        None
    }

    /// When data last moved in bulk on the connection to the node.
    #[doc(hidden)]
    fn last_transfer(&self) -> Option<Instant> {
        None
    }

    /// Whether to call it now. While the circuit breaker of a remote node is open, the router prefers other nodes.
    fn is_reachable(&self) -> bool {
        true
    }
}
