//! The interface between the client and one node: the trait [`Endpoint`]. [`crate::Remote`]
//! implements it over gRPC, `kontiki-server` implements it with function calls, and this crate's
//! tests implement it with an in-memory cluster.

pub(crate) mod cluster_change;
pub(crate) mod delivery;
pub(crate) mod interceptor;
pub(crate) mod request;
pub(crate) mod status;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt as _, TryFutureExt as _};
use kontiki_types::access::{AccessChange, AuditRow, Fingerprint, OnBehalf, Refusals, Users};
use kontiki_types::check::{CheckCall, CheckReply};
use kontiki_types::command::{Committed, Route};
use kontiki_types::lease::{LeaseRef, LeaseStatus, Lifetimes, Listing, Ttl};
use kontiki_types::namespace::{NamespaceChange, NamespaceList, Selection, UsageQuery, Usages};
use kontiki_types::partitioning::{PartitionSettings, ReplicaReport, SettingsChange};
use kontiki_types::read::Scan;
use kontiki_types::report::CallReport;
use kontiki_types::reshape::{Bound, ReshapeStep, Reshaped};
use kontiki_types::txn::{Branch, ReadRange, StepReply, TurnRequest, Txn, TxnStatus, TxnStep};
use kontiki_types::watch::Subscription;
use kontiki_types::{
    CallError, ClusterId, KeyRange, Level, NamespaceId, NodeId, PartitionId, PartitionMap, Read,
    ReadLevel, ReadReply, Reply, SessionId, Version, Write, WriteReply, pinned,
};
use tokio::time::Instant;

use self::cluster_change::{ClusterChange, Joined};
use self::delivery::Delivery;
use self::request::{NodeRequest, NodeResponse};
use self::status::NodeStatus;

/// The response of an endpoint, as an owned future that can be moved to another task.
pub type Answer<T> = BoxFuture<'static, Result<T, CallError>>;

/// The items of a streaming call. An open stream has no timeout. It ends without an error only if
/// it is complete.
pub type Answers<T> = BoxStream<'static, Result<T, CallError>>;

fn without<T: Send + 'static>(feature: &str) -> Answer<T> {
    let error = CallError::unavailable(format!("this node does not support {feature}"));
    Box::pin(std::future::ready(Err(error)))
}

/// Whether an endpoint is reachable, based on its last call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contact {
    /// The endpoint has not been called yet.
    Untried,
    /// The endpoint responded to the last call.
    Answers,
    /// The last call did not reach the endpoint.
    Silent,
    /// The endpoint will never respond again, because the embedded node was stopped or the
    /// connection's runtime has shut down. A new endpoint for the same address may still work.
    Over,
}

