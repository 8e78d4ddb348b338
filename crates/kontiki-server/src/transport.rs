//! Sends Raft messages to other nodes. Each peer has a few HTTP/2 channels that all groups share,
//! opened on first use and reopened when the peer's address changes. Groups use envelopes and node
//! ids, which this module turns into gRPC calls to addresses.
//!
//! ```text
//!   group ── Transport::call ────> Peer.Converse one message, one answer, one deadline; all groups share the stream
//!   group ── Transport::stream ──> Peer.Append   the entries of all groups up, answers down
//!   group ── Transport::snapshot > Peer.Snapshot
//!   caller of another node ──────> Kv, Cluster   forwarded (services/relay.rs)
//! ```
//!
//! Each of these four kinds of traffic has its own channel, because data that a peer does not read
//! fills the flow control window of the whole connection. Heartbeats and votes must not wait behind
//! entries, and nothing may wait behind snapshots. Keep-alive pings detect a peer that has vanished
//! silently.

use std::collections::{HashMap, HashSet};
use std::mem::DropGuard;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, Stream, StreamExt, TryFutureExt};
use hyper_util::rt::TokioIo;
use kontiki_client::Dial;
use kontiki_client::dial::{Activity, Connector, Http2, KeepAlive, Monitored, unless_stalled};
use kontiki_proto::v1::peer_client::PeerClient;
use kontiki_proto::{convert, v1};
use kontiki_raft::{Envelope, Refusal, Transport, TransportError};
use kontiki_types::limits::PEER_MESSAGE_BYTES_MAX;
use kontiki_types::partition::Incarnation;
use kontiki_types::{ClusterId, Descriptor, NodeId, PartitionId, ReplicaId, StoreId};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::mpsc::Sender;
use tokio::time::{Instant, timeout};
use tokio_util::io::{InspectReader, InspectWriter};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status, Streaming};

use crate::directory::identity::Identity;
use crate::state::map::MapCopy;
use crate::state::origin::Traffic;
use crate::state::paused::PausedStreams;

pub(crate) mod batching;
mod connection;
mod distance;
pub(crate) mod handshake;
pub(crate) mod incoming;
mod line;
pub(crate) mod probe;
mod shared_timeout;

use distance::Distance;
use line::MultiplexedStream;
use probe::{Disrupted, Probed};

/// The maximum number of calls or responses batched into one message between nodes. Each is a few
/// hundred bytes long. Larger batches are refused.
pub(crate) const PACKED_MAX: usize = 1024;
/// An HTTP/2 ping is sent twice a second, even on an idle connection, because nothing else detects
/// a peer that has vanished. The timeout is longer than the interval, so that a busy machine is not
/// mistaken for a dead one.
pub(crate) const KEEP_ALIVE: KeepAlive =
    KeepAlive::new(Duration::from_millis(500), Duration::from_millis(1500));
/// The maximum number of forwarded calls whose callers have stopped reading. Together they fill at
/// most half of a connection's window.
const PAUSED_RELAYS_MAX: usize =
    (Http2::RELAY.connection_window_bytes / Http2::RELAY.stream_window_bytes / 2) as usize;
/// A peer that does not accept a connection within this time is treated as down.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The hard time limit for fetching the access rules. It is needed because any traffic on the
/// connection, even that of other calls, extends the ordinary timeout.
const RULES_TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// A channel, with its target address and the tracker of its traffic.
type OpenChannel = (String, Channel, Arc<Activity>);

