//! Wraps the endpoints of the service's client, so that its reads and writes trigger the faults that wait for them. The node's own
//! calls do not pass through here.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kontiki_client::{
    Answer, Answers, ClusterChange, Contact, Delivery, Endpoint, Interceptor, Joined, NodeRequest, NodeResponse, NodeStatus,
};
use kontiki_types::access::{AccessChange, AuditRow, Fingerprint, OnBehalf, Refusals, Users};
use kontiki_types::check::{CheckCall, CheckReply};
use kontiki_types::command::Route;
use kontiki_types::lease::{LeaseRef, LeaseStatus, Lifetimes, Listing, Ttl};
use kontiki_types::namespace::{NamespaceChange, NamespaceList, Selection, UsageQuery, Usages};
use kontiki_types::partitioning::{PartitionSettings, ReplicaReport, SettingsChange};
use kontiki_types::report::CallReport;
use kontiki_types::reshape::{Bound, ReshapeStep, Reshaped};
use kontiki_types::txn::{Branch, ReadRange, StepReply, Txn, TxnStatus, TxnStep};
use kontiki_types::watch::Subscription;
use kontiki_types::{
    Bytes, CallError, ClusterId, Error, ErrorKind, KeyRange, Level, NamespaceId, NodeId, PartitionId, PartitionMap, Read,
    ReadLevel, ReadReply, Reply, Retry, SessionId, Version, Write, WriteReply, pinned,
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::fault::Fault;
use super::plan::{Moment, Planned, STEP};
use super::timeline::{Kind, Timeline};
use super::traps::{Call, Traps};

/// The cause that every injected error names.
const INJECTED: &str = "an injected fault";
/// The number of steps for which a call waits until the nemesis has struck its machine.
const STRIKE_STEPS: u32 = 3;

/// Injects faults into the calls of one process.
pub(super) struct Injector {
    node: NodeId,
    traps: Arc<Mutex<Traps>>,
    timeline: Arc<Timeline>,
    /// Reads that were refused at a follower. The client repeats them at the leader, where they must fail too.
    refused: Mutex<Vec<(Call, CallError)>>,
}

impl Interceptor for Injector {
    fn wrap(self: Arc<Self>, inner: Arc<dyn Endpoint>) -> Arc<dyn Endpoint> {
        Arc::new(Faulty { inner, injector: self, is_follower: false })
    }

    fn ends_call(&self, error: &CallError) -> bool {
        match error {
            CallError::Ambiguous(ambiguous) => ambiguous.reason == INJECTED,
            CallError::Retry(Retry::Unavailable { reason } | Retry::Overloaded { what: reason, .. }) => reason == INJECTED,
            _ => false,
        }
    }

    fn call_failed(&self, error: &CallError) {
        let error = Error::from(error.clone());
        // Transactions retry after failed conditions, which would fill the timeline.
        if error.kind() != ErrorKind::ConditionFailed {
            self.timeline.add(Some(self.node), Kind::FailedCall, &format!("{:?}: {error}", error.kind()));
        }
    }
}

impl Injector {
    pub(super) fn new(node: NodeId, traps: Arc<Mutex<Traps>>, timeline: Arc<Timeline>) -> Self {
        Self { node, traps, timeline, refused: Mutex::default() }
    }

    async fn attempt<T: Send + 'static>(
        self: Arc<Self>,
        call: Call,
        is_follower: bool,
        send: impl FnOnce() -> Answer<T> + Send + 'static,
    ) -> Result<T, CallError> {
        if let Some((_, error)) = self.refused.lock().extract_if(.., |(refused, _)| !is_follower && *refused == call).next() {
            return Err(error);
        }

        if let Some(mut planned) = self.trigger(&call, true).await {
            let error = self.inject(&mut planned, &call);
            if is_follower {
                self.refused.lock().push((call, error.clone()));
            }
            if planned.fault == Fault::LateRequest {
                tokio::spawn(async move {
                    sleep(Duration::from_millis(planned.dice.between(1, 30))).await;
                    send().await
                });
            }
            return Err(error);
        }

        let reply = send().await?;
        if !self.traps.lock().note_reply(self.node, &call, &reply) {
            return Ok(reply);
        }
        match self.trigger(&call, false).await {
            Some(mut planned) => Err(self.inject(&mut planned, &call)),
            None => Ok(reply),
        }
    }

    /// Triggers a fault, and returns it if it is an error of the call.
    async fn trigger(&self, call: &Call, is_request: bool) -> Option<Planned> {
        let planned = self.traps.lock().trigger(self.node, call, is_request)?;
        if planned.fault.is_error() {
            return Some(planned);
        }
        if matches!(planned.moment, Moment::Request | Moment::Reply) {
            sleep(STRIKE_STEPS * STEP).await;
        }
        None
    }

    fn inject(&self, planned: &mut Planned, call: &Call) -> CallError {
        let (fate, error) = match planned.fault {
            Fault::LostReply => ("is applied, but its reply is lost", CallError::ambiguous(INJECTED)),
            Fault::LostRequest => ("is lost on its way", CallError::ambiguous(INJECTED)),
            Fault::LateRequest => ("arrives after its caller has given up", CallError::ambiguous(INJECTED)),
            _ if planned.dice.chance(2, 3) => ("is refused", CallError::unavailable(INJECTED)),
            _ => ("is refused", Retry::Overloaded { what: INJECTED.to_owned(), limit: 1, retry_after_ms: 10 }.into()),
        };
        self.timeline.add(Some(self.node), Kind::Fault(planned.number, planned.fault), &format!("the {call} {fate}"));
        error
    }
}

