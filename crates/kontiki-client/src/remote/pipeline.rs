//! Concurrent calls to one node share a gRPC stream: all waiting calls are sent in one message, and answers return
//! together. A lone call is faster as a call of its own, so the stream is used only while another call is in flight.
//!
//! ```text
//!   callers ── carry ──> waiting ── Outgoing: one message ──> node
//!      ^                                                        │
//!      └────────────── in flight, by number <── one message ────┘
//! ```
//!
//! Until the stream is open, and if it ends before a call was sent, the call is made on its own. So the stream never
//! makes an outcome ambiguous that would have been certain without it. A node of an older version does not know
//! streams; its calls are made on their own until it is upgraded.

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use kontiki_proto::v1::kv_client::KvClient;
use kontiki_proto::v1::stream_answer::Response as Answer;
use kontiki_proto::v1::stream_call::Request as Question;
use kontiki_proto::{Pack, error, v1};
use kontiki_types::limits::{STREAM_BYTES_MAX, STREAM_CALLS_MAX, STREAM_PACK_BYTES_MAX};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};

/// The shortest interval between two attempts to open a stream, so that failing ones cost next to nothing.
const OPEN_AGAIN_AFTER: Duration = Duration::from_millis(100);
/// The wait before a node that does not know streams is asked for one again: it may have been upgraded.
const UPGRADED_AFTER: Duration = Duration::from_secs(60);

/// If a call waits this long for those in flight, for example because their partition has no majority, all waiting
/// calls are made on their own. A busy node takes much less to answer as many.
const STUCK_AFTER: Duration = Duration::from_millis(200);

/// The calls to one node, and the stream that they share.
#[derive(Default)]
pub(super) struct Pipeline {
    /// Calls in flight, over the stream or on their own.
    calls: AtomicUsize,
    stage: Arc<Mutex<Stage>>,
}

#[derive(Default)]
enum Stage {
    /// No call has needed a stream yet.
    #[default]
    Closed,
    /// The last stream has ended, or could not be opened. The next one is not opened before `again_at`.
    Ended { again_at: Instant },
    /// A stream is being opened.
    Opening,
    /// The stream is open.
    Open(Arc<Lane>),
    /// The pipeline was dropped.
    Over,
}

/// Counts one call while it is in flight.
pub(super) struct Place<'a> {
    calls: &'a AtomicUsize,
    /// Whether another call was in flight when this one began.
    pub(super) has_company: bool,
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.calls.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The outcome of a call that was given to the stream.
pub(super) enum Carried {
    /// It was sent. This is the answer, or the status with which the stream ended without one.
    Sent(Result<Answer, Status>),
    /// It was not sent.
    Kept(Question),
}

impl Pipeline {
    /// Counts a call until the result is dropped.
    pub(super) fn enter(&self) -> Place<'_> {
        let has_company = self.calls.fetch_add(1, Ordering::Relaxed) > 0;
        Place { calls: &self.calls, has_company }
    }

    /// The stream, if it is open. If there is none, opens one with the client and request of `connect`.
    pub(super) fn lane(
        &self,
        connect: impl FnOnce(Outgoing) -> Option<(KvClient<Channel>, Request<Outgoing>)>,
    ) -> Option<Arc<Lane>> {
        let mut stage = self.stage.lock();
        match &*stage {
            Stage::Open(lane) => return Some(lane.clone()),
            Stage::Opening | Stage::Over => return None,
            Stage::Ended { again_at } if Instant::now() < *again_at => return None,
            Stage::Closed | Stage::Ended { .. } => {}
        }
        let lane = Arc::<Lane>::default();
        let (kv, request) = connect(Outgoing { lane: lane.clone(), gathers: false })?;
        *stage = Stage::Opening;
        // Released first: a runtime that shuts down drops the task at once, and the drop takes the lock.
        drop(stage);
        tokio::spawn(Run::new(self.stage.clone(), lane).run(kv, request));
        None
    }
}

impl Drop for Pipeline {
    fn drop(&mut self) {
        let stage = std::mem::replace(&mut *self.stage.lock(), Stage::Over);
        if let Stage::Open(lane) = stage {
            lane.close();
        }
    }
}

/// One stream, from the attempt to open it to its end. All its calls are told of the end, also if the runtime drops the
/// task.
struct Run {
    stage: Arc<Mutex<Stage>>,
    lane: Arc<Lane>,
    /// When the next may be opened.
    again_at: Instant,
    end: Status,
}

impl Run {
    fn new(stage: Arc<Mutex<Stage>>, lane: Arc<Lane>) -> Self {
        let again_at = Instant::now() + OPEN_AGAIN_AFTER;
        Self { stage, lane, again_at, end: Status::unavailable("the stream of calls was given up") }
    }