/// The channels to the other nodes.
pub(crate) struct Peers {
    map: Arc<MapCopy>,
    dial: Arc<dyn Dial>,
    channels: Mutex<HashMap<(NodeId, Lane), OpenChannel>>,
    /// The connection on which each node most recently sent a snapshot chunk to this node.
    snapshots_from: Mutex<HashMap<NodeId, Weak<Activity>>>,
    /// The multiplexed stream to each node, with the address that it goes to.
    lines: Mutex<HashMap<NodeId, (String, Arc<MultiplexedStream>)>>,
    /// The node's own runtime. A caller may be on another runtime, and connections must outlive the
    /// caller's runtime.
    runtime: Handle,
    unreachable: Unreachable,
    /// The forwarded calls whose callers have stopped reading.
    pub paused_relays: Arc<PausedStreams>,
    /// Receives the peer's id whenever a connection closes.
    ended: Sender<NodeId>,
    pub disrupted: Disrupted,
    /// The bytes of Raft traffic, on connections in both directions.
    pub traffic: Arc<Traffic>,
    distance: Distance,
}

/// What a connection carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Lane {
    /// Votes and heartbeats, which are small and must not be delayed.
    Messages,
    /// Entries.
    Entries,
    /// Snapshots.
    Snapshots,
    /// Forwarded calls, and access rules.
    Calls,
}

/// The peers that were unreachable on the last call, so that an outage is logged once rather than
/// for every call.
#[derive(Clone, Default)]
struct Unreachable(Arc<Mutex<HashSet<(NodeId, Lane)>>>);

impl Unreachable {
    fn note<T>(&self, peer: NodeId, lane: Lane, result: &Result<T, TransportError>) {
        match result {
            Err(TransportError::Unreachable(why)) => {
                if self.0.lock().insert((peer, lane)) {
                    tracing::warn!(%peer, ?lane, "the peer cannot be reached: {why}");
                }
            }
            Ok(_) => {
                if self.0.lock().remove(&(peer, lane)) {
                    tracing::info!(%peer, ?lane, "the peer is reachable again");
                }
            }
            Err(TransportError::Timeout(_) | TransportError::Rejected { .. }) => {}
        }
    }
}

impl Peers {
    /// Creates the transport, with no channels open. Must be called on the node's runtime.
    pub(crate) fn new(map: Arc<MapCopy>, dial: Arc<dyn Dial>, ended: Sender<NodeId>) -> Self {
        Self {
            map,
            dial,
            channels: Mutex::default(),
            snapshots_from: Mutex::default(),
            lines: Mutex::default(),
            runtime: Handle::current(),
            unreachable: Unreachable::default(),
            paused_relays: Arc::new(PausedStreams::new(PAUSED_RELAYS_MAX)),
            ended,
            disrupted: Disrupted::default(),
            traffic: Arc::default(),
            distance: Distance::default(),
        }
    }

    fn addr(&self, to: NodeId) -> Result<String, TransportError> {
        self.map
            .addr(to)
            .ok_or_else(|| TransportError::Unreachable(format!("{to}: its address is not known")))
    }

    /// Returns the multiplexed stream to a node. A stream that has ended, or goes to an outdated
    /// address, is replaced.
    fn line(&self, to: NodeId) -> Result<Arc<MultiplexedStream>, TransportError> {
        let addr = self.addr(to)?;
        let mut lines = self.lines.lock();
        if let Some((_, line)) =
            lines.get(&to).filter(|(known, line)| *known == addr && !line.has_ended())
        {
            return Ok(line.clone());
        }
        let client = self.client(to, Lane::Messages)?;
        let _entered = self.runtime.enter();
        let line = Arc::new(MultiplexedStream::open(to, client));
        lines.insert(to, (addr, line.clone()));
        Ok(line)
    }

