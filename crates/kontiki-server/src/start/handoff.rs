//! The endpoint through which the host calls a node that has its own threads.
//!
//! A call that is polled by the host also spawns its tasks and opens its connections there. If it
//! coordinated a transaction, for example, a busy host would hold that transaction's locks. So
//! calls move to the node's threads, except for those that no other caller waits for and that a
//! change of threads would slow down: reads, streams and plain puts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::TryFutureExt as _;
use kontiki_client::{
    Answer, Answers, ClusterChange, Contact, Delivery, Endpoint, Joined, NodeRequest, NodeResponse,
    NodeStatus,
};
use kontiki_types::access::{AccessChange, AuditRow, Fingerprint, OnBehalf, Refusals, Users};
use kontiki_types::command::{Committed, Route};
use kontiki_types::lease::{LeaseRef, LeaseStatus, Lifetimes, Listing, Ttl};
use kontiki_types::namespace::{NamespaceChange, NamespaceList, Selection, UsageQuery, Usages};
use kontiki_types::partitioning::{PartitionSettings, ReplicaReport, SettingsChange};
use kontiki_types::report::CallReport;
use kontiki_types::reshape::{Bound, ReshapeStep, Reshaped};
use kontiki_types::txn::{Branch, ReadRange, StepReply, TurnRequest, Txn, TxnStatus, TxnStep};
use kontiki_types::watch::Subscription;
use kontiki_types::{
    Bytes, CallError, ClusterId, KeyRange, Level, NamespaceId, NodeId, Op, PartitionId,
    PartitionMap, Read, ReadLevel, ReadReply, Reply, SessionId, Version, Write, WriteReply, pinned,
};
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument as _;

/// Wraps the endpoint of a node that runs on `runtime`.
pub(super) struct Handoff {
    pub(super) local: Arc<dyn Endpoint>,
    pub(super) runtime: Handle,
}

impl Handoff {
    /// Runs a call on the node's threads. `late` builds the error for a call whose runtime shuts
    /// down.
    fn moved<T: Send + 'static>(
        &self,
        late: fn(&'static str) -> CallError,
        call: Answer<T>,
    ) -> Answer<T> {
        if self.local.contact() == Contact::Over {
            // A stopped node refuses the call at once, so the caller knows that it was not applied.
            return call;
        }
        let runtime = self.runtime.clone();
        Box::pin(async move {
            let task = AbortOnDropHandle::new(
                runtime.spawn(kontiki_observe::inherit(call).in_current_span()),
            );
            task.await.unwrap_or_else(|_| Err(late("the node was stopped meanwhile")))
        })
    }
}

/// Implements methods that run in the caller's task.
macro_rules! inline {
    ($(fn $name:ident($($arg:ident: $kind:ty),* $(,)?) $(-> $result:ty)?;)+) => {$(
        fn $name(&self, $($arg: $kind),*) $(-> $result)? {
            self.local.$name($($arg),*)
        }
    )+};
}

/// Implements methods that run on the node's threads.
macro_rules! moved {
    ($late:path; $(fn $name:ident($($arg:ident: $kind:ty),* $(,)?) -> $result:ty;)+) => {$(
        fn $name(&self, $($arg: $kind,)* timeout: Duration) -> Answer<$result> {
            self.moved($late, self.local.$name($($arg,)* timeout))
        }
    )+};
}

impl Endpoint for Handoff {
    fn write(&self, route: Route, write: Write<Bytes>, timeout: Duration) -> Answer<WriteReply> {
        Box::pin(self.commit(route, write.into(), timeout).map_ok(|(_, reply)| reply))
    }

    fn commit(&self, route: Route, txn: Txn, timeout: Duration) -> Answer<(Branch, WriteReply)> {
        self.commit_among(route, txn, Vec::new(), timeout)
    }

