//! Links: the streams that carry the appends of all groups to another node. The appends of one
//! worker iteration share one message.
//!
//! ```text
//!   pipelines ── send ──> queue ── one message per worker iteration ──> the follower's node (node/appends.rs)
//!       ^                                                                    │ replies to each append once durable
//!       └────────────────── unanswered, by number <───────── one message ────┘
//! ```
//!
//! **Invariant:** every append gets either a reply or the error that closed its link. A replica
//! that rejects appends or hangs affects only its own appends.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

use futures::task::AtomicWaker;
use futures::{Stream, StreamExt, stream};
use kontiki_types::{NodeId, limits};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::base::codec::batched::{self, Append};
use crate::base::codec::{self, kind};
use crate::base::identity::Identity;
use crate::base::transport::{Address, Envelope, Transport, TransportError};
use crate::base::type_config::{AppendReply, AppendRequest, append_bytes};
use crate::base::worker;

/// The timeout for opening a link, including the connection.
const SETUP: Duration = Duration::from_secs(2);

pub(super) type AppendResult = Result<AppendReply, TransportError>;

/// The kind of link that carries an append to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lane {
    /// The link shared by all groups that have little data in flight.
    Shared,
    /// A link for one group, with one append per message and replies in order. Large values and
    /// followers that are catching up use it, because the connection interleaves separate streams
    /// and so they do not block other groups.
    Single,
}

pub(crate) struct Links {
    identity: Identity,
    transport: Arc<dyn Transport>,
    shared: Mutex<BTreeMap<NodeId, Arc<Link>>>,
}

/// One stream of appends. Dropping the link closes the stream.
pub(super) struct Link {
    /// Woken when the connection takes an append from the queue.
    taken: Arc<AtomicWaker>,
    queue: mpsc::Sender<Append>,
    state: Arc<Mutex<State>>,
    _open: DropGuard,
}

#[derive(Default)]
struct State {
    last_number: u64,
    unanswered: BTreeMap<u64, oneshot::Sender<AppendResult>>,
    ended: Option<TransportError>,
}

/// The two endpoints of a link, and the framing of its messages.
#[derive(Clone)]
struct Endpoints {
    identity: Identity,
    to: NodeId,
    lane: Lane,
    address: Address,
    taken: Arc<AtomicWaker>,
}

impl Links {
    pub(crate) fn new(identity: Identity, transport: Arc<dyn Transport>) -> Self {
        Self { identity, transport, shared: Mutex::default() }
    }

    /// Returns the link to a node that all groups share. Opens a new link if there is none or it
    /// has closed.
    pub(super) fn shared(&self, to: NodeId) -> Arc<Link> {
        let mut shared = self.shared.lock();
        shared.retain(|_, link| !link.has_ended());
        shared.entry(to).or_insert_with(|| self.start(to, Address::NODE, Lane::Shared)).clone()
    }

    /// Opens a link for one group.
    pub(super) fn single(&self, to: NodeId, address: Address) -> Arc<Link> {
        self.start(to, address, Lane::Single)
    }

    fn start(&self, to: NodeId, address: Address, lane: Lane) -> Arc<Link> {
        let (queue, queued) = mpsc::channel(limits::LINK_APPENDS_MAX);
        let state = Arc::<Mutex<State>>::default();
        let dropped = CancellationToken::new();
        let link = Link {
            taken: Arc::default(),
            queue,
            state: state.clone(),
            _open: dropped.clone().drop_guard(),
        };
        let endpoints = Endpoints {
            identity: self.identity.clone(),
            to,
            lane,
            address,
            taken: link.taken.clone(),
        };
        let transport = self.transport.clone();
        worker::spawn(async move {
            let carried = dropped
                .run_until_cancelled(endpoints.carry(transport.as_ref(), queued, &state))
                .await;
            let why = carried.and_then(Result::err);
            let why = why.unwrap_or_else(|| {
                TransportError::Unreachable(format!("the link to {to} has ended"))
            });
            tracing::debug!(%to, ?lane, %why, "a link has ended");
            let mut state = state.lock();
            std::mem::take(&mut state.unanswered)
                .into_values()
                .for_each(|answer| drop(answer.send(Err(why.clone()))));
            state.ended = Some(why);
        });
        Arc::new(link)
    }
}

