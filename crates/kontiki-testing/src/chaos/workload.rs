//! Runs the user's service and its callers in each node's process, and records their operations.

use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::{LocalBoxFuture, join_all};
use kontiki_client::Client;
use kontiki_server::Node;
use kontiki_types::{Error, NodeId};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;

use super::history::{End, Record};
use super::timeline::{Kind, Timeline, seconds};
use crate::builder::{Outcome, millis, with_sources};
use crate::clock;
use crate::dice::Dice;

/// The wait before a service that has failed to start is started again.
const START_AGAIN_AFTER: Duration = Duration::from_millis(500);

/// An async closure of the user.
pub(super) type Closure<A, T> = Box<dyn Fn(A) -> LocalBoxFuture<'static, Outcome<T>> + Send + Sync>;

pub(super) fn boxed<A: 'static, T>(closure: impl AsyncFn(A) -> Outcome<T> + Send + Sync + 'static) -> Closure<A, T> {
    let closure = Arc::new(closure);
    Box::new(move |argument| {
        let closure = Arc::clone(&closure);
        Box::pin(async move { closure(argument).await })
    })
}

/// The argument of one operation of the workload, which runs in a node's process. `S` is your service.
pub struct Operation<S = ()> {
    id: u64,
    node: Arc<Node>,
    client: Client,
    service: Arc<S>,
    dice: Mutex<Dice>,
    timeline: Arc<Timeline>,
}

impl<S> Debug for Operation<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Operation").field("id", &self.id).field("node", &self.node.id()).finish_non_exhaustive()
    }
}

impl<S> Operation<S> {
    /// A number that is unique in the run. Operations count from 1, in the order in which they begin.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// The node's embedded client. Its calls sometimes end in injected errors.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// The node of this process.
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// What [`Chaos::service`](super::Chaos::service) has returned in this process.
    pub fn service(&self) -> &S {
        &self.service
    }

    /// Draws a number below `bound` from the seed. Returns 0 if `bound` is 0.
    pub fn random(&self, bound: u64) -> u64 {
        self.dice.lock().below(bound)
    }

    /// Adds a line to the timeline.
    pub fn note(&self, text: impl Display) {
        self.timeline.add(Some(self.node.id()), Kind::Note, &format!("#{}: {text}", self.id));
    }
}

/// What each process runs.
pub(super) struct Program<T, S> {
    pub(super) start: Closure<Arc<Node>, S>,
    pub(super) operate: Closure<Operation<S>, T>,
    pub(super) callers: u32,
    pub(super) think_time: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Setup,
    Operations,
    /// Services still start, but operations do not.
    Ending,
}

/// The state of the workload on all nodes.
pub(super) struct Workload<T, S> {
    program: Program<T, S>,
    seed: u64,
    timeline: Arc<Timeline>,
    pub(super) phase: watch::Sender<Phase>,
    pub(super) records: Mutex<Vec<Record<T>>>,
    services: Mutex<BTreeMap<NodeId, Weak<S>>>,
    running: AtomicU64,
}

impl<T: Debug, S> Workload<T, S> {
    pub(super) fn new(program: Program<T, S>, seed: u64, timeline: Arc<Timeline>) -> Self {
        let phase = watch::Sender::new(Phase::Setup);
        Self { program, seed, timeline, phase, records: Mutex::default(), services: Mutex::default(), running: AtomicU64::new(0) }
    }

    pub(super) fn services(&self) -> Vec<Arc<S>> {
        self.services.lock().values().filter_map(Weak::upgrade).collect()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.running.load(Relaxed) == 0
    }

    pub(super) fn successes(&self) -> usize {
        self.records.lock().iter().filter_map(Record::value).count()
    }

    /// Runs in a process until it dies.
    pub(super) async fn run(self: Arc<Self>, node: Arc<Node>) {
        // Cannot fail: `self` holds the sender.
        let _ = self.phase.subscribe().wait_for(|phase| *phase != Phase::Setup).await;

        let service = loop {
            match (self.program.start)(Arc::clone(&node)).await {
                Ok(service) => break Arc::new(service),
                Err(error) => self.timeline.add(Some(node.id()), Kind::FailedCall, &format!("the service cannot start: {error}")),
            }
            sleep(START_AGAIN_AFTER).await;
        };
        self.services.lock().insert(node.id(), Arc::downgrade(&service));

        join_all((0..self.program.callers).map(|caller| self.call(&node, &service, caller))).await;
        std::future::pending().await
    }

    async fn call(&self, node: &Arc<Node>, service: &Arc<S>, caller: u32) {
        let mut dice = Dice::of(self.seed, &format!("caller {caller} of {} at {}", node.id(), clock::now_ms()));
        let think_ms = millis(self.program.think_time).max(1);
        loop {
            // Sometimes the callers of all nodes wake at the same time, so that even short operations race.
            let wait_ms = if dice.chance(1, 4) { think_ms - clock::now_ms() % think_ms } else { dice.between(1, think_ms) };
            sleep(Duration::from_millis(wait_ms)).await;
            if *self.phase.borrow() != Phase::Operations {
                return;
            }

            let running = Running::begin(self, node.id());
            let operation = Operation {
                id: running.index as u64 + 1,
                node: Arc::clone(node),
                client: node.client(),
                service: Arc::clone(service),
                dice: Mutex::new(Dice::of(dice.any(), "operation")),
                timeline: Arc::clone(&self.timeline),
            };
            running.end((self.program.operate)(operation).await);
        }
    }
}

/// An operation in progress. It enters the timeline when it is dropped, which the death of its process also does.
struct Running<'a, T: Debug, S> {
    workload: &'a Workload<T, S>,
    index: usize,
}

impl<'a, T: Debug, S> Running<'a, T, S> {
    fn begin(workload: &'a Workload<T, S>, node: NodeId) -> Self {
        let mut records = workload.records.lock();
        let index = records.len();
        records.push(Record { id: index as u64 + 1, node, began: Duration::from_millis(clock::now_ms()), end: None });
        workload.running.fetch_add(1, Relaxed);
        Self { workload, index }
    }

    fn end(self, outcome: Outcome<T>) {
        let result = outcome.map_err(|error| {
            let mut causes = std::iter::successors(Some(error.as_ref()), |&cause| cause.source());
            (causes.find_map(|cause| cause.downcast_ref().map(Error::kind)), with_sources(error.as_ref()))
        });

        let mut records = self.workload.records.lock();
        let latest_id = records.len() as u64;
        records[self.index].end = Some(End { at: Duration::from_millis(clock::now_ms()), latest_id, result });
    }
}

impl<T: Debug, S> Drop for Running<'_, T, S> {
    fn drop(&mut self) {
        let records = self.workload.records.lock();
        let Record { id, node, began, end } = &records[self.index];
        let (kind, text) = match end.as_ref().map(|end| &end.result) {
            Some(Ok(value)) => (Kind::Success, format!("#{id} returns {value:?}")),
            Some(Err((_, error))) => (Kind::FailedOperation, format!("#{id} fails: {error}")),
            None => (Kind::FailedOperation, format!("#{id}, begun at {}, does not return", seconds(millis(*began)))),
        };
        self.workload.timeline.add_span(Some(*node), kind, millis(*began)..clock::now_ms(), &text);
        self.workload.running.fetch_sub(1, Relaxed);
    }
}
