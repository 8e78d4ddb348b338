//! Tests the wire conversions, and which kinds of traffic can delay each other.

use std::sync::atomic::{AtomicUsize, Ordering};

use kontiki_client::dial::TcpDial;
use kontiki_proto::v1::peer_answer::Outcome;
use kontiki_proto::v1::peer_server::{Peer, PeerServer};
use kontiki_types::Level;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::base::env::Env;
use crate::transport::incoming::Incoming;

pub(super) fn envelope() -> Envelope {
    Envelope {
        cluster: ClusterId([1; 16]),
        from_node: NodeId(1),
        from_store: StoreId([1; 16]),
        from_incarnation: Incarnation { starts: 3, nonce: 33 },
        from_level: Level(2),
        to_node: NodeId(2),
        to_store: StoreId([2; 16]),
        to_incarnation: Incarnation { starts: 4, nonce: 44 },
        partition: PartitionId(3),
        from_replica: ReplicaId(4),
        to_replica: ReplicaId(5),
        kind: 6,
        format: 7,
        payload: Bytes::from_static(b"payload"),
        attachments: vec![Bytes::from_static(b"a"), Bytes::new()],
    }
}

#[test]
fn envelopes_survive_the_wire_and_odd_ids_are_refused() {
    assert_eq!(from_wire(to_wire(envelope())), Ok(envelope()));
    let unknown = Envelope {
        to_store: StoreId::default(),
        to_incarnation: Incarnation::UNKNOWN,
        ..envelope()
    };
    assert_eq!(from_wire(to_wire(unknown.clone())), Ok(unknown));
    let short = v1::Envelope { cluster_id: Bytes::from_static(b"abc"), ..to_wire(envelope()) };
    let why = "cluster_id has 3 bytes, it must have 16";
    assert_eq!(from_wire(short), Err(TransportError::refused(Refusal::Malformed, why)));
}

#[test]
fn a_refusal_means_the_same_on_both_sides() {
    for error in [TransportError::Timeout("x".into()), TransportError::Unreachable("x".into())] {
        let back = refusal(NodeId(1), &to_status(error.clone()));
        assert_eq!(std::mem::discriminant(&back), std::mem::discriminant(&error));
    }
    for reason in Refusal::ALL {
        let back = refusal(NodeId(1), &to_status(TransportError::refused(reason, "x")));
        assert!(
            matches!(&back, TransportError::Rejected { refusal, .. } if *refusal == reason),
            "{reason:?}: {back}"
        );
    }
}

pub(super) type CallAnswers = BoxStream<'static, Result<v1::PeerAnswers, Status>>;

/// A mock peer that maps the calls to responses with this function, and reads no entries.
pub(super) struct Played(pub fn(Streaming<v1::PeerCalls>) -> CallAnswers);

pub(super) fn echo(call: v1::PeerCall) -> v1::PeerAnswer {
    v1::PeerAnswer {
        number: call.number,
        outcome: call.message.map(|message| Outcome::Message(*message)),
    }
}

fn echo_all(calls: Streaming<v1::PeerCalls>) -> CallAnswers {
    calls
        .map(|calls| Ok(v1::PeerAnswers { answers: calls?.calls.into_iter().map(echo).collect() }))
        .boxed()
}

#[tonic::async_trait]
impl Peer for Played {
    type ConverseStream = CallAnswers;
    type AppendStream = BoxStream<'static, Result<v1::Envelope, Status>>;
    type SnapshotStream = Self::AppendStream;

    async fn converse(
        &self,
        request: Request<Streaming<v1::PeerCalls>>,
    ) -> Result<Response<Self::ConverseStream>, Status> {
        Ok(Response::new(self.0(request.into_inner())))
    }

    async fn append(
        &self,
        request: Request<Streaming<v1::Envelope>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let unread = request.into_inner();
        let answers = futures::stream::pending().map(move |answer| {
            let _is_kept = &unread;
            answer
        });
        Ok(Response::new(answers.boxed()))
    }

    async fn snapshot(
        &self,
        _: Request<Streaming<v1::Envelope>>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        Err(Status::unimplemented("no part of this test"))
    }

    async fn open_replica(
        &self,
        _: Request<v1::OpenReplicaRequest>,
    ) -> Result<Response<v1::OpenReplicaResponse>, Status> {
        Err(Status::unimplemented("no part of this test"))
    }

    async fn rules(
        &self,
        _: Request<v1::RulesRequest>,
    ) -> Result<Response<v1::RulesResponse>, Status> {
        Err(Status::unimplemented("not asked"))
    }

    async fn record(
        &self,
        _: Request<v1::RecordRequest>,
    ) -> Result<Response<v1::RecordResponse>, Status> {
        Err(Status::unimplemented("not asked"))
    }

    async fn ping(
        &self,
        _: Request<v1::PingRequest>,
    ) -> Result<Response<v1::PingResponse>, Status> {
        Ok(Response::new(v1::PingResponse { fsync_us: 1, ..Default::default() }))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn heartbeats_do_not_wait_behind_entries_that_a_follower_does_not_read() {
    const LARGE: usize = 1024 * 1024;
    const WINDOW: usize = Http2::NODE.connection_window_bytes as usize / LARGE;
    let to = NodeId(2);
    let cut = CancellationToken::new();
    let listener = Env::production().listen.listen("127.0.0.1:0".to_owned()).await.expect("a port");
    let addr = listener.local_addr().expect("it has one");
    let serving = tonic::transport::Server::builder()
        .initial_stream_window_size(Http2::NODE.stream_window_bytes)
        .initial_connection_window_size(Http2::NODE.connection_window_bytes)
        .add_service(
            PeerServer::new(Played(echo_all)).max_decoding_message_size(PEER_MESSAGE_BYTES_MAX),
        )
        .serve_with_incoming(
            Incoming::new(listener, None, u64::MAX, cut.clone())
                .connections
                .map(Ok::<_, std::io::Error>),
        );
    let serving = tokio::spawn(serving);
    let peers =
        Peers::new(Arc::new(MapCopy::new(vec![(to, addr)])), Arc::new(TcpDial), mpsc::channel(1).0);

    let sent = Arc::new(AtomicUsize::new(0));
    let large = Envelope { attachments: vec![Bytes::from(vec![7; LARGE])], ..envelope() };
    let mut groups = Vec::new();
    for _ in 0..2 * Http2::NODE.connection_window_bytes / Http2::NODE.stream_window_bytes {
        let large = large.clone();
        let sent = sent.clone();
        let entries = futures::stream::repeat_with(move || {
            sent.fetch_add(1, Ordering::Relaxed);
            large.clone()
        });
        groups.push(
            peers.stream(to, entries.boxed(), Duration::from_secs(5)).await.expect("a stream"),
        );
    }
    // Wait until the flow control window has no room for another entry.
    let full = async {
        while sent.load(Ordering::Relaxed) < WINDOW {
            tokio::task::yield_now().await;
        }
    };
    timeout(Duration::from_secs(30), full).await.expect("the follower is sent as much as it takes");
    for beat in 0..100 {
        let answer = peers.call(to, envelope(), Duration::from_secs(2)).await;
        assert_eq!(answer, Ok(envelope()), "heartbeat {beat}");
    }
    drop(groups);
    cut.cancel();
    serving.await.expect("no panic").expect("served");
}