    fn client(&self, to: NodeId, lane: Lane) -> Result<PeerClient<Channel>, TransportError> {
        let client = PeerClient::new(self.channel(to, lane)?)
            .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX);
        Ok(client.max_encoding_message_size(PEER_MESSAGE_BYTES_MAX))
    }

    /// Returns the channel for calls that this node forwards to another node.
    pub(crate) fn calls(&self, to: NodeId) -> Result<Channel, TransportError> {
        self.channel(to, Lane::Calls)
    }

    fn channel(&self, to: NodeId, lane: Lane) -> Result<Channel, TransportError> {
        let unreachable = |why: String| TransportError::Unreachable(format!("{to}: {why}"));
        let addr = self.addr(to)?;
        let _entered = self.runtime.enter();
        let mut channels = self.channels.lock();
        let known = channels.get(&(to, lane)).filter(|(known, ..)| *known == addr);
        if let Some((_, channel, _)) = known {
            return Ok(channel.clone());
        }
        let activity = Arc::<Activity>::default();
        activity.enable_reports();
        // Forwarded calls do not count as Raft traffic.
        let traffic = if lane == Lane::Calls { Arc::default() } else { self.traffic.clone() };
        let reports = (to, self.ended.clone(), self.disrupted.clone());
        let channel = channel(&addr, lane, self.dial.clone(), (activity.clone(), traffic), reports)
            .map_err(|error| unreachable(format!("address {addr}: {error}")))?;
        channels.insert((to, lane), (addr, channel.clone(), activity));
        Ok(channel)
    }

    /// Returns the activity tracker of an existing channel.
    fn activity(&self, to: NodeId, lane: Lane) -> Arc<Activity> {
        self.channels
            .lock()
            .get(&(to, lane))
            .map(|(.., activity)| activity.clone())
            .unwrap_or_default()
    }

    /// Records the connection on which a node is sending a snapshot to this node.
    pub(crate) fn note_snapshot_from(&self, from: NodeId, activity: &Arc<Activity>) {
        self.snapshots_from.lock().insert(from, Arc::downgrade(activity));
    }
}

impl Peers {
    /// Asks a node to open the empty replica that the descriptor assigns to it.
    pub(crate) async fn open_replica(
        &self,
        own: &Identity,
        to: NodeId,
        store: Option<StoreId>,
        descriptor: &Descriptor,
        within: Duration,
    ) -> Result<(), TransportError> {
        let mut client = self.client(to, Lane::Messages)?;
        let message = v1::OpenReplicaRequest {
            cluster_id: Bytes::copy_from_slice(&own.cluster.0),
            from_node_id: own.node.0,
            to_node_id: to.0,
            to_store_id: store_to_wire(Bytes::copy_from_slice(&store.unwrap_or_default().0)),
            descriptor: Some(convert::descriptor_to(descriptor)),
        };
        let mut request = Request::new(message);
        request.set_timeout(within);
        answer(to, within, client.open_replica(request)).await.map(drop)
    }

    /// Asks a node for its fsync latency and the version of its access rules. Calls `failed` with
    /// the status of a failed call. `from_address` is this node's address, or empty if that node is
    /// known to be in the cluster.
    pub(crate) async fn ping(
        &self,
        own: &Identity,
        from_address: String,
        to: NodeId,
        within: Duration,
        failed: impl FnOnce(&Status),
    ) -> Result<v1::PingResponse, TransportError> {
        let mut client = self.client(to, Lane::Messages)?;
        let call = client
            .ping(v1::PingRequest { from_address, ..ping_request(own, to) })
            .inspect_err(failed);

        let sent_at = Instant::now();
        let answered = answer(to, within, call).await;
        self.distance.note(to, answered.is_ok().then(|| sent_at.elapsed()));
        answered
    }

    /// Tests whether a new connection to a node works, and carries large packets. Each step may
    /// take `within`.
    pub(crate) async fn probe(&self, own: &Identity, to: NodeId, within: Duration) -> Probed {
        let Ok(addr) = self.addr(to) else { return Probed::Inconclusive };
        probe::run(self.dial.as_ref(), addr, ping_request(own, to), KEEP_ALIVE, within).await
    }

    /// Fetches a node's encoded access rules. The result is empty unless they are newer than
    /// `known_version`.
    pub(crate) async fn rules(
        &self,
        own: &Identity,
        to: NodeId,
        known_version: u64,
        within: Duration,
    ) -> Result<Bytes, TransportError> {
        let message =
            v1::RulesRequest { cluster_id: Bytes::copy_from_slice(&own.cluster.0), known_version };
        let mut client = self.client(to, Lane::Calls)?;
        let activity = self.activity(to, Lane::Calls);
        let deadline = Some(Instant::now() + RULES_TIMEOUT_MAX);
        let answer =
            unless_stalled(within, deadline, || activity.last_transfer(), client.rules(message))
                .await;
        Ok(answer
            .ok_or_else(|| late(to, within))?
            .map_err(|status| refusal(to, &status))?
            .into_inner()
            .rules)
    }

