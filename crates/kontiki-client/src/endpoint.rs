//! The interface between the client and one node: the trait [`Endpoint`]. `Remote` implements it
//! over gRPC, `kontiki-server` implements it with function calls, and this crate's tests implement
//! it with an in-memory cluster.
//!
//! The calls that carry an application's data are methods, so that they pay for no dispatch. All
//! others are defined in [`request`].

pub(crate) mod cluster_change;
pub(crate) mod delivery;
pub(crate) mod interceptor;
pub mod request;
pub(crate) mod status;
pub(crate) mod terms;

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use kontiki_types::access::OnBehalf;
use kontiki_types::command::{Committed, Route};
use kontiki_types::report::CallReport;
use kontiki_types::txn::{Branch, ReadRange, TurnRequest, Txn};
use kontiki_types::watch::Subscription;
use kontiki_types::{
    CallError, ClusterId, Level, NodeId, PartitionId, Read, ReadLevel, ReadReply, Version,
    WriteReply, pinned,
};
use tokio::time::Instant;

use self::delivery::Delivery;
use self::request::{Request, Response, TypedRequest};
use crate::dial::activity::Activity;

/// The response of an endpoint, as an owned future that can be moved to another task.
pub type Answer<T> = BoxFuture<'static, Result<T, CallError>>;

/// The items of a streaming call. An open stream has no timeout. It ends without an error only if
/// it is complete.
pub type Answers<T> = BoxStream<'static, Result<T, CallError>>;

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

/// How an endpoint differs from the one that it is derived from.
#[derive(Clone, Copy, Debug)]
pub enum Variant<'a> {
    /// Its calls are authorized as these callers.
    OnBehalf(&'a Arc<OnBehalf>),
    /// Its calls go to this node, and use the original node as a proxy.
    Toward(NodeId),
    /// Its calls may exceed their `timeout` while data is being transferred, but never run past
    /// this deadline. The node itself still works on a call for at most `timeout`.
    ExtensibleUntil(Instant),
    /// It may serve linearizable reads from a follower replica. Callers use it only for such reads,
    /// and ask the leader after any error.
    Follower,
}

/// The calls that a client can send to one node.
///
/// Every call follows this contract:
///
/// - The node handles the request itself and does not forward it. `Retry::NotLeader` (with a hint),
///   `Retry::UnknownPartition` and `Reject::StaleEpoch` redirect the router to the right node.
/// - The call completes within `timeout`, with an error if necessary. For a write that error is
///   `Ambiguous`, unless the write has definitely not been applied and never will be.
/// - Dropping the future stops the wait but does not cancel the request. A write that was sent may
///   still be applied.
/// - Keys are internal keys.
///
/// No method has a default, so that an endpoint which wraps another cannot forget to forward one.
pub trait Endpoint: Send + Sync + 'static {
    /// Applies one atomic write. `route` names the partition of its anchor key (`Txn::anchor`),
    /// whose leader coordinates it, and `txn.write.epoch` equals `route.epoch`.
    ///
    /// `others` are the other partitions that the write touches, which the caller records in its
    /// read token. If the list is neither empty nor exact, the call fails with `StaleEpoch`.
    fn commit(
        &self,
        route: Route,
        txn: Txn,
        others: Vec<PartitionId>,
        timeout: Duration,
    ) -> Answer<(Branch, WriteReply)>;

    /// Reads from this node's replica at a consistency level. May wait, within `timeout`, until the
    /// replica can serve that level.
    fn read(
        &self,
        route: Route,
        level: ReadLevel,
        read: Read,
        timeout: Duration,
    ) -> Answer<ReadReply>;

    /// Reads for a transaction, which first waits for its turn on busy keys. Also returns the
    /// positions of those `turn_keys` whose turns it then holds. Only a leader grants turns.
    fn read_in_turn(
        &self,
        route: Route,
        level: ReadLevel,
        read: Read,
        turn: TurnRequest,
        timeout: Duration,
    ) -> Answer<(ReadReply, Vec<u32>)>;

    /// Returns the version up to which the ranges are unchanged since they were read, or `None` if
    /// any of them may have changed. The answer is linearizable. With `at_least`, it may instead
    /// come from any state of the replica whose clock has reached that version.
    fn validate(
        &self,
        route: Route,
        reads: Vec<ReadRange>,
        at_least: Option<Version>,
        timeout: Duration,
    ) -> Answer<Option<Version>>;

    /// Watches a range on this node's replica. The first batch of events is sent immediately, and
    /// the stream ends only with an error.
    fn watch(
        &self,
        route: Route,
        asked: Subscription,
        timeout: Duration,
    ) -> Answer<Answers<Delivery>>;

    /// Handles a request for the partition of a pinned (etcd-compatible) namespace. Only the
    /// partition's leader serves changes, lease renewals and linearizable queries.
    fn pinned(&self, route: Route, call: pinned::Call, timeout: Duration)
    -> Answer<pinned::Answer>;

    /// Handles any other call. Callers use [`EndpointExt::send`], which knows the type of the
    /// reply.
    fn handle(&self, request: Request, timeout: Duration) -> Answer<Response>;

    /// Derives another endpoint from this one, or returns `None` if it has no such variant.
    fn variant(&self, variant: Variant<'_>) -> Option<Arc<dyn Endpoint>>;

    /// Returns the node's cluster id, if it is known without a request.
    fn cluster(&self) -> Option<ClusterId>;

    /// Returns whether the node is reachable, as far as is known without a request.
    fn contact(&self) -> Contact;

    /// Returns whether the node is worth calling now. While the circuit breaker of a remote node is
    /// open, the router prefers other nodes.
    fn is_reachable(&self) -> bool;

    /// Returns the traffic on the connection to the node, or `None` if there is no connection.
    fn activity(&self) -> Option<&Activity>;

    /// Returns the node itself, if it runs in this process.
    fn embedded(&self) -> Option<&dyn EmbeddedNode>;
}

/// What a client and the node in its own process tell each other without a call.
pub trait EmbeddedNode {
    /// Returns the cluster level that the node has adopted.
    fn cluster_level(&self) -> Level;

    /// Tells the node of a committed entry that a leader's response has named.
    fn note_committed(&self, partition: PartitionId, entry: Committed);

    /// Gives the node the timing report of a call that needed retries.
    fn report_retries(&self, report: CallReport);
}

/// Conveniences for the callers of every [`Endpoint`].
pub trait EndpointExt: Endpoint {
    /// Sends a request, and returns its reply.
    fn send<R: TypedRequest>(&self, request: R, timeout: Duration) -> Answer<R::Reply> {
        self.handle(request.into(), timeout).map(|response| R::reply(response?)).boxed()
    }

    /// Returns the time of the last bulk transfer on the connection to the node.
    fn last_transfer(&self) -> Option<Instant> {
        self.activity()?.last_transfer()
    }
}

impl<E: Endpoint + ?Sized> EndpointExt for E {}
