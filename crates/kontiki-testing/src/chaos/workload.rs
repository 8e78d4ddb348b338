//! Runs the user's service and its callers in each node's process, and records their operations.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Debug, Display};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::{LocalBoxFuture, join_all};
use kontiki_client::Client;
use kontiki_server::Node;
use kontiki_types::{Error, ErrorKind, NodeId};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;

use super::draws::{Clicks, Draws};
use super::history::{End, Record};
use super::injector::Observers;
use super::instances::Instance;
use super::timeline::{ACTOR, Actor, Event, Kind, Timeline, seconds};
use super::traps::Triggered;
use crate::builder::{Outcome, with_sources};
use crate::clock;
use crate::clock::millis;
use crate::dice::Dice;

/// The wait before a service that has failed to start is started again.
const START_AGAIN_AFTER: Duration = Duration::from_millis(500);
/// A node seems to refuse everything if this many of its operations have failed in a row.
const FAILURES_IN_A_ROW: usize = 3;

/// An async closure of the user.
pub(super) type Closure<A, T> = Box<dyn Fn(A) -> LocalBoxFuture<'static, Outcome<T>> + Send + Sync>;

pub(super) fn boxed<A: 'static, T>(
    closure: impl AsyncFn(A) -> Outcome<T> + Send + Sync + 'static,
) -> Closure<A, T> {
    let closure = Arc::new(closure);
    Box::new(move |argument| {
        let closure = Arc::clone(&closure);
        Box::pin(async move { closure(argument).await })
    })
}

/// The argument of one operation of the workload, which runs in a node's process. `S` is your
/// service.
pub struct Operation<S = ()> {
    id: u64,
    node: Arc<Node>,
    client: Client,
    service: Arc<S>,
    draws: Mutex<Draws>,
    timeline: Arc<Timeline>,
}

impl<S> Debug for Operation<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Operation")
            .field("id", &self.id)
            .field("node", &self.node.id())
            .finish_non_exhaustive()
    }
}

impl<S> Operation<S> {
    /// A number that is unique in the run. Operations count from 1, in the order in which they
    /// begin.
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

    /// The [release](super::Chaos::releases) that this process runs, counted from 1.
    pub fn release(&self) -> u32 {
        super::release()
    }

    /// Draws a number below `bound` from the seed. Returns 0 if `bound` is 0.
    ///
    /// Simultaneous operations sometimes draw the same numbers, as a double click sends the same
    /// request twice. They never do so on purpose if `bound` is above 2^20.
    pub fn random(&self, bound: u64) -> u64 {
        self.draws.lock().below(bound)
    }

    /// Adds a [note](super::note) of this operation to the timeline.
    pub fn note(&self, text: impl Display) {
        self.timeline.push(
            Event::new(Kind::Note, &text.to_string())
                .by(Some(self.node.id()), Actor::Operation(self.id)),
        );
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
    observers: Observers,
    clicks: Clicks,
    pub(super) phase: watch::Sender<Phase>,
    pub(super) records: Mutex<Vec<Record<T>>>,
    services: Mutex<BTreeMap<NodeId, Weak<S>>>,
    /// The operation that has panicked.
    pub(super) panicked: Mutex<Option<Actor>>,
}

impl<T: Debug, S> Workload<T, S> {
    pub(super) fn new(program: Program<T, S>, seed: u64, observers: Observers) -> Self {
        let phase = watch::Sender::new(Phase::Setup);
        Self {
            program,
            seed,
            observers,
            clicks: Clicks::new(seed),
            phase,
            records: Mutex::default(),
            services: Mutex::default(),
            panicked: Mutex::default(),
        }
    }

    pub(super) fn services(&self) -> Vec<Arc<S>> {
        self.services.lock().values().filter_map(Weak::upgrade).collect()
    }

    pub(super) fn successes(&self) -> usize {
        self.records.lock().iter().filter_map(Record::value).count()
    }

    /// The number of nodes on which an operation has succeeded that began at this time or later.
    pub(super) fn nodes_serving_since(&self, since: Duration) -> usize {
        let records = self.records.lock();
        let recent = records.iter().rev().take_while(|record| record.began >= since);
        recent
            .filter(|record| record.value().is_some())
            .map(Record::node)
            .collect::<BTreeSet<_>>()
            .len()
    }

    /// The number of nodes whose latest operations have all failed.
    pub(super) fn nodes_refusing(&self) -> usize {
        let mut failures = BTreeMap::<NodeId, usize>::new();
        for record in self.records.lock().iter().filter(|record| record.end.is_some()) {
            let in_a_row = failures.entry(record.node).or_default();
            *in_a_row = if record.value().is_some() { 0 } else { *in_a_row + 1 };
        }
        failures.values().filter(|in_a_row| **in_a_row >= FAILURES_IN_A_ROW).count()
    }

    pub(super) fn last_error(&self) -> Option<String> {
        self.records.lock().iter().rev().find_map(Record::error).map(str::to_owned)
    }