    async fn run(mut self, mut kv: KvClient<Channel>, request: Request<Outgoing>) {
        match kv.stream(request).await {
            Ok(answers) => {
                if self.turn(Stage::Open(self.lane.clone())) {
                    self.end = self.lane.receive(answers.into_inner()).await;
                }
            }
            Err(status) if status.code() == Code::Unimplemented => self.again_at = Instant::now() + UPGRADED_AFTER,
            // Each call then finds the cause on its own.
            Err(_) => {}
        }
    }

    /// Sets the next stage; `false` if the pipeline was dropped.
    fn turn(&self, next: Stage) -> bool {
        let mut stage = self.stage.lock();
        let goes_on = !matches!(*stage, Stage::Over);
        if goes_on {
            *stage = next;
        }
        goes_on
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        self.turn(Stage::Ended { again_at: self.again_at });
        self.lane.end(&self.end);
    }
}

/// One open stream.
#[derive(Default)]
pub(super) struct Lane {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The last number given.
    last: u64,
    /// Calls not sent yet, in the order of their numbers. At most one for each caller.
    waiting: VecDeque<Waiting>,
    /// Calls sent and not answered, also without a waiting caller: the node still works on them.
    in_flight: BTreeMap<u64, InFlight>,
    /// The size of all these calls.
    bytes: usize,
    /// The sending task, while it waits for calls.
    sender: Option<Waker>,
    ended: bool,
}

struct Waiting {
    id: u64,
    question: Question,
    on_behalf: Bytes,
    bytes: usize,
    since: Instant,
    timeout: Duration,
    until: Instant,
    answer: oneshot::Sender<Carried>,
}

struct InFlight {
    bytes: usize,
    answer: oneshot::Sender<Carried>,
}

impl State {
    fn may_send(&self) -> bool {
        !self.waiting.is_empty() && self.in_flight.len() < STREAM_CALLS_MAX
    }

    /// Whether there is room for another call. Beyond its limit the node would leave the call unread, and all calls
    /// behind it.
    fn has_room_for(&self, bytes: usize) -> bool {
        !self.ended && self.bytes + bytes <= STREAM_BYTES_MAX
    }

    /// Whether the calls in flight hold up the waiting ones.
    fn is_stuck(&self, now: Instant) -> bool {
        let waits = |first: &Waiting| now.saturating_duration_since(first.since) >= STUCK_AFTER;
        self.in_flight.len() >= STREAM_CALLS_MAX && self.waiting.front().is_some_and(waits)
    }

    fn take_waiting(&mut self) -> VecDeque<Waiting> {
        self.bytes -= self.waiting.iter().map(|waiting| waiting.bytes).sum::<usize>();
        std::mem::take(&mut self.waiting)
    }

    /// Takes as many waiting calls as fit into one message, and books them as in flight.
    fn pack(&mut self, now: Instant) -> v1::StreamRequest {
        let mut pack = Pack::default();
        while self.may_send() && self.waiting.front().is_some_and(|next| pack.has_room_for(next.bytes)) {
            let Some(Waiting { id, question, on_behalf, bytes, timeout, until, answer, .. }) = self.waiting.pop_front() else {
                break;
            };
            let left_ms = timeout.min(until.saturating_duration_since(now)).as_millis();
            let timeout_ms = u32::try_from(left_ms).unwrap_or(u32::MAX).max(1);
            pack.add(v1::StreamCall { id, timeout_ms, request: Some(question), on_behalf }, bytes);
            self.in_flight.insert(id, InFlight { bytes, answer });
        }
        v1::StreamRequest { calls: pack.into_items() }
    }
}

/// A caller's wait. If the caller stops waiting before the call was sent, the call is removed.
struct Wait<'a> {
    lane: &'a Lane,
    id: u64,
    is_answered: bool,
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        if !self.is_answered {
            let mut state = self.lane.state.lock();
            if let Ok(at) = state.waiting.binary_search_by_key(&self.id, |waiting| waiting.id)
                && let Some(forgotten) = state.waiting.remove(at)
            {
                state.bytes -= forgotten.bytes;
            }
        }
    }
}

/// Returns calls that were not sent to their callers.
fn give_back(calls: VecDeque<Waiting>) {
    for Waiting { question, answer, .. } in calls {
        let _ = answer.send(Carried::Kept(question));
    }
}

/// The status of calls whose stream has broken. The original code describes the stream: the calls in flight may still
/// have been executed.
fn broken(status: Status) -> Status {
    let mut broken = Status::unavailable("the stream of calls broke");
    broken.set_source(Arc::new(status));
    broken
}