/// The requests that a client can send to one node.
///
/// Every method follows this contract:
///
/// - The node handles the request itself and does not forward it. `Retry::NotLeader` (with a hint),
///   `Retry::UnknownPartition` and `Reject::StaleEpoch` redirect the router to the right node.
/// - The call completes within `timeout`, with an error if necessary. For a write that error is
///   `Ambiguous`, unless the write has definitely not been applied and never will be.
/// - Dropping the future stops the wait but does not cancel the request. A write that was sent may
///   still be applied.
/// - Keys are internal keys.
pub trait Endpoint: Send + Sync + 'static {
    /// Applies one atomic write. `write.epoch` equals `route.epoch`.
    fn write(&self, route: Route, write: Write<Bytes>, timeout: Duration) -> Answer<WriteReply>;

    /// Like [`Endpoint::write`], but for keys in any partitions. `route` names the partition of the
    /// transaction's anchor key (`Txn::anchor`). That partition's leader coordinates the
    /// transaction.
    fn commit(&self, route: Route, txn: Txn, timeout: Duration) -> Answer<(Branch, WriteReply)> {
        if txn.otherwise.is_some() {
            return without("transactions");
        }
        Box::pin(self.write(route, txn.write, timeout).map_ok(|reply| (Branch::Then, reply)))
    }

    /// Like [`Endpoint::commit`], but fails with `StaleEpoch` unless the given partitions are
    /// exactly those that the transaction touches besides the coordinating one. The caller records
    /// those partitions in its read token.
    fn commit_among(
        &self,
        route: Route,
        txn: Txn,
        _others: Vec<PartitionId>,
        timeout: Duration,
    ) -> Answer<(Branch, WriteReply)> {
        self.commit(route, txn, timeout)
    }

    /// Returns the version up to which the ranges are unchanged since they were read, or `None` if
    /// any of them may have changed. The answer is linearizable. With `at_least`, it may instead
    /// come from any state of the replica whose clock has reached that version.
    fn validate(
        &self,
        _route: Route,
        _reads: Vec<ReadRange>,
        _at_least: Option<Version>,
        _timeout: Duration,
    ) -> Answer<Option<Version>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Applies one step of a two-phase commit for another node (leader only). With `waits`, the
    /// step may wait for locks.
    fn step(
        &self,
        _route: Route,
        _step: TxnStep,
        _waits: bool,
        _timeout: Duration,
    ) -> Answer<StepReply> {
        without("transactions")
    }

    /// Lists the transactions in progress in the partitions that this node leads.
    fn transactions(&self, _timeout: Duration) -> Answer<Vec<TxnStatus>> {
        without("transactions")
    }

    /// Opens a session in the partition. A retry is harmless, because it only opens another
    /// session.
    fn open_session(&self, route: Route, timeout: Duration) -> Answer<SessionId>;

    /// Reads from this node's replica at a consistency level. May wait, within `timeout`, until the
    /// replica can serve that level.
    fn read(
        &self,
        route: Route,
        level: ReadLevel,
        read: Read,
        timeout: Duration,
    ) -> Answer<ReadReply>;

    /// Like [`Endpoint::read`], for a page of few rows, which may share a stream with other calls.
    fn read_short_page(
        &self,
        route: Route,
        level: ReadLevel,
        scan: Scan,
        timeout: Duration,
    ) -> Answer<ReadReply> {
        self.read(route, level, Read::Scan(scan), timeout)
    }

    /// Reads for a transaction, which first waits for its turn on busy keys. Also returns the
    /// positions of those `turn_keys` whose turns it then holds. Only a leader grants turns.
    fn read_in_turn(
        &self,
        route: Route,
        level: ReadLevel,
        read: Read,
        _turn: TurnRequest,
        timeout: Duration,
    ) -> Answer<(ReadReply, Vec<u32>)> {
        Box::pin(self.read(route, level, read, timeout).map_ok(|reply| (reply, Vec::new())))
    }

    /// Advances the partition's clock to at least `to`, and returns the clock (leader only).
    fn advance_clock(&self, route: Route, to: Version, timeout: Duration) -> Answer<Version>;

    /// Returns this node's copy of the partition map. It is empty while the cluster is being
    /// created.
    fn map(&self, timeout: Duration) -> Answer<PartitionMap>;

    /// Returns the node's current status.
    fn status(&self, timeout: Duration) -> Answer<NodeStatus>;

    /// Transfers the leadership of a partition to another node (leader only).
    fn transfer_leader(&self, partition: PartitionId, to: NodeId, timeout: Duration) -> Answer<()>;

    /// Changes the nodes of the cluster or the replicas of a partition. This node must lead the
    /// partition given by `ClusterChange::partition`. Only a join returns a value.
    fn change_cluster(&self, change: ClusterChange, timeout: Duration) -> Answer<Option<Joined>> {
        let _ = (change, timeout);
        Box::pin(std::future::ready(Err(CallError::unavailable(
            "this node cannot change the cluster",
        ))))
    }

    /// Splits or merges partitions at a key. Does nothing if the boundaries are already as
    /// requested (leader of the system partition only).
    fn reshape(&self, _bound: Bound, _at: Bytes, _timeout: Duration) -> Answer<Reshaped> {
        without("splits and merges")
    }

    /// Changes the settings for automatic splits and merges, and returns the resulting settings
    /// (leader of the system partition only).
    fn partition_settings(
        &self,
        _change: SettingsChange,
        _timeout: Duration,
    ) -> Answer<PartitionSettings> {
        without("splits and merges")
    }

    /// Returns reports on the node's replicas. The leader of the system partition uses `settings`
    /// to pass the current settings to the node.
    fn reports(
        &self,
        _settings: Option<PartitionSettings>,
        _timeout: Duration,
    ) -> Answer<Vec<ReplicaReport>> {
        without("splits and merges")
    }

    /// Runs one step of a split or merge, at the request of the system partition's leader.
    fn reshape_step(
        &self,
        _partition: PartitionId,
        _step: ReshapeStep,
        _timeout: Duration,
    ) -> Answer<Reply> {
        without("splits and merges")
    }

    /// Watches a range on this node's replica. The first batch of events is sent immediately, and
    /// the stream ends only with an error.
    fn watch(
        &self,
        _route: Route,
        _asked: Subscription,
        _timeout: Duration,
    ) -> Answer<Answers<Delivery>> {
        without("watches and leases")
    }

    /// Streams this node's copy of the partition map, immediately and after each change.
    fn maps(&self, _timeout: Duration) -> Answer<Answers<PartitionMap>> {
        without("watches and leases")
    }

    /// Renews leases, or with `only_look` just queries them. Returns the TTL of each in ms, or 0 if
    /// the lease no longer exists (leader only).
    fn renew(
        &self,
        _route: Route,
        _leases: Vec<LeaseRef>,
        _only_look: bool,
        _timeout: Duration,
    ) -> Answer<Vec<u64>> {
        without("watches and leases")
    }

    /// Returns one page of the leases known to the partition, with user keys (leader only).
    fn leases(
        &self,
        _route: Route,
        _listing: Listing,
        _timeout: Duration,
    ) -> Answer<Vec<LeaseStatus>> {
        without("watches and leases")
    }

    /// Like [`Endpoint::leases`], but for any namespace instead of only `default`.
    fn leases_in(
        &self,
        route: Route,
        namespace: NamespaceId,
        listing: Listing,
        timeout: Duration,
    ) -> Answer<Vec<LeaseStatus>> {
        if namespace == NamespaceId::DEFAULT {
            self.leases(route, listing, timeout)
        } else {
            without("namespaces")
        }
    }

    /// Returns the current namespaces (leader of the system partition only).
    fn namespaces(&self, _selection: Selection, _timeout: Duration) -> Answer<NamespaceList> {
        without("namespaces")
    }

    /// Like [`Endpoint::change_access`], but changes a namespace.
    fn change_namespace(
        &self,
        _change: NamespaceChange,
        _after: u64,
        _timeout: Duration,
    ) -> Answer<u64> {
        without("namespaces")
    }

    /// Returns the resource usage of namespaces, as measured on this node.
    fn usages(&self, _query: UsageQuery, _timeout: Duration) -> Answer<Usages> {
        without("namespaces")
    }

    /// Handles a request for the partition of a pinned (etcd-compatible) namespace. Only the
    /// partition's leader serves changes, lease renewals and linearizable queries.
    fn pinned(
        &self,
        _route: Route,
        _call: pinned::Call,
        _timeout: Duration,
    ) -> Answer<pinned::Answer> {
        Box::pin(std::future::ready(Err(CallError::unavailable(
            "this node does not support pinned namespaces",
        ))))
    }

    /// Returns when an internal key expires, or `None` if it does not exist. Only the leader serves
    /// this.
    fn key_ttl(&self, _route: Route, _key: Bytes, _timeout: Duration) -> Answer<Option<Ttl>> {
        without("watches and leases")
    }

    /// Returns one page of the keys that have a TTL or a lease at a version, as user keys.
    fn lifetimes(
        &self,
        _route: Route,
        _range: KeyRange,
        _at: Version,
        _timeout: Duration,
    ) -> Answer<Lifetimes> {
        without("watches and leases")
    }

    /// Returns an endpoint for the same node whose calls are authorized as the given callers, or
    /// `None` if that is not supported.
    fn on_behalf(&self, _callers: &Arc<OnBehalf>) -> Option<Arc<dyn Endpoint>> {
        None
    }

    /// Returns the current access rules (leader of the system partition only).
    fn users(&self, _with_users: bool, _timeout: Duration) -> Answer<Users> {
        without("access control")
    }

    /// Changes the access rules, unless an identical change was made since rules version `after`.
    /// Returns the rules version that contains the change (leader of the system partition only).
    fn change_access(&self, _change: AccessChange, _after: u64, _timeout: Duration) -> Answer<u64> {
        without("access control")
    }

    /// Waits until the node enforces the given version of the access rules, and would still do so
    /// after a restart.
    fn await_rules(&self, _version: u64, _timeout: Duration) -> Answer<()> {
        without("access control")
    }

    /// Checks that the caller may write every key of a range.
    ///
    /// The default implementation allows every range. This grants no permission, because each write
    /// is still authorized. But a range delete that is denied in one partition may by then have
    /// deleted keys in others, so an endpoint that wraps another must forward this call.
    fn check_write(&self, _range: KeyRange, _timeout: Duration) -> Answer<()> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Returns the certificate keys of removed nodes (leader of the system partition only).
    fn revoked_node_keys(&self, _timeout: Duration) -> Answer<BTreeMap<Fingerprint, NodeId>> {
        without("access control")
    }

    /// Returns the requests that the node has denied.
    fn refusals(&self, _timeout: Duration) -> Answer<Refusals> {
        without("access control")
    }

    /// Streams the audit log entries numbered above `after`. With `follow`, continues with new
    /// entries (leader of the system partition only).
    fn audit(&self, _after: u64, _follow: bool, _timeout: Duration) -> Answer<Answers<AuditRow>> {
        without("access control")
    }

    /// Returns the node's cluster id, if it is known without a request.
    fn cluster(&self) -> Option<ClusterId> {
        None
    }

    /// Handles a [`NodeRequest`]. Add new kinds of call as variants of that enum, not as methods of
    /// this trait.
    #[doc(hidden)]
    fn handle(&self, request: NodeRequest, _timeout: Duration) -> Answer<NodeResponse> {
        Box::pin(std::future::ready(Err(request.unsupported())))
    }

    /// Returns the id of the node that responds, and its most recent slow calls.
    #[doc(hidden)]
    fn recent_slow_calls(&self, timeout: Duration) -> Answer<(NodeId, Vec<CallReport>)> {
        Box::pin(self.handle(NodeRequest::SlowCalls, timeout).map(|response| match response? {
            NodeResponse::SlowCalls(node, calls) => Ok((node, calls)),
            other => Err(other.unexpected()),
        }))
    }

    /// Handles a request of a replica check.
    #[doc(hidden)]
    fn check(&self, call: CheckCall, timeout: Duration) -> Answer<CheckReply> {
        Box::pin(self.handle(NodeRequest::Check(call), timeout).map(|response| match response? {
            NodeResponse::Check(reply) => Ok(reply),
            other => Err(other.unexpected()),
        }))
    }

    /// Passes a call's timing report to the node in this process. The node's embedded client uses
    /// this after a call that needed retries.
    #[doc(hidden)]
    fn report_retries(&self, _report: CallReport) {}

    /// Tells the node in this process of a committed entry that a leader's response has named.
    fn note_committed(&self, _partition: PartitionId, _entry: Committed) {}

    /// Returns the cluster level that the node has adopted, if it is known without a request.
    #[doc(hidden)]
    fn cluster_level(&self) -> Option<Level> {
        None
    }

    /// Returns whether the node is reachable, as far as is known without a request.
    fn contact(&self) -> Contact {
        Contact::Answers
    }

    /// Returns an endpoint for `node` that uses this node as a proxy, or `None` if this endpoint
    /// cannot forward calls.
    fn toward(&self, node: NodeId) -> Option<Arc<dyn Endpoint>> {
        let _ = node;
        None
    }

    /// Returns an endpoint for the same node whose calls may exceed their `timeout` while data is
    /// being transferred, but never run past `deadline`. The node itself still works on a call for
    /// at most `timeout`. Returns `None` if the node is not reached over a network.
    #[doc(hidden)]
    fn extensible_until(&self, _deadline: Instant) -> Option<Arc<dyn Endpoint>> {
        None
    }

    /// Returns an endpoint for the same node that may serve linearizable reads from a follower
    /// replica, or `None` if that is not supported. Callers use it only for such reads, and ask the
    /// leader after any error.
    #[doc(hidden)]
    fn as_follower(&self) -> Option<Arc<dyn Endpoint>> {
        None
    }

    /// Returns the time of the last bulk transfer on the connection to the node.
    #[doc(hidden)]
    fn last_transfer(&self) -> Option<Instant> {
        None
    }

    /// Asks the connection to the node for a sign of life, which is not a call. Returns for how
    /// long none has come.
    #[doc(hidden)]
    fn ask_for_sign_of_life(&self) -> Duration {
        Duration::ZERO
    }

    /// Returns whether the node is worth calling now. While the circuit breaker of a remote node is
    /// open, the router prefers other nodes.
    fn is_reachable(&self) -> bool {
        true
    }
}