    fn commit_among(
        &self,
        route: Route,
        txn: Txn,
        others: Vec<PartitionId>,
        timeout: Duration,
    ) -> Answer<(Branch, WriteReply)> {
        let is_one_key = matches!(txn.write.ops[..], [Op::Put { .. } | Op::Delete { .. }]);
        let is_plain = is_one_key && txn.write.conditions.is_empty() && txn.otherwise.is_none();
        let call = self.local.commit_among(route, txn, others, timeout);
        if is_plain { call } else { self.moved(CallError::ambiguous, call) }
    }

    fn on_behalf(&self, callers: &Arc<OnBehalf>) -> Option<Arc<dyn Endpoint>> {
        Some(Arc::new(Self {
            local: self.local.on_behalf(callers)?,
            runtime: self.runtime.clone(),
        }))
    }

    inline! {
        fn read(route: Route, level: ReadLevel, read: Read, timeout: Duration) -> Answer<ReadReply>;
        fn read_in_turn(
            route: Route,
            level: ReadLevel,
            read: Read,
            turn: TurnRequest,
            timeout: Duration,
        ) -> Answer<(ReadReply, Vec<u32>)>;
        fn validate(
            route: Route,
            reads: Vec<ReadRange>,
            at_least: Option<Version>,
            timeout: Duration,
        ) -> Answer<Option<Version>>;
        fn key_ttl(route: Route, key: Bytes, timeout: Duration) -> Answer<Option<Ttl>>;
        fn lifetimes(
            route: Route,
            range: KeyRange,
            at: Version,
            timeout: Duration,
        ) -> Answer<Lifetimes>;
        fn watch(route: Route, asked: Subscription, timeout: Duration) -> Answer<Answers<Delivery>>;
        fn audit(after: u64, follow: bool, timeout: Duration) -> Answer<Answers<AuditRow>>;
        fn maps(timeout: Duration) -> Answer<Answers<PartitionMap>>;
        fn map(timeout: Duration) -> Answer<PartitionMap>;
        fn status(timeout: Duration) -> Answer<NodeStatus>;
        fn transactions(timeout: Duration) -> Answer<Vec<TxnStatus>>;
        fn refusals(timeout: Duration) -> Answer<Refusals>;
        fn check_write(range: KeyRange, timeout: Duration) -> Answer<()>;
        fn note_committed(partition: PartitionId, entry: Committed);
        fn as_follower() -> Option<Arc<dyn Endpoint>>;
        fn report_retries(report: CallReport);
        fn cluster() -> Option<ClusterId>;
        fn cluster_level() -> Option<Level>;
        fn contact() -> Contact;
        fn is_reachable() -> bool;
    }

    moved! {
        CallError::ambiguous;
        fn step(route: Route, step: TxnStep, waits: bool) -> StepReply;
        fn pinned(route: Route, call: pinned::Call) -> pinned::Answer;
        fn change_namespace(change: NamespaceChange, after: u64) -> u64;
        fn change_access(change: AccessChange, after: u64) -> u64;
        fn reshape_step(partition: PartitionId, step: ReshapeStep) -> Reply;
        fn handle(request: NodeRequest) -> NodeResponse;
    }

    moved! {
        CallError::unavailable;
        fn open_session(route: Route) -> SessionId;
        fn advance_clock(route: Route, to: Version) -> Version;
        fn renew(route: Route, leases: Vec<LeaseRef>, only_look: bool) -> Vec<u64>;
        fn leases(route: Route, listing: Listing) -> Vec<LeaseStatus>;
        fn leases_in(route: Route, namespace: NamespaceId, listing: Listing) -> Vec<LeaseStatus>;
        fn namespaces(selection: Selection) -> NamespaceList;
        fn usages(query: UsageQuery) -> Usages;
        fn users(with_users: bool) -> Users;
        fn revoked_node_keys() -> BTreeMap<Fingerprint, NodeId>;
        fn await_rules(version: u64) -> ();
        fn transfer_leader(partition: PartitionId, to: NodeId) -> ();
        fn change_cluster(change: ClusterChange) -> Option<Joined>;
        fn reshape(bound: Bound, at: Bytes) -> Reshaped;
        fn partition_settings(change: SettingsChange) -> PartitionSettings;
        fn reports(settings: Option<PartitionSettings>) -> Vec<ReplicaReport>;
    }
}