impl Lane {
    /// Whether a call of this size should use the stream. A large one would hold up the others, and gain nothing.
    pub(super) fn takes(bytes: usize) -> bool {
        bytes <= STREAM_PACK_BYTES_MAX
    }

    /// Sends a call of `bytes` with the others, and waits for its answer. The caller made it at `since`, and waits
    /// at most until `until`. The node may work on it for `timeout`.
    pub(super) async fn carry(
        &self,
        question: Question,
        on_behalf: Bytes,
        bytes: usize,
        since: Instant,
        (timeout, until): (Duration, Instant),
    ) -> Carried {
        let (answer, carried) = oneshot::channel();
        let (id, sender) = {
            let mut state = self.state.lock();
            if state.is_stuck(since) {
                let waiting = state.take_waiting();
                drop(state);
                give_back(waiting);
                return Carried::Kept(question);
            }
            if !state.has_room_for(bytes) {
                return Carried::Kept(question);
            }
            state.last += 1;
            state.bytes += bytes;
            let id = state.last;
            state.waiting.push_back(Waiting { id, question, on_behalf, bytes, since, timeout, until, answer });
            (id, if state.may_send() { state.sender.take() } else { None })
        };
        if let Some(sender) = sender {
            sender.wake();
        }
        let mut wait = Wait { lane: self, id, is_answered: false };
        let carried = carried.await;
        wait.is_answered = true;
        carried.unwrap_or_else(|_| Carried::Sent(Err(Status::unavailable("the stream of calls was given up"))))
    }

    /// Hands out answers until the stream ends; returns the reason.
    async fn receive(&self, mut answers: Streaming<v1::StreamResponse>) -> Status {
        loop {
            match answers.message().await {
                Ok(Some(message)) => self.hand_out(message.answers),
                Ok(None) => return Status::unavailable("the node ended the stream of calls"),
                Err(status) if status.details().is_empty() => return broken(status),
                Err(status) => return status,
            }
        }
    }

    fn hand_out(&self, answers: Vec<v1::StreamAnswer>) {
        let mut callers = Vec::with_capacity(answers.len());
        let sender = {
            let mut state = self.state.lock();
            for v1::StreamAnswer { id, response } in answers {
                match state.in_flight.remove(&id) {
                    Some(InFlight { bytes, answer }) => {
                        state.bytes -= bytes;
                        callers.push((answer, response));
                    }
                    None => tracing::warn!(id, ?response, "an answer to no call of ours"),
                }
            }
            if state.may_send() { state.sender.take() } else { None }
        };
        for (caller, response) in callers {
            let result = match response {
                Some(Answer::Failure(failure)) => Err(error::from_failure(failure)),
                Some(answer) => Ok(answer),
                None => Err(Status::internal("the answer is of a kind that this version does not know")),
            };
            // The caller may have stopped waiting.
            let _ = caller.send(Carried::Sent(result));
        }
        if let Some(sender) = sender {
            sender.wake();
        }
    }

    /// Takes no more calls. Those in flight are still answered.
    fn close(&self) {
        let sender = {
            let mut state = self.state.lock();
            state.ended = true;
            state.sender.take()
        };
        if let Some(sender) = sender {
            sender.wake();
        }
    }

    /// Ends all calls of the stream: those that were sent fail with `status`, the others return to their callers.
    fn end(&self, status: &Status) {
        self.close();
        let (waiting, in_flight) = {
            let mut state = self.state.lock();
            (state.take_waiting(), std::mem::take(&mut state.in_flight))
        };
        for call in in_flight.into_values() {
            let _ = call.answer.send(Carried::Sent(Err(status.clone())));
        }
        give_back(waiting);
    }
}

/// The messages of one stream, each packed when the connection is ready for it.
pub(super) struct Outgoing {
    lane: Arc<Lane>,
    /// Whether it has yielded once, so that other callers can add their calls.
    gathers: bool,
}

impl Stream for Outgoing {
    type Item = v1::StreamRequest;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        let mut state = this.lane.state.lock();
        if !state.may_send() {
            if state.ended && state.waiting.is_empty() {
                return Poll::Ready(None);
            }
            state.sender = Some(cx.waker().clone());
            this.gathers = false;
            return Poll::Pending;
        }
        // Of many callers that were answered together, the first has woken this task. The others are about to run: it
        // yields to them once.
        this.gathers = !this.gathers;
        if this.gathers {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(Some(state.pack(Instant::now())))
    }
}

#[cfg(test)]
mod tests;
