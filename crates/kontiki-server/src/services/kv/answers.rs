//! Serves many calls over one multiplexed stream. A single loop runs all of them, without a task
//! per call, and responses that are ready together are sent together.
//!
//! ```text
//!   requests ──> one call at a time ──> in flight ──> ready ──> one message ──> the connection
//!                  │ while there is room                 │ no timer: all responses that are ready
//! ```
//!
//! The loop runs in its own task and does not wait for the connection. A call may hold something
//! that other calls wait for, such as a sequence number in one of this node's sessions, so it must
//! finish even if its caller does not read the responses. No new calls are started for such a
//! caller.
//!
//! **Invariant:** every call that was taken from a message gets a response before this node ends
//! the stream with a status. A call without a response by then was never processed, and the client
//! relies on that.

use std::collections::{HashSet, VecDeque};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, Stream, StreamExt};
use kontiki_proto::v1::stream_answer::Response as Answer;
use kontiki_proto::v1::stream_call::Request as Question;
use kontiki_proto::{Pack, error, v1};
use kontiki_types::access::OnBehalf;
use kontiki_types::limits::{ANSWER_BYTES_MAX, Limit, STREAM_BYTES_MAX, STREAM_CALLS_MAX};
use kontiki_types::{CallError, Reject, Retry};
use tokio::sync::mpsc;
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::sync::{PollSender, WaitForCancellationFutureOwned};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tracing::Instrument as _;

use super::failed;
use crate::services::metered::{Arrival, Calls};
use crate::services::{NodeService, explain, time_within};

/// The maximum size of one response: the maximum message size minus the framing.
const CARRIED_BYTES_MAX: usize = ANSWER_BYTES_MAX - 64;

/// After this much uninterrupted work, the loop yields to other tasks. Tokio's cooperative budget
/// counts operations instead of time, and would yield after 128 responses, however small they were.
const TURN: Duration = Duration::from_millis(1);

/// How long calls in flight are paused for a caller that has too many unread responses. They then
/// resume, so that they release their admission slots, and large responses are replaced by errors.
const UNREAD_TIMEOUT: Duration = Duration::from_secs(2);
/// A response up to this size is never replaced by an error to save memory.
const SMALL_BYTES_MAX: usize = 4096;

type Message = Result<v1::StreamResponse, Status>;

/// The stream of responses to one multiplexed stream's calls. Dropping it stops the loop.
pub(crate) struct Answers {
    messages: mpsc::Receiver<Message>,
    _work: AbortOnDropHandle<()>,
}

impl Answers {
    /// Starts the loop that serves `requests`.
    pub(super) fn new(service: NodeService, requests: Calls) -> Self {
        // The channel holds one message, ready for the connection's next poll. Later responses
        // accumulate for the next message.
        let (sender, messages) = mpsc::channel(1);
        let mut work = Work::new(service, requests, PollSender::new(sender));
        let work = tokio::spawn(unconstrained(poll_fn(move |cx| work.poll(cx))));
        Self { messages, _work: AbortOnDropHandle::new(work) }
    }
}

impl Stream for Answers {
    type Item = Message;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.messages.poll_recv(cx)
    }
}

/// The state of the loop that serves one multiplexed stream.
struct Work {
    service: Arc<NodeService>,
    requests: Calls,
    /// Whether more requests may arrive on the stream.
    reading: bool,
    /// The status that ends the stream, once reading has stopped and all calls have responses.
    end: Option<Status>,
    stopping: Pin<Box<WaitForCancellationFutureOwned>>,
    under_way: FuturesUnordered<BoxFuture<'static, Answered>>,
    /// The ids of the calls in flight. `bytes` is the total size of their requests.
    numbers: HashSet<u64>,
    bytes: usize,
    /// The responses that have not been sent yet, each with its size. `ready_bytes` is the total.
    ready: VecDeque<(v1::StreamAnswer, usize)>,
    ready_bytes: usize,
    /// The timer that runs while calls in flight are paused until the caller reads its responses.
    unread: Option<Pin<Box<Sleep>>>,
    messages: PollSender<Message>,
}

/// The outcome of one call.
struct Answered {
    id: u64,
    /// The size of the call's request.
    bytes: usize,
    result: Result<Answer, Status>,
}