impl Link {
    pub(super) fn has_ended(&self) -> bool {
        self.queue.is_closed() || self.state.lock().ended.is_some()
    }

    /// Returns whether the connection has taken all queued appends of a single-group link. If not,
    /// the caller is woken once it has.
    pub(super) fn is_drained(&self, context: &Context<'_>) -> bool {
        self.taken.register(context.waker());
        self.queue.capacity() == self.queue.max_capacity()
    }

    /// Queues an append and returns the receiver for its reply.
    pub(super) fn send(
        &self,
        address: Address,
        request: AppendRequest,
    ) -> Result<oneshot::Receiver<AppendResult>, TransportError> {
        let mut state = self.state.lock();
        if let Some(why) = &state.ended {
            return Err(why.clone());
        }
        state.last_number += 1;
        let number = state.last_number;
        let (answer, answered) = oneshot::channel();
        let queued = self.queue.try_send(Append { number, address, request });
        queued.map_err(|error| {
            TransportError::Unreachable(format!("the link takes no appends: {error}"))
        })?;
        state.unanswered.insert(number, answer);
        Ok(answered)
    }
}

impl Endpoints {
    /// Opens the stream and dispatches its replies until it closes.
    async fn carry(
        &self,
        transport: &dyn Transport,
        queued: mpsc::Receiver<Append>,
        state: &Mutex<State>,
    ) -> Result<(), TransportError> {
        let opened = transport.stream(self.to, self.clone().messages(queued).boxed(), SETUP).await;
        let mut messages =
            opened.inspect_err(|error| self.identity.note_refused(self.to, error))?;
        while let Some(message) = messages.next().await {
            let payload = self.identity.checked(self.to, self.address, message)?.payload;
            let unanswered = &mut state.lock().unanswered;
            let answers = match self.lane {
                Lane::Single => vec![(
                    unanswered.keys().next().copied().unwrap_or(0),
                    codec::decode_append_reply(&payload),
                )],
                Lane::Shared => batched::decode_answers(&payload)?,
            };
            for (number, answer) in answers {
                let unasked = || {
                    TransportError::Unreachable(format!(
                        "{} has answered an append that was not sent",
                        self.to
                    ))
                };
                // The send fails if the pipeline that waited for this reply has been dropped.
                let _ = unanswered.remove(&number).ok_or_else(unasked)?.send(answer);
            }
        }
        Ok(())
    }

    /// Returns the outgoing messages of the stream. Each is built only when the connection polls
    /// for it.
    fn messages(self, queued: mpsc::Receiver<Append>) -> impl Stream<Item = Envelope> {
        stream::unfold((self, queued), |(endpoints, mut queued)| async move {
            let first = worker::recv_after_iteration(&mut queued).await?;
            endpoints.taken.wake();
            let (kind, (payload, bodies)) = match endpoints.lane {
                Lane::Single => (kind::APPEND, codec::encode_append(&first.request)),
                Lane::Shared => {
                    (kind::APPENDS, batched::encode_appends(&gather(first, &mut queued)))
                }
            };
            Some((
                endpoints.identity.envelope(endpoints.to, endpoints.address, kind, payload, bodies),
                (endpoints, queued),
            ))
        })
        .fuse()
    }
}

/// Takes appends from the queue until a message is full. `limits::PEER_MESSAGE_BYTES_MAX` leaves
/// room for the last append, whatever its size.
fn gather(first: Append, queued: &mut mpsc::Receiver<Append>) -> Vec<Append> {
    let mut bytes = append_bytes(&first.request);
    let mut appends = Vec::with_capacity(1 + queued.len());
    appends.push(first);
    while bytes < limits::APPEND_BYTES_MAX
        && let Ok(append) = queued.try_recv()
    {
        bytes += append_bytes(&append.request);
        appends.push(append);
    }
    appends
}
