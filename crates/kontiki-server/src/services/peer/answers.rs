//! Serves a peer's requests for all groups over one stream. There is no task per message, and
//! responses that are ready together are sent together.
//!
//! **Invariant:** the cost of a response does not depend on how many others are in flight. When
//! every group holds an election, thousands are in flight, and late responses would cause retries.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, Stream, StreamExt};
use kontiki_proto::v1;
use kontiki_proto::v1::peer_answer::Outcome;
use kontiki_raft::{Groups, Refusal, TransportError};
use tokio::task::coop::{Unconstrained, unconstrained};
use tokio::time::timeout;
use tonic::{Status, Streaming};

use super::Sender;
use crate::transport::{PACKED_MAX, to_status, to_wire};

/// The maximum number of concurrent calls per stream, which is several times the number of
/// partitions on a node. Further calls wait unread.
const CALLS_UNDER_WAY_MAX: usize = 16 * 1024;

/// The stream of responses to one stream's calls, produced as the connection takes them.
pub(super) struct Answers<Calls = Streaming<v1::PeerCalls>> {
    answer: CallHandler,
    calls: Calls,
    /// Whether more calls may arrive on the stream.
    reading: bool,
    /// The calls in flight, exempt from Tokio's cooperative budget. Tokio allows a task 128
    /// operations per poll, and then wakes every future that attempts another one. Here that would
    /// wake all calls, over and over.
    under_way: FuturesUnordered<Unconstrained<BoxFuture<'static, v1::PeerAnswer>>>,
}

/// Serves one call.
type CallHandler = Box<dyn Fn(v1::PeerCall) -> BoxFuture<'static, v1::PeerAnswer> + Send>;

impl Answers {
    pub(super) fn new(
        groups: Arc<Groups>,
        sender: Sender,
        calls: Streaming<v1::PeerCalls>,
    ) -> Self {
        let sender = Arc::new(sender);
        Self::with(
            Box::new(move |call| answer(groups.clone(), sender.clone(), call).boxed()),
            calls,
        )
    }
}

impl<Calls> Answers<Calls> {
    fn with(answer: CallHandler, calls: Calls) -> Self {
        Self { answer, calls, reading: true, under_way: FuturesUnordered::new() }
    }
}

async fn answer(groups: Arc<Groups>, sender: Arc<Sender>, call: v1::PeerCall) -> v1::PeerAnswer {
    let v1::PeerCall { number, message, within_ms } = call;
    let answered = match sender.read(*message.unwrap_or_default()) {
        // A call that hangs, for example on a disk, must not use up the slots of all other groups.
        Ok(message) => {
            match timeout(Duration::from_millis(within_ms.into()), groups.receive(message)).await {
                Ok(answered) => answered,
                Err(_) => Err(TransportError::Timeout(format!(
                    "there was no answer within {within_ms} ms"
                ))),
            }
        }
        Err(error) => Err(error),
    };
    v1::PeerAnswer {
        number,
        outcome: Some(answered.map_or_else(failure, |answer| Outcome::Message(to_wire(answer)))),
    }
}

fn failure(error: TransportError) -> Outcome {
    let (refused, why) = match error {
        TransportError::Rejected { refusal, why } => (refusal.number().into(), why),
        TransportError::Timeout(why) | TransportError::Unreachable(why) => (0, why),
    };
    Outcome::Failure(v1::PeerFailure { refused, why })
}

impl<Calls: Stream<Item = Result<v1::PeerCalls, Status>> + Unpin> Stream for Answers<Calls> {
    type Item = Result<v1::PeerAnswers, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while self.reading && self.under_way.len() < CALLS_UNDER_WAY_MAX {
            match self.calls.poll_next_unpin(cx) {
                Poll::Ready(Some(Ok(message))) if message.calls.len() <= PACKED_MAX => {
                    message
                        .calls
                        .into_iter()
                        .for_each(|call| self.under_way.push(unconstrained((self.answer)(call))));
                }
                Poll::Ready(Some(message)) => {
                    let too_many = |message: v1::PeerCalls| {
                        let why = format!(
                            "{} calls came in one message, the limit is {PACKED_MAX}",
                            message.calls.len()
                        );
                        to_status(TransportError::refused(Refusal::Malformed, why))
                    };
                    let status = message.map_or_else(|status| status, too_many);
                    self.reading = false;
                    return Poll::Ready(Some(Err(status)));
                }
                Poll::Ready(None) => self.reading = false,
                Poll::Pending => break,
            }
        }

        let mut answers = Vec::new();
        while answers.len() < PACKED_MAX
            && let Poll::Ready(Some(answer)) = self.under_way.poll_next_unpin(cx)
        {
            answers.push(answer);
        }

        if !answers.is_empty() {
            return Poll::Ready(Some(Ok(v1::PeerAnswers { answers })));
        }
        if self.reading || !self.under_way.is_empty() { Poll::Pending } else { Poll::Ready(None) }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::stream;
    use tokio::sync::Semaphore;

    use super::*;

    #[tokio::test]
    async fn what_an_answer_costs_does_not_grow_with_their_number() {
        const CALLS: usize = 4 * PACKED_MAX;

        let polls = Arc::new(AtomicUsize::new(0));
        let gate = Arc::new(Semaphore::new(0));
        let counted = polls.clone();
        let waits = gate.clone();
        let answer = move |v1::PeerCall { number, .. }| {
            let waits = waits.clone();
            let counted = counted.clone();
            let mut answer = async move {
                drop(waits.acquire().await);
                v1::PeerAnswer { number, outcome: None }
            }
            .boxed();
            std::future::poll_fn(move |cx| {
                counted.fetch_add(1, Ordering::Relaxed);
                answer.poll_unpin(cx)
            })
            .boxed()
        };

        let call = |number| v1::PeerCall { number, message: None, within_ms: 0 };
        let numbers: Vec<u64> = (0..).take(CALLS).collect();
        let calls: Vec<_> = numbers
            .chunks(PACKED_MAX)
            .map(|some| some.iter().copied().map(call).collect())
            .collect();
        let calls = stream::iter(calls.into_iter().map(|calls| Ok(v1::PeerCalls { calls })));
        let answers = Answers::with(Box::new(answer), calls);

        let opened = async {
            tokio::task::yield_now().await;
            gate.add_permits(CALLS);
        };
        let (answers, ()) = tokio::join!(answers.collect::<Vec<_>>(), opened);
        let answered: usize =
            answers.into_iter().map(|message| message.expect("no error").answers.len()).sum();
        assert_eq!(answered, CALLS);

        // Expect one poll when a call arrives, one when it can finish, and some spurious wake-ups.
        let polls = polls.load(Ordering::Relaxed);
        assert!(polls <= 3 * CALLS, "{polls} polls for {CALLS} answers");
    }
}