#[derive(Clone)]
struct Faulty {
    inner: Arc<dyn Endpoint>,
    injector: Arc<Injector>,
    is_follower: bool,
}

impl Faulty {
    fn send<T: Send + 'static>(
        &self,
        call: Option<Call>,
        send: impl FnOnce(&dyn Endpoint) -> Answer<T> + Send + 'static,
    ) -> Answer<T> {
        let Self { inner, injector, is_follower } = self.clone();
        match call {
            Some(call) => Box::pin(injector.attempt(call, is_follower, move || send(inner.as_ref()))),
            None => send(inner.as_ref()),
        }
    }
}

macro_rules! forward {
    ($(fn $method:ident($($argument:ident: $type:ty),*) $(-> $output:ty)?;)*) => {
        $(fn $method(&self, $($argument: $type),*) $(-> $output)? {
            self.inner.$method($($argument),*)
        })*
    };
}

#[deny(clippy::missing_trait_methods)]
impl Endpoint for Faulty {
    fn commit(&self, route: Route, txn: Txn, timeout: Duration) -> Answer<(Branch, WriteReply)> {
        let call = self.injector.traps.lock().note_write(&txn);
        self.send(call, move |inner| inner.commit(route, txn, timeout))
    }

    fn commit_among(&self, route: Route, txn: Txn, others: Vec<PartitionId>, timeout: Duration) -> Answer<(Branch, WriteReply)> {
        let call = self.injector.traps.lock().note_write(&txn);
        self.send(call, move |inner| inner.commit_among(route, txn, others, timeout))
    }

    fn read(&self, route: Route, level: ReadLevel, read: Read, timeout: Duration) -> Answer<ReadReply> {
        let call = self.injector.traps.lock().note_read(&read);
        self.send(call, move |inner| inner.read(route, level, read, timeout))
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
        fn validate(route: Route, reads: Vec<ReadRange>, timeout: Duration) -> Answer<Option<Version>>;
        fn step(route: Route, step: TxnStep, waits: bool, timeout: Duration) -> Answer<StepReply>;
        fn transactions(timeout: Duration) -> Answer<Vec<TxnStatus>>;
        fn open_session(route: Route, timeout: Duration) -> Answer<SessionId>;
        fn advance_clock(route: Route, to: Version, timeout: Duration) -> Answer<Version>;
        fn map(timeout: Duration) -> Answer<PartitionMap>;
        fn status(timeout: Duration) -> Answer<NodeStatus>;
        fn transfer_leader(partition: PartitionId, to: NodeId, timeout: Duration) -> Answer<()>;
        fn change_cluster(change: ClusterChange, timeout: Duration) -> Answer<Option<Joined>>;
        fn reshape(bound: Bound, at: Bytes, timeout: Duration) -> Answer<Reshaped>;
        fn partition_settings(change: SettingsChange, timeout: Duration) -> Answer<PartitionSettings>;
        fn reports(settings: Option<PartitionSettings>, timeout: Duration) -> Answer<Vec<ReplicaReport>>;
        fn reshape_step(partition: PartitionId, step: ReshapeStep, timeout: Duration) -> Answer<Reply>;
        fn watch(route: Route, asked: Subscription, timeout: Duration) -> Answer<Answers<Delivery>>;
        fn maps(timeout: Duration) -> Answer<Answers<PartitionMap>>;
        fn renew(route: Route, leases: Vec<LeaseRef>, only_look: bool, timeout: Duration) -> Answer<Vec<u64>>;
        fn leases(route: Route, listing: Listing, timeout: Duration) -> Answer<Vec<LeaseStatus>>;
        fn leases_in(route: Route, namespace: NamespaceId, listing: Listing, timeout: Duration) -> Answer<Vec<LeaseStatus>>;
        fn namespaces(selection: Selection, timeout: Duration) -> Answer<NamespaceList>;
        fn change_namespace(change: NamespaceChange, after: u64, timeout: Duration) -> Answer<u64>;
        fn usages(query: UsageQuery, timeout: Duration) -> Answer<Usages>;
        fn pinned(route: Route, call: pinned::Call, timeout: Duration) -> Answer<pinned::Answer>;
        fn key_ttl(route: Route, key: Bytes, timeout: Duration) -> Answer<Option<Ttl>>;
        fn lifetimes(route: Route, range: KeyRange, at: Version, timeout: Duration) -> Answer<Lifetimes>;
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
        fn cluster_level() -> Option<Level>;
        fn contact() -> Contact;
        fn last_transfer() -> Option<Instant>;
        fn is_reachable() -> bool;
    }
}