    /// Asks the leader of the system partition to write an audit row.
    pub(crate) async fn record(
        &self,
        own: &Identity,
        to: NodeId,
        (user, change): (String, String),
        within: Duration,
    ) -> Result<(), TransportError> {
        let message =
            v1::RecordRequest { cluster_id: Bytes::copy_from_slice(&own.cluster.0), user, change };
        answer(to, within, self.client(to, Lane::Calls)?.record(message)).await.map(drop)
    }
}

fn ping_request(own: &Identity, to: NodeId) -> v1::PingRequest {
    let cluster_id = Bytes::copy_from_slice(&own.cluster.0);
    v1::PingRequest {
        cluster_id,
        to_node_id: to.0,
        from_node_id: own.node.0,
        ..v1::PingRequest::default()
    }
}

/// Waits for the answer to one call.
async fn answer<T>(
    to: NodeId,
    within: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, TransportError> {
    match timeout(within, call).await {
        Ok(answer) => answer.map(Response::into_inner).map_err(|status| refusal(to, &status)),
        Err(_) => Err(late(to, within)),
    }
}

fn late(to: NodeId, within: Duration) -> TransportError {
    TransportError::Timeout(format!("{to} did not answer within {} ms", within.as_millis()))
}

/// Creates a channel that connects on first use and reconnects after a failure. Each closed
/// connection is reported to `ended`, and each closed or failed one to `disrupted`.
fn channel(
    addr: &str,
    lane: Lane,
    dial: Arc<dyn Dial>,
    (activity, traffic): (Arc<Activity>, Arc<Traffic>),
    (to, ended, disrupted): (NodeId, Sender<NodeId>, Disrupted),
) -> Result<Channel, tonic::transport::Error> {
    let http2 = if lane == Lane::Calls { Http2::RELAY } else { Http2::NODE };
    let endpoint = http2.channel(Endpoint::from_shared(format!("http://{addr}"))?, KEEP_ALIVE);
    let connector = Connector::new(dial, addr, CONNECT_TIMEOUT);
    // A relayed call can go to another node. Raft's messages cannot, so they may as well wait for
    // the next attempt.
    let shared = (lane == Lane::Calls).then(Arc::<shared_timeout::SharedTimeout>::default);

    let connector = tower::service_fn(move |_: http::Uri| {
        let connector = connector.clone();
        let activity = activity.clone();
        let ended = ended.clone();
        let disrupted = disrupted.clone();
        let sent = traffic.clone();
        let received = traffic.clone();
        let shared = shared.clone();

        async move {
            let connected = match shared {
                Some(shared) => shared.connect(connector.connect()).await,
                None => connector.connect().await,
            };
            let io = connected.inspect_err(|_| disrupted.note(to))?;

            let connection = Monitored::client(io, activity, KEEP_ALIVE);
            let connected = DropGuard::new((), move |()| {
                disrupted.note(to);
                // A failed send is harmless. If there is no receiver, this node is stopping. If the
                // queue is full, the election timeout still detects a dead peer.
                let _ = ended.try_send(to);
            });
            let connection =
                InspectWriter::new(connection, move |bytes: &[u8]| sent.note_sent(bytes.len()));
            Ok::<_, std::io::Error>(TokioIo::new(InspectReader::new(
                connection,
                move |bytes: &[u8]| {
                    received.note_received(bytes.len());
                    // Capturing `connected` keeps it alive as long as the connection.
                    let _ = &connected;
                },
            )))
        }
    });
    Ok(endpoint.connect_with_connector_lazy(connector))
}

type Answers = BoxStream<'static, Result<Envelope, TransportError>>;

impl Transport for Peers {
    fn call(
        &self,
        to: NodeId,
        message: Envelope,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Envelope, TransportError>> {
        let answer = self.line(to).map(|line| line.ask(message, deadline));
        let unreachable = self.unreachable.clone();
        async move {
            let result = match timeout(deadline, answer?).await {
                Ok(result) => result,
                Err(_) => Err(late(to, deadline)),
            };
            unreachable.note(to, Lane::Messages, &result);
            result
        }
        .boxed()
    }

    fn stream(
        &self,
        to: NodeId,
        messages: BoxStream<'static, Envelope>,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Answers, TransportError>> {
        let client = self.client(to, Lane::Entries);
        let opening = async move {
            client?.append(Upward(messages)).await.map_err(|status| refusal(to, &status))
        };
        opened(to, opening, deadline, self.activity(to, Lane::Entries)).boxed()
    }

    fn snapshot(
        &self,
        to: NodeId,
        messages: BoxStream<'static, Envelope>,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Answers, TransportError>> {
        let client = self.client(to, Lane::Snapshots);
        let opening = async move {
            client?.snapshot(Upward(messages)).await.map_err(|status| refusal(to, &status))
        };
        let opened = opened(to, opening, deadline, self.activity(to, Lane::Snapshots));
        let unreachable = self.unreachable.clone();
        async move {
            let result = opened.await;
            unreachable.note(to, Lane::Snapshots, &result);
            result
        }
        .boxed()
    }

    fn round_trip(&self) -> Duration {
        self.distance.farthest()
    }

    fn last_snapshot_transfer(&self, peer: NodeId) -> Option<Instant> {
        let incoming = self.snapshots_from.lock().get(&peer).and_then(Weak::upgrade);
        incoming
            .and_then(|incoming| incoming.last_transfer())
            .max(self.activity(peer, Lane::Snapshots).last_transfer())
    }
}

/// Waits for a stream to open, and returns its responses. The request may wait behind the data of
/// other streams.
async fn opened(
    to: NodeId,
    opening: impl Future<Output = Result<Response<Streaming<v1::Envelope>>, TransportError>>,
    deadline: Duration,
    activity: Arc<Activity>,
) -> Result<Answers, TransportError> {
    let late = || {
        TransportError::Unreachable(format!(
            "{to} opened no stream within {} ms",
            deadline.as_millis()
        ))
    };
    let answers = unless_stalled(deadline, None, || activity.last_transfer(), opening)
        .await
        .ok_or_else(late)??
        .into_inner();
    Ok(answers
        .map(move |answer| answer.map_err(|status| refusal(to, &status)).and_then(from_wire))
        .boxed())
}

/// The outgoing messages of a stream. This wrapper has no lifetime parameter, because the compiler
/// cannot prove that a boxed stream lives long enough inside the generated call.
struct Upward(BoxStream<'static, Envelope>);

impl Stream for Upward {
    type Item = v1::Envelope;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.as_mut().poll_next(cx).map(|message| message.map(to_wire))
    }
}

/// The metadata key that carries a refusal's numeric code alongside its message.
const REFUSED: &str = "kontiki-refused";

/// Converts a peer's gRPC status into an error for Raft: a permanent refusal, a timeout, or an
/// unreachable peer.
fn refusal(to: NodeId, status: &Status) -> TransportError {
    let why = format!("{to}: {:?}: {}", status.code(), status.message());
    match status.code() {
        Code::FailedPrecondition
        | Code::InvalidArgument
        | Code::Unimplemented
        | Code::OutOfRange => {
            let number =
                status.metadata().get(REFUSED).and_then(|value| value.to_str().ok()?.parse().ok());
            TransportError::refused(number.map_or(Refusal::Malformed, Refusal::from_number), why)
        }
        Code::DeadlineExceeded => TransportError::Timeout(why),
        _ => TransportError::Unreachable(why),
    }
}

/// Converts a group's error into a status. The inverse of [`refusal`].
pub(crate) fn to_status(error: TransportError) -> Status {
    match error {
        TransportError::Rejected { refusal, why } => {
            let mut status = Status::failed_precondition(why);
            status.metadata_mut().insert(REFUSED, u64::from(refusal.number()).into());
            status
        }
        TransportError::Timeout(why) => Status::deadline_exceeded(why),
        TransportError::Unreachable(why) => Status::unavailable(why),
    }
}

/// Converts an envelope to its wire form, without copying the payload or attachments.
pub(crate) fn to_wire(envelope: Envelope) -> v1::Envelope {
    // The ids share one buffer, because each buffer costs two allocations: prost clones it while
    // encoding.
    let ids = Bytes::copy_from_slice(
        [envelope.cluster.0, envelope.from_store.0, envelope.to_store.0].as_flattened(),
    );
    let [cluster_id, from_store_id, to_store_id] = [0..16, 16..32, 32..48].map(|id| ids.slice(id));

    v1::Envelope {
        cluster_id,
        from_node_id: envelope.from_node.0,
        from_store_id: store_to_wire(from_store_id),
        from_incarnation: incarnation_to_wire(envelope.from_incarnation),
        from_level: envelope.from_level.into(),
        to_node_id: envelope.to_node.0,
        to_store_id: store_to_wire(to_store_id),
        to_incarnation: incarnation_to_wire(envelope.to_incarnation),
        partition_id: envelope.partition.0,
        from_replica_id: envelope.from_replica.0,
        to_replica_id: envelope.to_replica.0,
        kind: envelope.kind,
        format: envelope.format,
        payload: envelope.payload,
        attachments: envelope.attachments,
    }
}

/// Converts an envelope from its wire form. Ids of the wrong length are refused.
pub(crate) fn from_wire(wire: v1::Envelope) -> Result<Envelope, TransportError> {
    Ok(Envelope {
        cluster: ClusterId(uuid("cluster_id", &wire.cluster_id)?),
        from_node: NodeId(wire.from_node_id),
        from_store: store_from_wire("from_store_id", &wire.from_store_id)?,
        from_incarnation: incarnation_from_wire(wire.from_incarnation),
        from_level: wire.from_level.into(),
        to_node: NodeId(wire.to_node_id),
        to_store: store_from_wire("to_store_id", &wire.to_store_id)?,
        to_incarnation: incarnation_from_wire(wire.to_incarnation),
        partition: PartitionId(wire.partition_id),
        from_replica: ReplicaId(wire.from_replica_id),
        to_replica: ReplicaId(wire.to_replica_id),
        kind: wire.kind,
        format: wire.format,
        payload: wire.payload,
        attachments: wire.attachments,
    })
}

fn uuid(what: &str, bytes: &Bytes) -> Result<[u8; 16], TransportError> {
    let why = |_| {
        TransportError::refused(
            Refusal::Malformed,
            format!("{what} has {} bytes, it must have 16", bytes.len()),
        )
    };
    bytes.as_ref().try_into().map_err(why)
}

/// Encodes a store id. An unknown store is encoded as empty.
fn store_to_wire(store: Bytes) -> Bytes {
    if *store == StoreId::default().0 { Bytes::new() } else { store }
}

pub(crate) fn store_from_wire(what: &str, bytes: &Bytes) -> Result<StoreId, TransportError> {
    if bytes.is_empty() { Ok(StoreId::default()) } else { Ok(StoreId(uuid(what, bytes)?)) }
}

fn incarnation_to_wire(incarnation: Incarnation) -> Option<v1::Incarnation> {
    let Incarnation { starts, nonce } = incarnation;
    (incarnation != Incarnation::UNKNOWN).then_some(v1::Incarnation { starts, nonce })
}

fn incarnation_from_wire(wire: Option<v1::Incarnation>) -> Incarnation {
    wire.map_or(Incarnation::UNKNOWN, |v1::Incarnation { starts, nonce }| Incarnation {
        starts,
        nonce,
    })
}

#[cfg(test)]
mod tests;