impl Work {
    fn new(service: NodeService, requests: Calls, messages: PollSender<Message>) -> Self {
        let stopping = Box::pin(service.local.this().stopping.clone().cancelled_owned());
        Self {
            service: Arc::new(service),
            requests,
            reading: true,
            end: None,
            stopping,
            under_way: FuturesUnordered::new(),
            numbers: HashSet::new(),
            bytes: 0,
            ready: VecDeque::new(),
            ready_bytes: 0,
            unread: None,
            messages,
        }
    }

    /// Makes progress for at most `TURN`. Returns `Ready` when the stream is complete.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let since = Instant::now();
        loop {
            self.take_on(cx);
            self.gather(since, cx);
            if !ready!(self.hand_over(cx)) {
                return Poll::Ready(());
            }
            if since.elapsed() >= TURN {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
    }

    /// Returns whether another call may start. Unread responses count against the limits too.
    fn has_room(&self) -> bool {
        self.under_way.len() + self.ready.len() < STREAM_CALLS_MAX
            && self.bytes + self.ready_bytes < STREAM_BYTES_MAX
    }

    /// Reads and starts calls while there is room.
    fn take_on(&mut self, cx: &mut Context<'_>) {
        if self.reading && self.stopping.as_mut().poll(cx).is_ready() {
            let why = format!("{} is stopping; ask another node", self.service.local.this().node);
            self.read_no_more(Some(failed(CallError::unavailable(why))));
        }
        while self.reading && (self.has_room() || self.requests.is_within_call()) {
            match self.requests.poll_next(cx) {
                Poll::Ready(Ok(Some(arrival))) => self.begin(arrival),
                Poll::Ready(Ok(None)) => self.read_no_more(None),
                Poll::Ready(Err(Reject::Invalid { reason })) => {
                    let why = format!("a message of the stream cannot be read: {reason}");
                    self.read_no_more(Some(failed(Reject::invalid(why))));
                }
                Poll::Ready(Err(reject)) => self.read_no_more(Some(failed(reject))),
                Poll::Pending => return,
            }
        }
    }

    fn read_no_more(&mut self, end: Option<Status>) {
        self.reading = false;
        self.end = end;
    }

    fn begin(&mut self, Arrival { call, admitted }: Arrival) {
        let v1::StreamCall { id, timeout_ms, request, on_behalf, traceparent } = call;
        let counted = match admitted {
            Ok(counted) => counted,
            // If the id belongs to another call in flight, report the error under id 0. Otherwise
            // the caller would conclude that the other call was not applied.
            Err(error) => {
                return self
                    .keep(if self.numbers.contains(&id) { 0 } else { id }, Err(failed(error)));
            }
        };

        if id == 0 {
            return self.refuse("a call has no number; number them from 1".to_owned());
        }

        let service = if on_behalf.is_empty() {
            self.service.clone()
        } else {
            match OnBehalf::decode(&on_behalf) {
                Ok(callers) => Arc::new(
                    self.service.called_from(self.service.local.origin().naming(Arc::new(callers))),
                ),
                Err(reject) => return self.keep(id, Err(failed(reject))),
            }
        };

        if !self.numbers.insert(id) {
            return self.refuse(format!(
                "a call with the number {id} is under way already, so the second one was ignored; \
                 give each a number of its own"
            ));
        }

        let bytes = request.as_ref().map_or(0, Question::encoded_len);
        self.bytes += bytes;

        let stated = (timeout_ms > 0).then(|| Duration::from_millis(timeout_ms.into()));
        let time = time_within(stated).saturating_sub(self.requests.read_at().elapsed());
        let traceparent = Some(traceparent.as_str()).filter(|text| !text.is_empty());
        let span = kontiki_observe::may_trace()
            .then(|| explain::span_of(method_of(request.as_ref()), traceparent));
        let call = Box::pin(async move {
            let result = service.answer(request, time).await;
            drop(counted);
            Answered { id, bytes, result }
        });
        self.under_way.push(match span.filter(|span| !span.is_disabled()) {
            Some(span) => call.instrument(span).boxed(),
            None => call,
        });
    }

    /// Reports an error that cannot be attributed to a call id.
    fn refuse(&mut self, why: String) {
        self.keep(0, Err(failed(Reject::invalid(why))));
    }

    /// Collects the responses of finished calls. It applies backpressure while the client has many
    /// bytes of responses left to read, because each further response may have the maximum message
    /// size.
    fn gather(&mut self, since: Instant, cx: &mut Context<'_>) {
        while (self.ready_bytes < STREAM_BYTES_MAX || self.has_stopped_reading(cx))
            && let Poll::Ready(Some(Answered { id, bytes, result })) =
                self.under_way.poll_next_unpin(cx)
        {
            self.numbers.remove(&id);
            self.bytes -= bytes;
            self.keep(id, result);
            if since.elapsed() >= TURN {
                cx.waker().wake_by_ref();
                return;
            }
        }
    }

    fn has_stopped_reading(&mut self, cx: &mut Context<'_>) -> bool {
        self.unread.get_or_insert_with(|| Box::pin(sleep(UNREAD_TIMEOUT))).poll_unpin(cx).is_ready()
    }

    /// Queues a response for the next message.
    fn keep(&mut self, id: u64, result: Result<Answer, Status>) {
        let failure = |status: Status| Answer::Failure(error::to_failure(&status));
        let mut response = result.unwrap_or_else(failure);
        let mut size = response.encoded_len();
        let size_max = match response {
            Answer::Get(_) | Answer::BatchGet(_) | Answer::Scan(_) => {
                CARRIED_BYTES_MAX.min(self.service.local.rows_bytes_max as usize)
            }
            _ => CARRIED_BYTES_MAX,
        };
        if size > size_max {
            let what = Limit::StreamAnswer.name().to_owned();
            let actual = size as u64;
            let limit = size_max as u64;
            response = failure(failed(Reject::TooLarge { what, actual, limit }));
            size = response.encoded_len();
        }
        if self.ready_bytes >= STREAM_BYTES_MAX
            && size > SMALL_BYTES_MAX
            && let Some(error) = dropped(&response)
        {
            response = failure(failed(error));
            size = response.encoded_len();
        }
        self.ready_bytes += size;
        self.ready.push_back((v1::StreamAnswer { id, response: Some(response) }, size));
    }

    /// Passes ready responses to the connection once it can take a message. Returns `false` if the
    /// stream is complete or the caller has left.
    fn hand_over(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        if self.ready.is_empty() {
            if self.reading || !self.under_way.is_empty() {
                return Poll::Pending;
            }
            if self.end.is_none() {
                return Poll::Ready(false);
            }
        }
        if ready!(self.messages.poll_reserve(cx)).is_err() {
            return Poll::Ready(false);
        }
        self.unread = None;
        let message = match self.end.take_if(|_| self.ready.is_empty()) {
            Some(status) => Err(status),
            None => Ok(v1::StreamResponse { answers: self.pack() }),
        };
        Poll::Ready(self.messages.send_item(message).is_ok())
    }

    /// Takes as many ready responses as fit into one message.
    fn pack(&mut self) -> Vec<v1::StreamAnswer> {
        let mut pack = Pack::default();
        while self.ready.front().is_some_and(|(_, size)| pack.has_room_for(*size))
            && let Some((answer, size)) = self.ready.pop_front()
        {
            self.ready_bytes -= size;
            pack.add(answer, size);
        }
        pack.into_items()
    }
}

/// Returns the gRPC method that a call on the stream stands for.
fn method_of(question: Option<&Question>) -> &'static str {
    match question {
        Some(Question::Get(_)) => "Kv/Get",
        Some(Question::BatchGet(_)) => "Kv/BatchGet",
        Some(Question::Scan(_)) => "Kv/Scan",
        Some(Question::Put(_)) => "Kv/Put",
        Some(Question::Delete(_)) => "Kv/Delete",
        Some(Question::Write(_)) => "Kv/Write",
        Some(Question::Clock(_)) => "Kv/Clock",
        Some(Question::Validate(_)) => "Kv/Validate",
        Some(Question::Step(_)) => "Kv/Step",
        Some(Question::Pinned(_)) => "Pinned/Call",
        None => "Kv/Stream",
    }
}

/// Returns the error that replaces a response for which there is no room, or `None` for kinds of
/// response that are no larger than their requests.
fn dropped(answer: &Answer) -> Option<CallError> {
    let what = "bytes of answers that the caller has not read".to_owned();
    match answer {
        Answer::Get(_) | Answer::BatchGet(_) | Answer::Scan(_) => Some(
            Retry::Overloaded { what, limit: STREAM_BYTES_MAX as u64, retry_after_ms: 50 }.into(),
        ),
        // The dropped response may belong to a write, so the outcome is ambiguous.
        Answer::Pinned(_) => Some(CallError::ambiguous(format!(
            "the answer was dropped: over {STREAM_BYTES_MAX} {what}"
        ))),
        _ => None,
    }
}
