//! Wraps the endpoints of the service's client, so that its reads, writes and watches reach the
//! injector. The node's own calls do not pass through here.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use kontiki_client::{
    Answer, Answers, ClusterChange, Contact, Delivery, Endpoint, Interceptor, Joined, NodeRequest,
    NodeResponse, NodeStatus,
};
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
    Bytes, CallError, ClusterId, KeyRange, Level, NamespaceId, NodeId, PartitionId, PartitionMap,
    Read, ReadLevel, ReadReply, Reply, Retry, SessionId, Version, Write, WriteReply, pinned,
};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::describe::Request;
use super::injector::{INJECTED, Injector};
use super::traps::Call;

impl Interceptor for Injector {
    fn wrap(self: Arc<Self>, inner: Arc<dyn Endpoint>) -> Arc<dyn Endpoint> {
        Arc::new(Faulty { inner, injector: self, is_follower: false })
    }

    fn ends_call(&self, error: &CallError) -> bool {
        match error {
            CallError::Ambiguous(ambiguous) => ambiguous.reason == INJECTED,
            CallError::Retry(
                Retry::Unavailable { reason } | Retry::Overloaded { what: reason, .. },
            ) => reason == INJECTED,
            _ => false,
        }
    }

    fn call_failed(&self, error: &CallError) {
        self.note_failure(error);
    }
}

#[derive(Clone)]
struct Faulty {
    inner: Arc<dyn Endpoint>,
    injector: Arc<Injector>,
    is_follower: bool,
}

impl Faulty {
    fn send<R: Request + Clone>(
        &self,
        call: Option<Call>,
        request: R,
        send: impl FnOnce(&dyn Endpoint, R) -> Answer<R::Reply> + Send + 'static,
    ) -> Answer<R::Reply> {
        let Self { inner, injector, is_follower } = self.clone();
        match call {
            Some(call) => {
                Box::pin(injector.attempt(call, request.clone(), is_follower, move || {
                    send(inner.as_ref(), request)
                }))
            }
            None => send(inner.as_ref(), request),
        }
    }
}

macro_rules! forward {
    ($(fn $method:ident($($argument:ident: $type:ty),* $(,)?) $(-> $output:ty)?;)*) => {
        $(fn $method(&self, $($argument: $type),*) $(-> $output)? {
            self.inner.$method($($argument),*)
        })*
    };
}

#[deny(clippy::missing_trait_methods)]
impl Endpoint for Faulty {
    fn commit(&self, route: Route, txn: Txn, timeout: Duration) -> Answer<(Branch, WriteReply)> {
        self.send(self.injector.begin_write(&txn), txn, move |inner, txn| {
            inner.commit(route, txn, timeout)
        })
    }

    fn commit_among(
        &self,
        route: Route,
        txn: Txn,
        others: Vec<PartitionId>,
        timeout: Duration,
    ) -> Answer<(Branch, WriteReply)> {
        self.send(self.injector.begin_write(&txn), txn, move |inner, txn| {
            inner.commit_among(route, txn, others, timeout)
        })
    }

    fn read(
        &self,
        route: Route,
        level: ReadLevel,
        read: Read,
        timeout: Duration,
    ) -> Answer<ReadReply> {
        self.send(self.injector.begin_read(&read), read, move |inner, read| {
            inner.read(route, level, read, timeout)
        })
    }

    fn read_short_page(
        &self,
        route: Route,
        level: ReadLevel,
        scan: Scan,
        timeout: Duration,
    ) -> Answer<ReadReply> {
        self.read(route, level, Read::Scan(scan), timeout)
    }

    fn read_in_turn(
        &self,
        route: Route,
        level: ReadLevel,
        read: Read,
        turn: TurnRequest,
        timeout: Duration,
    ) -> Answer<(ReadReply, Vec<u32>)> {
        if turn.ends {
            return self.inner.read_in_turn(route, level, read, turn, timeout);
        }

        // To the injector, this is a read like any other.
        let held = Arc::new(Mutex::new(Vec::new()));
        let granted = Arc::clone(&held);
        let reply = self.send(self.injector.begin_read(&read), read, move |inner, read| {
            let answer = inner.read_in_turn(route, level, read, turn, timeout);
            Box::pin(async move {
                let (reply, positions) = answer.await?;
                *granted.lock() = positions;
                Ok(reply)
            })
        });
        Box::pin(async move {
            let reply = reply.await?;
            Ok((reply, std::mem::take(&mut *held.lock())))
        })
    }

    fn validate(
        &self,
        route: Route,
        reads: Vec<ReadRange>,
        at_least: Option<Version>,
        timeout: Duration,
    ) -> Answer<Option<Version>> {
        let Self { inner, injector, .. } = self.clone();
        Box::pin(async move {
            if injector.fails_validation(&reads).await {
                Ok(None)
            } else {
                inner.validate(route, reads, at_least, timeout).await
            }
        })
    }