    /// Returns the kind and the message of an error, and fails the run if no fault explains it.
    fn examine(
        &self,
        actor: Actor,
        error: &(dyn std::error::Error + 'static),
    ) -> (Option<ErrorKind>, String) {
        let mut causes = std::iter::successors(Some(error), |&cause| cause.source());
        let cause = causes.find_map(|cause| cause.downcast_ref::<Error>());
        let mut message = with_sources(error);
        // The source of such an error only repeats its key, as escaped bytes.
        if let Some(cause) = cause.filter(|cause| cause.kind() == ErrorKind::Undecodable)
            && let Some(at) = message.find(cause.message())
        {
            message.truncate(at + cause.message().len());
        }

        self.observers.examine(actor, cause, &message);
        (cause.map(Error::kind), message)
    }

    /// Runs in a process until it dies.
    pub(super) async fn run(self: Arc<Self>, node: Arc<Node>, instance: Instance) {
        // Cannot fail: `self` holds the sender.
        let _ = self.phase.subscribe().wait_for(|phase| *phase != Phase::Setup).await;

        let service = loop {
            match ACTOR.scope(Actor::Start, (self.program.start)(Arc::clone(&node))).await {
                Ok(service) => break Arc::new(service),
                Err(error) => {
                    let (_, message) = self.examine(Actor::Start, error.as_ref());
                    let text = format!("the service cannot start: {message}");
                    let event = Event::new(Kind::FailedCall, &text);
                    self.observers.timeline.push(event.by(Some(node.id()), Actor::Start));
                }
            }
            sleep(START_AGAIN_AFTER).await;
        };
        self.services.lock().insert(node.id(), Arc::downgrade(&service));

        let call = |caller| self.call(&node, &service, &instance, caller);
        join_all((0..self.program.callers).map(call)).await;
        std::future::pending().await
    }

    async fn call(&self, node: &Arc<Node>, service: &Arc<S>, instance: &Instance, caller: u32) {
        let Observers { timeline, traps, .. } = &self.observers;
        let mut dice = Dice::of(
            self.seed,
            &format!("caller {caller} of {} at {}", node.id(), clock::now_ms()),
        );
        let think_ms = millis(self.program.think_time).max(1);
        loop {
            // Sometimes the callers of all nodes wake at the same time, so that even short
            // operations race.
            let wait_ms = if dice.chance(1, 4) {
                think_ms - clock::now_ms() % think_ms
            } else {
                dice.between(1, think_ms)
            };
            let mut draws = Draws::new(dice.any());
            let twin = tokio::select! {
                biased;
                () = sleep(Duration::from_millis(wait_ms)) => None,
                click = self.clicks.next() => Some(click.follow(&mut draws).await),
            };
            if *self.phase.borrow() != Phase::Operations || instance.stop.is_cancelled() {
                return;
            }

            let _delays_stop = instance.work.token();
            let running = Running::begin(self, node.id());
            let id = running.index as u64 + 1;
            match twin {
                Some(text) => timeline.push(
                    Event::new(Kind::Request, &text).by(Some(node.id()), Actor::Operation(id)),
                ),
                None => self.clicks.offer(id, &draws),
            }
            let operation = Operation {
                id,
                node: Arc::clone(node),
                client: node.client(),
                service: Arc::clone(service),
                draws: Mutex::new(draws),
                timeline: Arc::clone(timeline),
            };

            let (cancel, cancelled) = oneshot::channel();
            traps.lock().operations.insert(id, (node.id(), cancel));
            tokio::select! {
                biased;
                outcome = ACTOR.scope(Actor::Operation(id), (self.program.operate)(operation)) => {
                    running.end(outcome)
                }
                Ok(Triggered { planned, node, call }) = cancelled => {
                    let text = format!("the operation is dropped{}", call.occasion(planned.moment));
                    let event = Event::new(Kind::Fault(planned.number, planned.fault), &text);
                    timeline.push(event.by(Some(node), Actor::Operation(id)));
                }
            }
        }
    }
}

/// An operation in progress. It enters the timeline when it is dropped, which the death of its
/// process also does.
struct Running<'a, T: Debug, S> {
    workload: &'a Workload<T, S>,
    index: usize,
}

impl<'a, T: Debug, S> Running<'a, T, S> {
    fn begin(workload: &'a Workload<T, S>, node: NodeId) -> Self {
        let mut records = workload.records.lock();
        let index = records.len();
        records.push(Record {
            id: index as u64 + 1,
            node,
            began: Duration::from_millis(clock::now_ms()),
            end: None,
        });
        Self { workload, index }
    }

    fn end(self, outcome: Outcome<T>) {
        let actor = Actor::Operation(self.index as u64 + 1);
        let result = outcome.map_err(|error| self.workload.examine(actor, error.as_ref()));

        let mut records = self.workload.records.lock();
        let latest_id = records.len() as u64;
        records[self.index].end =
            Some(End { at: Duration::from_millis(clock::now_ms()), latest_id, result });
    }
}

impl<T: Debug, S> Drop for Running<'_, T, S> {
    fn drop(&mut self) {
        let records = self.workload.records.lock();
        let Record { id, node, began, end } = &records[self.index];
        if std::thread::panicking() {
            self.workload.panicked.lock().get_or_insert(Actor::Operation(*id));
        }

        let (kind, text) = match end.as_ref().map(|end| &end.result) {
            Some(Ok(value)) => (Kind::Success, format!("returns {value:?}")),
            Some(Err((_, error))) => (Kind::FailedOperation, format!("fails: {error}")),
            None => (
                Kind::FailedOperation,
                format!("does not return; it began at {}", seconds(millis(*began))),
            ),
        };
        let event = Event::new(kind, &text).by(Some(*node), Actor::Operation(*id));
        let Observers { timeline, traps, .. } = &self.workload.observers;
        timeline.push(Event { span_ms: millis(*began)..clock::now_ms(), ..event });
        traps.lock().operations.remove(id);
    }
}
