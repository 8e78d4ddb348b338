//! One multiplexed stream to each peer for the small messages of all groups: heartbeats, votes and
//! leadership transfers. A gRPC call for each would cost several times as much as its message.
//! Here, messages that are ready at the same time share a frame.
//!
//! ```text
//!   groups ── ask ──> waiting ── Outgoing: one message ──> peer
//!     ^                                                      │
//!     └────────────── in flight, by id <── one message ──────┘
//! ```
//!
//! **Invariant:** every caller gets a response, or an error that the stream has ended. Callers set
//! their own timeouts.

use std::collections::BTreeMap;
use std::mem::DropGuard;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::Stream;
use kontiki_proto::v1;
use kontiki_proto::v1::peer_answer::Outcome;
use kontiki_proto::v1::peer_client::PeerClient;
use kontiki_raft::{Envelope, Refusal, TransportError};
use kontiki_types::NodeId;
use parking_lot::Mutex;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tonic::transport::Channel;

use super::{PACKED_MAX, from_wire, refusal, to_wire};

/// The maximum number of calls queued for sending. The queue fills up only if the peer reads
/// nothing.
const CALLS_WAITING_MAX: usize = 16 * 1024;

type PeerResult = Result<Envelope, TransportError>;

/// A multiplexed stream to one peer. It cannot be reused after it has ended.
pub(super) struct MultiplexedStream {
    waiting: mpsc::Sender<v1::PeerCall>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    last_number: u64,
    under_way: BTreeMap<u64, oneshot::Sender<PeerResult>>,
    /// The error that ended the stream, if any.
    ended: Option<TransportError>,
}

impl MultiplexedStream {
    /// Opens the stream. Calls made meanwhile wait for it.
    pub(super) fn open(to: NodeId, client: PeerClient<Channel>) -> Self {
        let (waiting, calls) = mpsc::channel(CALLS_WAITING_MAX);
        let state = Arc::<Mutex<State>>::default();
        tokio::spawn(run(to, client, calls, state.clone()));
        Self { waiting, state }
    }

    /// Returns whether the stream has ended and must be replaced.
    pub(super) fn has_ended(&self) -> bool {
        // A closed channel without a recorded error means that the stream's task was dropped.
        self.waiting.is_closed() || self.state.lock().ended.is_some()
    }

    /// Sends a message and returns a future for its response. The message is queued before the
    /// future is polled. `within` is how long the caller will wait, which tells the peer when to
    /// give up.
    pub(super) fn ask(
        &self,
        message: Envelope,
        within: Duration,
    ) -> impl Future<Output = PeerResult> + Send + use<> {
        let (answer, answered) = oneshot::channel();
        let state = self.state.clone();
        let number = {
            let mut state = state.lock();
            state.last_number += 1;
            let number = state.last_number;
            match state.ended.clone() {
                Some(why) => drop(answer.send(Err(why))),
                None => drop(state.under_way.insert(number, answer)),
            }
            number
        };

        let within_ms = u32::try_from(within.as_millis()).unwrap_or(u32::MAX);
        let call = v1::PeerCall { number, message: Some(Box::new(to_wire(message))), within_ms };

        // If the channel is closed, the stream has just ended, and its task sends the caller the
        // error.
        if let Err(TrySendError::Full(_)) = self.waiting.try_send(call)
            && let Some(caller) = self.state.lock().under_way.remove(&number)
        {
            let why =
                format!("{CALLS_WAITING_MAX} calls are queued for a peer that is not reading them");
            let _ = caller.send(Err(TransportError::Unreachable(why)));
        }

        // Dropping the future abandons the call.
        let under_way = DropGuard::new(state, move |state| {
            state.lock().under_way.remove(&number);
        });
        async move {
            let answer = answered.await;
            drop(under_way);
            answer.unwrap_or_else(|_| {
                Err(TransportError::Unreachable("the stream was dropped".to_owned()))
            })
        }
    }
}

/// Runs one stream until it ends, and then fails all pending calls.
async fn run(
    to: NodeId,
    mut client: PeerClient<Channel>,
    calls: mpsc::Receiver<v1::PeerCall>,
    state: Arc<Mutex<State>>,
) {
    let why = match client.converse(Outgoing { calls, state: state.clone() }).await {
        Err(status) => refusal(to, &status),
        Ok(answers) => {
            let mut answers = answers.into_inner();
            loop {
                match answers.message().await {
                    Ok(Some(message)) => hand_out(to, message, &state),
                    Ok(None) => {
                        break TransportError::Unreachable(format!(
                            "{to} has ended the stream of calls"
                        ));
                    }
                    Err(status) => break refusal(to, &status),
                }
            }
        }
    };
    let left = {
        let mut state = state.lock();
        state.ended = Some(why.clone());
        std::mem::take(&mut state.under_way)
    };
    for answer in left.into_values() {
        let _ = answer.send(Err(why.clone()));
    }
}

fn hand_out(to: NodeId, message: v1::PeerAnswers, state: &Mutex<State>) {
    for v1::PeerAnswer { number, outcome } in message.answers {
        // If the call is no longer registered, its caller has given up.
        let Some(caller) = state.lock().under_way.remove(&number) else { continue };
        let _ = caller.send(match outcome {
            Some(Outcome::Message(message)) => from_wire(message),
            Some(Outcome::Failure(v1::PeerFailure { refused: 0, why })) => {
                Err(TransportError::Unreachable(format!("{to}: {why}")))
            }
            Some(Outcome::Failure(v1::PeerFailure { refused, why })) => {
                let reason = u8::try_from(refused).map_or(Refusal::Malformed, Refusal::from_number);
                Err(TransportError::refused(reason, format!("{to}: {why}")))
            }
            None => Err(TransportError::refused(
                Refusal::Malformed,
                format!("{to} gave an answer that this version does not know"),
            )),
        });
    }
}

/// The stream's outgoing messages, each assembled when the connection polls for it.
struct Outgoing {
    calls: mpsc::Receiver<v1::PeerCall>,
    state: Arc<Mutex<State>>,
}

impl Stream for Outgoing {
    type Item = v1::PeerCalls;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            let mut calls = Vec::new();
            if ready!(self.calls.poll_recv_many(cx, &mut calls, PACKED_MAX)) == 0 {
                return Poll::Ready(None);
            }
            // Drop the calls whose callers have given up, so that a vote request does not arrive
            // late.
            let state = self.state.lock();
            calls.retain(|call| state.under_way.contains_key(&call.number));
            if !calls.is_empty() {
                return Poll::Ready(Some(v1::PeerCalls { calls }));
            }
        }
    }
}

#[cfg(test)]
mod tests;