    fn watch(
        &self,
        route: Route,
        asked: Subscription,
        timeout: Duration,
    ) -> Answer<Answers<Delivery>> {
        let Self { inner, injector, .. } = self.clone();
        Box::pin(async move {
            injector.check_retained(&asked)?;
            let deliveries = inner.watch(route, asked.clone(), timeout).await?;
            injector.note_subscription(&asked);

            let asked = Arc::new(asked);
            let deliveries: Answers<Delivery> = Box::pin(deliveries.and_then(move |delivery| {
                let injector = Arc::clone(&injector);
                let asked = Arc::clone(&asked);
                async move { injector.deliver(&asked, delivery).await }
            }));
            Ok(deliveries)
        })
    }

    fn on_behalf(&self, callers: &Arc<OnBehalf>) -> Option<Arc<dyn Endpoint>> {
        Some(Arc::new(Self { inner: self.inner.on_behalf(callers)?, ..self.clone() }))
    }

    fn toward(&self, node: NodeId) -> Option<Arc<dyn Endpoint>> {
        Some(Arc::new(Self { inner: self.inner.toward(node)?, ..self.clone() }))
    }

    fn extensible_until(&self, deadline: Instant) -> Option<Arc<dyn Endpoint>> {
        Some(Arc::new(Self { inner: self.inner.extensible_until(deadline)?, ..self.clone() }))
    }

    fn as_follower(&self) -> Option<Arc<dyn Endpoint>> {
        Some(Arc::new(Self { inner: self.inner.as_follower()?, is_follower: true, ..self.clone() }))
    }

    forward! {
        fn write(route: Route, write: Write<Bytes>, timeout: Duration) -> Answer<WriteReply>;
        fn step(route: Route, step: TxnStep, waits: bool, timeout: Duration) -> Answer<StepReply>;
        fn transactions(timeout: Duration) -> Answer<Vec<TxnStatus>>;
        fn open_session(route: Route, timeout: Duration) -> Answer<SessionId>;
        fn advance_clock(route: Route, to: Version, timeout: Duration) -> Answer<Version>;
        fn map(timeout: Duration) -> Answer<PartitionMap>;
        fn status(timeout: Duration) -> Answer<NodeStatus>;
        fn transfer_leader(partition: PartitionId, to: NodeId, timeout: Duration) -> Answer<()>;
        fn change_cluster(change: ClusterChange, timeout: Duration) -> Answer<Option<Joined>>;
        fn reshape(bound: Bound, at: Bytes, timeout: Duration) -> Answer<Reshaped>;
        fn partition_settings(
            change: SettingsChange,
            timeout: Duration,
        ) -> Answer<PartitionSettings>;
        fn reports(
            settings: Option<PartitionSettings>,
            timeout: Duration,
        ) -> Answer<Vec<ReplicaReport>>;
        fn reshape_step(
            partition: PartitionId,
            step: ReshapeStep,
            timeout: Duration,
        ) -> Answer<Reply>;
        fn maps(timeout: Duration) -> Answer<Answers<PartitionMap>>;
        fn renew(
            route: Route,
            leases: Vec<LeaseRef>,
            only_look: bool,
            timeout: Duration,
        ) -> Answer<Vec<u64>>;
        fn leases(route: Route, listing: Listing, timeout: Duration) -> Answer<Vec<LeaseStatus>>;
        fn leases_in(
            route: Route,
            namespace: NamespaceId,
            listing: Listing,
            timeout: Duration,
        ) -> Answer<Vec<LeaseStatus>>;
        fn namespaces(selection: Selection, timeout: Duration) -> Answer<NamespaceList>;
        fn change_namespace(change: NamespaceChange, after: u64, timeout: Duration) -> Answer<u64>;
        fn usages(query: UsageQuery, timeout: Duration) -> Answer<Usages>;
        fn pinned(route: Route, call: pinned::Call, timeout: Duration) -> Answer<pinned::Answer>;
        fn key_ttl(route: Route, key: Bytes, timeout: Duration) -> Answer<Option<Ttl>>;
        fn lifetimes(
            route: Route,
            range: KeyRange,
            at: Version,
            timeout: Duration,
        ) -> Answer<Lifetimes>;
        fn users(with_users: bool, timeout: Duration) -> Answer<Users>;
        fn change_access(change: AccessChange, after: u64, timeout: Duration) -> Answer<u64>;
        fn await_rules(version: u64, timeout: Duration) -> Answer<()>;
        fn check_write(range: KeyRange, timeout: Duration) -> Answer<()>;
        fn revoked_node_keys(timeout: Duration) -> Answer<BTreeMap<Fingerprint, NodeId>>;
        fn refusals(timeout: Duration) -> Answer<Refusals>;
        fn audit(after: u64, follow: bool, timeout: Duration) -> Answer<Answers<AuditRow>>;
        fn cluster() -> Option<ClusterId>;
        fn handle(request: NodeRequest, timeout: Duration) -> Answer<NodeResponse>;
        fn recent_slow_calls(timeout: Duration) -> Answer<(NodeId, Vec<CallReport>)>;
        fn check(call: CheckCall, timeout: Duration) -> Answer<CheckReply>;
        fn report_retries(report: CallReport);
        fn note_committed(partition: PartitionId, entry: Committed);
        fn cluster_level() -> Option<Level>;
        fn contact() -> Contact;
        fn last_transfer() -> Option<Instant>;
        fn ask_for_sign_of_life() -> Duration;
        fn is_reachable() -> bool;
    }
}
