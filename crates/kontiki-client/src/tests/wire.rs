//! The fake cluster behind real gRPC, using tonic over in-memory pipes. Everything that works
//! through function calls must work over the wire, and transport failures must be classified
//! correctly.

mod access;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, Either};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use kontiki_proto::convert::{self, Answerer, Asked};
use kontiki_proto::error::{to_failure, to_status};
use kontiki_proto::v1::access_server::AccessServer;
use kontiki_proto::v1::cluster_server::{Cluster as ClusterApi, ClusterServer};
use kontiki_proto::v1::kv_server::{Kv, KvServer};
use kontiki_proto::v1::stream_answer::Response as Answer;
use kontiki_proto::v1::stream_call::Request as Question;
use kontiki_proto::{CLUSTER_METADATA, NODE_METADATA, v1};
use kontiki_types::command::Route;
use kontiki_types::{
    CallError, ClusterId, Epoch, ErrorKind, NodeId, Op, PartitionId, Read, ReadLevel, ReadReply,
    Reject, RequestId, Retry, SessionId, Version, Write,
};
use parking_lot::Mutex;
use tokio::io::DuplexStream;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::server::NamedService;
use tonic::{Request, Response, Status, Streaming};

use super::fake::{Cluster, NODES, Node, addr, internal, node_at};
use super::options;
use crate::dial::Io;
use crate::endpoint::request::{AdvanceClock, GetMap, GetStatus, OpenSession, TransferLeader};
use crate::endpoint::{Endpoint as _, EndpointExt as _};
use crate::rpc::Remote;
use crate::{Client, ClientOptions, Dial, ScanOptions, WriteBatch};

/// One node's gRPC services. They handle only calls that name their partition, because a client
/// sends no others.
#[derive(Clone)]
struct Service {
    id: NodeId,
    node: Arc<Node>,
    streams: Arc<Streams>,
    entry: Entry,
}

/// The node at the end of a connection, which forwards the calls for other nodes.
#[derive(Clone)]
struct Entry {
    own: NodeId,
    cut_off: Arc<Mutex<Option<NodeId>>>,
}

impl Entry {
    fn reaches(&self, to: NodeId) -> bool {
        to == self.own || self.cut_off.lock().is_none_or(|node| node != to && node != self.own)
    }
}

/// Counters and settings for the multiplexed call streams.
#[derive(Default)]
pub(super) struct Streams {
    pub(super) messages: AtomicU32,
    pub(super) calls: AtomicU32,
}

pub(super) const TIME: Duration = Duration::from_secs(5);

impl Service {
    fn from(&self, route: Route) -> Answerer {
        Answerer { node: self.id, partition: route.partition }
    }

    async fn read(
        &self,
        asked: Result<Asked<(ReadLevel, Read)>, Reject>,
    ) -> Result<(Answerer, ReadReply), Status> {
        let asked = asked.map_err(refused)?;
        let route = asked.route.expect("routed");
        let (level, read) = asked.body;
        let reply =
            self.node.read(route, level, read, TIME).await.map_err(|error| to_status(&error))?;
        Ok((self.from(route), reply))
    }
}

fn refused(reject: Reject) -> Status {
    to_status(&reject.into())
}

impl Service {
    /// Handles one call from a stream as if it were a unary call.
    async fn answer(self, call: v1::StreamCall) -> v1::StreamAnswer {
        assert!(call.timeout_ms > 0, "the client states how long it waits");
        if !self.entry.reaches(self.id) {
            return std::future::pending().await;
        }

        let result = match call.request.expect("a known kind") {
            Question::Step(_) | Question::Pinned(_) | Question::Scan(_) => {
                unreachable!("no part of these tests")
            }
            Question::Validate(message) => self
                .validate(Request::new(message))
                .await
                .map(|answer| Answer::Validate(answer.into_inner())),
            Question::Get(message) => {
                self.get(Request::new(message)).await.map(|answer| Answer::Get(answer.into_inner()))
            }
            Question::BatchGet(message) => self
                .batch_get(Request::new(message))
                .await
                .map(|answer| Answer::BatchGet(answer.into_inner())),
            Question::Write(message) => self
                .write(Request::new(message))
                .await
                .map(|answer| Answer::Write(answer.into_inner())),
            Question::Clock(message) => self
                .clock(Request::new(message))
                .await
                .map(|answer| Answer::Clock(answer.into_inner())),
            Question::Put(_) | Question::Delete(_) => {
                Err(Status::unimplemented("the client sends Write"))
            }
        };
        let response = result.unwrap_or_else(|status| Answer::Failure(to_failure(&status)));
        v1::StreamAnswer { id: call.id, response: Some(response) }
    }
}

#[tonic::async_trait]
impl Kv for Service {
    async fn validate(
        &self,
        _: Request<v1::ValidateRequest>,
    ) -> Result<Response<v1::ValidateResponse>, Status> {
        Ok(Response::new(v1::ValidateResponse {
            header: Some(Default::default()),
            unchanged: false,
        }))
    }

    async fn step(
        &self,
        _: Request<v1::StepRequest>,
    ) -> Result<Response<v1::StepResponse>, Status> {
        Err(Status::unimplemented("no part of these tests"))
    }

    async fn transactions(
        &self,
        _: Request<v1::TransactionsRequest>,
    ) -> Result<Response<v1::TransactionsResponse>, Status> {
        Err(Status::unimplemented("no part of these tests"))
    }

    async fn get(
        &self,
        request: Request<v1::GetRequest>,
    ) -> Result<Response<v1::GetResponse>, Status> {
        let (from, reply) = self.read(convert::read_of_get(request.into_inner())).await?;
        convert::get_response(from, reply).map(Response::new).map_err(refused)
    }
    async fn batch_get(
        &self,
        request: Request<v1::BatchGetRequest>,
    ) -> Result<Response<v1::BatchGetResponse>, Status> {
        let (from, reply) = self.read(convert::read_of_batch_get(request.into_inner())).await?;
        convert::batch_get_response(from, reply).map(Response::new).map_err(refused)
    }
    async fn put(&self, _: Request<v1::PutRequest>) -> Result<Response<v1::PutResponse>, Status> {
        Err(Status::unimplemented("the client sends Write"))
    }
    async fn delete(
        &self,
        _: Request<v1::DeleteRequest>,
    ) -> Result<Response<v1::DeleteResponse>, Status> {
        Err(Status::unimplemented("the client sends Write"))
    }
    async fn delete_range(
        &self,
        _: Request<v1::DeleteRangeRequest>,
    ) -> Result<Response<v1::DeleteRangeResponse>, Status> {
        Err(Status::unimplemented("the client sends Write"))
    }
    async fn delete_prefix(
        &self,
        _: Request<v1::DeletePrefixRequest>,
    ) -> Result<Response<v1::DeletePrefixResponse>, Status> {
        Err(Status::unimplemented("the client sends Write"))
    }
    type ScanStream = BoxStream<'static, Result<v1::ScanResponse, Status>>;
    async fn scan(
        &self,
        request: Request<v1::ScanRequest>,
    ) -> Result<Response<Self::ScanStream>, Status> {
        let (from, reply) = self.read(convert::read_of_scan(request.into_inner())).await?;
        let page = convert::scan_response(from, reply).map_err(refused);
        Ok(Response::new(stream::once(async { page }).boxed()))
    }
    type ChangesStream = BoxStream<'static, Result<v1::ChangesResponse, Status>>;
    async fn changes(
        &self,
        request: Request<v1::ChangesRequest>,
    ) -> Result<Response<Self::ChangesStream>, Status> {
        let asked = convert::read_of_changes(request.into_inner()).map_err(refused)?;
        let (at, changes) = asked.body;
        let asked = convert::Asked {
            route: asked.route,
            body: (ReadLevel::Snapshot(at), Read::Changes(changes)),
        };
        let (from, reply) = self.read(Ok(asked)).await?;
        let page = convert::changes_response(from, reply).map_err(refused);
        Ok(Response::new(stream::once(async { page }).boxed()))
    }
    async fn write(
        &self,
        request: Request<v1::WriteRequest>,
    ) -> Result<Response<v1::WriteResponse>, Status> {
        let asked = convert::write_of(request.into_inner()).map_err(refused)?;
        let route = asked.route.expect("routed");
        let (_, reply) = self
            .node
            .commit(route, asked.body.into(), Vec::new(), TIME)
            .await
            .map_err(|error| to_status(&error))?;
        convert::write_response(self.from(route), &reply).map(Response::new).map_err(refused)
    }
    async fn open_session(
        &self,
        request: Request<v1::OpenSessionRequest>,
    ) -> Result<Response<v1::OpenSessionResponse>, Status> {
        let route = convert::route_from(request.into_inner().route.expect("routed"));
        let session =
            self.node.send(OpenSession { route }, TIME).await.map_err(|error| to_status(&error))?;
        Ok(Response::new(convert::open_session_response(self.from(route), session)))
    }
    async fn clock(
        &self,
        request: Request<v1::ClockRequest>,
    ) -> Result<Response<v1::ClockResponse>, Status> {
        let request = request.into_inner();
        if request.advance_to == 0 {
            let (from, reply) = self.read(convert::read_of_clock(&request)).await?;
            return Ok(Response::new(convert::clock_response(from, reply.clock, reply.age_ms)));
        }
        let route = convert::route_from(request.route.expect("routed"));
        let clock = self
            .node
            .send(AdvanceClock { route, to: Version(request.advance_to) }, TIME)
            .await
            .map_err(|error| to_status(&error))?;
        Ok(Response::new(convert::clock_response(self.from(route), clock, 0)))
    }
    type StreamStream = BoxStream<'static, Result<v1::StreamResponse, Status>>;
    async fn stream(
        &self,
        request: Request<Streaming<v1::StreamRequest>>,
    ) -> Result<Response<Self::StreamStream>, Status> {
        let service = self.clone();
        let streams = self.streams.clone();
        let calls = request
            .into_inner()
            .take_while(|message| std::future::ready(message.is_ok()))
            .flat_map(move |message| {
                let calls = message.expect("taken while it is fine").calls;
                streams.messages.fetch_add(1, Ordering::SeqCst);
                streams.calls.fetch_add(calls.len() as u32, Ordering::SeqCst);
                stream::iter(calls)
            });
        let answers = calls
            .map(move |call| service.clone().answer(call))
            .buffer_unordered(1024)
            .ready_chunks(64);
        Ok(Response::new(answers.map(|answers| Ok(v1::StreamResponse { answers })).boxed()))
    }
}

#[tonic::async_trait]
impl ClusterApi for Service {
    async fn status(
        &self,
        _: Request<v1::StatusRequest>,
    ) -> Result<Response<v1::StatusResponse>, Status> {
        let status = self.node.send(GetStatus, TIME).await.map_err(|error| to_status(&error))?;
        Ok(Response::new(v1::StatusResponse { status: Some((&status).into()) }))
    }
    async fn nodes(
        &self,
        _: Request<v1::NodesRequest>,
    ) -> Result<Response<v1::NodesResponse>, Status> {
        Err(Status::unimplemented("the client asks for Partitions"))
    }
    async fn partitions(
        &self,
        _: Request<v1::PartitionsRequest>,
    ) -> Result<Response<v1::PartitionsResponse>, Status> {
        let map = self.node.send(GetMap, TIME).await.map_err(|error| to_status(&error))?;
        let mut response = Response::new(convert::partitions_response(&map, &BTreeMap::new()));
        let cluster = ClusterId::default().to_string().parse().expect("a UUID is text");
        response.metadata_mut().insert(CLUSTER_METADATA, cluster);
        Ok(response)
    }
    async fn transfer_leader(
        &self,
        request: Request<v1::TransferLeaderRequest>,
    ) -> Result<Response<v1::TransferLeaderResponse>, Status> {
        let v1::TransferLeaderRequest { partition_id, to_node_id, .. } = request.into_inner();
        let moved = self
            .node
            .send(
                TransferLeader { partition: PartitionId(partition_id), to: NodeId(to_node_id) },
                TIME,
            )
            .await;
        moved
            .map(|()| Response::new(v1::TransferLeaderResponse {}))
            .map_err(|error| to_status(&error))
    }

    async fn join(
        &self,
        _: Request<v1::JoinRequest>,
    ) -> Result<Response<v1::JoinResponse>, Status> {
        Err(Status::unimplemented("no part of these tests"))
    }

    async fn change_replicas(
        &self,
        _: Request<v1::ChangeReplicasRequest>,
    ) -> Result<Response<v1::ChangeReplicasResponse>, Status> {
        Err(Status::unimplemented("no part of these tests"))
    }

    async fn decommission(
        &self,
        _: Request<v1::DecommissionRequest>,
    ) -> Result<Response<v1::DecommissionResponse>, Status> {
        Err(Status::unimplemented("no part of these tests"))
    }

    async fn remove_node(
        &self,
        _: Request<v1::RemoveNodeRequest>,
    ) -> Result<Response<v1::RemoveNodeResponse>, Status> {
        Err(Status::unimplemented("no part of these tests"))
    }

    async fn readmit(
        &self,
        _: Request<v1::ReadmitRequest>,
    ) -> Result<Response<v1::ReadmitResponse>, Status> {
        Err(Status::unimplemented("no part of these tests"))
    }

    async fn readmissions(
        &self,
        _: Request<v1::ReadmissionsRequest>,
    ) -> Result<Response<v1::ReadmissionsResponse>, Status> {
        Err(Status::unimplemented("no part of these tests"))
    }

    async fn replication(
        &self,
        _: Request<v1::ReplicationRequest>,
    ) -> Result<Response<v1::ReplicationResponse>, Status> {
        Err(Status::unimplemented("no part of these tests"))
    }

    async fn set_replicas(
        &self,
        _: Request<v1::SetReplicasRequest>,
    ) -> Result<Response<v1::SetReplicasResponse>, Status> {
        Err(Status::unimplemented("no part of these tests"))
    }
}

/// The outcome of a connection attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LinkState {
    Works,
    Refused,
    /// The connection is accepted, but no data is ever sent.
    Silent,
    /// Nothing comes back, not even a refusal.
    Lost,
}

/// A network in memory: every dialed pipe is served by the node at that address.
pub(super) struct Pipes {
    cluster: Cluster,
    pub(super) line: Mutex<LinkState>,
    /// Overrides `line` for individual addresses.
    pub(super) lines: Mutex<BTreeMap<String, LinkState>>,
    /// Addresses that lead to a node but are not in any map.
    pub(super) tunnels: Mutex<BTreeMap<String, NodeId>>,
    /// The number of calls that a node has forwarded to another node.
    pub(super) passed_on: Arc<AtomicU32>,
    /// A node that is cut off from the others. New calls that are forwarded from or to it are never
    /// answered.
    pub(super) cut_off: Arc<Mutex<Option<NodeId>>>,
    pub(super) streams: Arc<Streams>,
    pub(super) dialed: AtomicU32,
    /// Notified on each connection attempt.
    dialing: tokio::sync::Notify,
    /// The server ends of connections that never respond. They are stored here to keep them open.
    silent: Mutex<Vec<DuplexStream>>,
    /// The tasks that copy bytes between the ends of each connection. Aborting one breaks its
    /// connection.
    carrying: Mutex<Vec<tokio::task::JoinHandle<()>>>,
}

impl Pipes {
    pub(super) fn new(cluster: &Cluster) -> Arc<Self> {
        Arc::new(Self {
            cluster: cluster.clone(),
            line: Mutex::new(LinkState::Works),
            lines: Mutex::default(),
            tunnels: Mutex::default(),
            passed_on: Arc::default(),
            cut_off: Arc::default(),
            streams: Arc::default(),
            dialed: AtomicU32::new(0),
            dialing: tokio::sync::Notify::new(),
            silent: Mutex::default(),
            carrying: Mutex::default(),
        })
    }

    pub(super) fn dial(self: &Arc<Self>) -> Arc<dyn Dial> {
        Arc::new(Dialer(Arc::clone(self)))
    }

    pub(super) fn break_all(&self) {
        self.carrying.lock().drain(..).for_each(|carrying| carrying.abort());
    }
}

/// A node's service that forwards calls addressed to another node.
#[derive(Clone)]
struct PassingOn<S> {
    entry: Entry,
    nodes: [S; NODES.len()],
    passed_on: Arc<AtomicU32>,
}

impl<S: NamedService> NamedService for PassingOn<S> {
    const NAME: &'static str = S::NAME;
}

impl<S: tower::Service<http::Request<Body>>> tower::Service<http::Request<Body>> for PassingOn<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, std::future::Pending<Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let meant = request
            .headers()
            .get(NODE_METADATA)
            .map(|node| node.to_str().expect("text").parse().expect("a number"));
        let to = meant.map_or(self.entry.own, NodeId);
        self.passed_on.fetch_add(u32::from(to != self.entry.own), Ordering::SeqCst);
        let at = NODES.iter().position(|node| *node == to).expect("a node of this cluster");
        if !self.entry.reaches(to) {
            return Either::Right(std::future::pending());
        }
        Either::Left(self.nodes[at].call(request))
    }
}

struct Dialer(Arc<Pipes>);

impl Dial for Dialer {
    fn dial(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        let pipes = Arc::clone(&self.0);
        Box::pin(async move {
            pipes.dialed.fetch_add(1, Ordering::SeqCst);
            pipes.dialing.notify_one();
            let line = pipes.lines.lock().get(&addr).copied().unwrap_or(*pipes.line.lock());
            match line {
                LinkState::Refused => return Err(io::ErrorKind::ConnectionRefused.into()),
                LinkState::Lost => return std::future::pending().await,
                LinkState::Works | LinkState::Silent => {}
            }

            let (near, far) = tokio::io::duplex(64 * 1024);
            if line == LinkState::Silent {
                pipes.silent.lock().push(far);
                return Ok(Box::new(near) as Box<dyn Io>);
            }

            let mut middle = far;
            let (mut other, end) = tokio::io::duplex(64 * 1024);
            let carrying = tokio::spawn(async move {
                drop(tokio::io::copy_bidirectional(&mut middle, &mut other).await)
            });
            pipes.carrying.lock().push(carrying);

            let own = pipes.tunnels.lock().get(&addr).copied().unwrap_or_else(|| node_at(&addr));
            let entry = Entry { own, cut_off: pipes.cut_off.clone() };
            let service = |id| Service {
                id,
                node: Arc::new(pipes.cluster.node(id)),
                streams: pipes.streams.clone(),
                entry: entry.clone(),
            };
            let kv = |id| {
                KvServer::new(service(id))
                    .max_decoding_message_size(kontiki_types::limits::MESSAGE_BYTES_MAX)
                    .max_encoding_message_size(kontiki_types::limits::MESSAGE_BYTES_MAX)
            };
            let kvs = NODES.map(kv);

            let clusters = NODES.map(|id| ClusterServer::new(service(id)));
            let accesses = NODES.map(|_| AccessServer::new(access::Open));
            let passed_on = &pipes.passed_on;
            let server = tonic::transport::Server::builder()
                .add_service(PassingOn {
                    entry: entry.clone(),
                    nodes: kvs,
                    passed_on: passed_on.clone(),
                })
                .add_service(PassingOn {
                    entry: entry.clone(),
                    nodes: accesses,
                    passed_on: passed_on.clone(),
                })
                .add_service(PassingOn { entry, nodes: clusters, passed_on: passed_on.clone() });
            let incoming =
                stream::once(async move { Ok::<_, io::Error>(end) }).chain(stream::pending());
            tokio::spawn(
                async move { server.serve_with_incoming(incoming).await.expect("serves") },
            );
            Ok(Box::new(near) as Box<dyn Io>)
        })
    }
}

pub(super) async fn connect(pipes: &Arc<Pipes>) -> Client {
    Client::connect_by(pipes.dial(), NODES.map(addr), options()).await.expect("connects")
}

#[tokio::test(start_paused = true)]
async fn the_api_works_over_grpc() {
    let cluster = Cluster::new(&["d", "m"]);
    cluster.lead(2, Some(2));
    let client = connect(&Pipes::new(&cluster)).await;
    for key in ["a", "b", "c", "d", "n"] {
        client.put(key, key).await.expect("written");
    }

    cluster.split(2, "b", 9);
    cluster.lead(9, Some(3));
    assert_eq!(client.get("b").await.expect("read").expect("there").value, "b");

    let rows = client.batch_get(["n", "x", "a"], ReadLevel::Linearizable).await.expect("read");
    assert_eq!(
        rows.iter().map(|row| row.as_ref().map(|row| row.key.clone())).collect::<Vec<_>>(),
        [Some("n".into()), None, Some("a".into())]
    );

    let scan = client.scan(ScanOptions::all().page(2, u32::MAX).reverse());
    let keys: Vec<_> = scan.map_ok(|row| row.key).try_collect().await.expect("scans");
    assert_eq!(keys, ["n", "d", "c", "b", "a"]);

    let version = client.get("a").await.expect("read").expect("there").version;
    client.write(WriteBatch::new().if_version("a", version).put("a", "2")).await.expect("holds");
    let error = client
        .write(WriteBatch::new().if_version("a", version).put("a", "3"))
        .await
        .expect_err("does not");
    assert!(
        matches!(error.reject(), Some(Reject::ConditionFailed { key, .. }) if key == "a"),
        "{error}"
    );

    let large = Bytes::from(vec![7u8; 1024 * 1024]);
    client.put("large", large.clone()).await.expect("1 MiB");
    assert_eq!(client.get("large").await.expect("read").expect("there").value, large);
    assert!(client.delete("d").await.expect("deleted").existed);
    assert_eq!(client.delete_all().await.expect("deleted"), 5);

    client.transfer_leader(PartitionId(3), NodeId(2)).await.expect("moved");
    assert!(client.status().await.expect("told").iter().all(|(_, status)| status.is_ok()));
}

pub(super) fn the_write() -> (Route, Write<Bytes>) {
    let epoch = Epoch { conf: 1, bounds: 1 };
    let session = SessionId { partition: PartitionId(2), opened: Version(1) };
    let request = Some(RequestId { session, sequence: 1, acknowledged_below: 1 });
    let ops = vec![Op::Put { key: internal("k"), value: "v".into() }];
    (Route { partition: PartitionId(2), epoch }, Write { epoch, request, conditions: vec![], ops })
}

#[tokio::test(start_paused = true)]
async fn what_was_never_sent_is_not_in_doubt_and_the_breaker_saves_the_dials() {
    let pipes = Pipes::new(&Cluster::new(&[]));
    *pipes.line.lock() = LinkState::Refused;
    let options = ClientOptions { breaker_failures: 3, ..options() };
    let remote = Remote::new("node-1:7601", pipes.dial(), &options).expect("an address");
    let (route, write) = the_write();
    for round in 0..20 {
        let error = remote
            .commit(route, write.clone().into(), Vec::new(), TIME)
            .await
            .expect_err("refused");
        assert!(matches!(error, CallError::Retry(Retry::Unavailable { .. })), "{round}: {error}");
        assert!(error.to_string().contains("node-1:7601"), "{error}");
        assert!(
            error.to_string().to_lowercase().contains("connection refused"),
            "{round}: {error}"
        );
    }
    assert_eq!(pipes.dialed.load(Ordering::SeqCst), 3, "then its breaker is open");
    assert!(!remote.is_reachable());
    *pipes.line.lock() = LinkState::Works;
    tokio::time::advance(options.breaker_open).await;
    remote.send(GetMap, TIME).await.expect("the probe goes through");
    assert!(remote.is_reachable());
}

#[tokio::test(start_paused = true)]
async fn an_invalid_address_fails_every_call_with_the_reason_and_forwards_none() {
    let pipes = Pipes::new(&Cluster::new(&[]));
    let remote = Remote::of_client("node-1", pipes.dial(), &options(), Default::default(), None);
    for _ in 0..2 {
        let error = remote.send(GetMap, TIME).await.expect_err("no port");
        assert!(matches!(error, CallError::Reject(Reject::Invalid { .. })), "{error}");
        assert!(error.to_string().contains("`node-1` has no port"), "{error}");
        tokio::time::advance(Duration::from_secs(60)).await;
    }
    assert!(!remote.is_reachable());
    assert!(remote.variant(crate::endpoint::Variant::Toward(NodeId(2))).is_none());
    assert_eq!(pipes.dialed.load(Ordering::SeqCst), 0);
}

#[tokio::test(start_paused = true)]
async fn silence_and_broken_connections_leave_a_write_in_doubt_and_a_read_not() {
    let cluster = Cluster::new(&[]);
    let pipes = Pipes::new(&cluster);
    *pipes.line.lock() = LinkState::Silent;
    let remote = Remote::new("node-1:7601", pipes.dial(), &options()).expect("an address");
    let (route, write) = the_write();
    let start = Instant::now();
    let error = remote
        .commit(route, write.clone().into(), Vec::new(), Duration::from_millis(400))
        .await
        .expect_err("silence");
    assert!(matches!(error, CallError::Ambiguous(_)), "{error}");
    assert!(start.elapsed() <= Duration::from_millis(500), "{:?}", start.elapsed());
    let error = remote
        .read(route, ReadLevel::Linearizable, Read::Clock, Duration::from_millis(400))
        .await
        .expect_err("silence");
    assert!(matches!(error, CallError::Retry(Retry::Unavailable { .. })), "{error}");
    // Pings go unanswered, so the connection is closed long before the call's timeout.
    let error = remote
        .commit(route, write.clone().into(), Vec::new(), Duration::from_secs(60))
        .await
        .expect_err("dead");
    assert!(matches!(error, CallError::Ambiguous(_)), "{error}");
    assert!(start.elapsed() < Duration::from_secs(10), "{:?}", start.elapsed());

    *pipes.line.lock() = LinkState::Works;
    let remote = Remote::new("node-1:7601", pipes.dial(), &options()).expect("an address");
    remote.send(GetMap, TIME).await.expect("connected");
    cluster.state().faults.push_back(super::fake::Fault::Hang);
    cluster.state().partitions.get_mut(&PartitionId(2)).expect("there").leader = Some(NodeId(1));
    let writing = tokio::spawn(remote.commit(route, write.into(), Vec::new(), TIME));
    cluster.until(|cluster| !cluster.writes_asked().is_empty()).await;
    pipes.break_all();
    let error = writing.await.expect("no panic").expect_err("broken");
    assert!(matches!(error, CallError::Ambiguous(_)), "{error}");
    remote.send(GetMap, TIME).await.expect("connects again");
}

#[tokio::test(start_paused = true)]
async fn a_key_too_large_for_the_error_is_filled_in_again() {
    let cluster = Cluster::new(&[]);
    let client = connect(&Pipes::new(&cluster)).await;
    let key = Bytes::from(vec![b'k'; 16 * 1024]);
    client.put(key.clone(), "1").await.expect("written");
    let error = client
        .write(WriteBatch::new().if_absent(key.clone()).put("k", "2"))
        .await
        .expect_err("it is there");
    assert!(
        matches!(error.reject(), Some(Reject::ConditionFailed { key: told, .. }) if *told == key),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn addresses_that_cannot_be_are_named_at_once() {
    for (bad, word) in [("no-port", "no port"), ("a b:1", "host:port")] {
        let error = Client::connect([bad]).await.expect_err("not an address");
        assert_eq!(error.kind(), ErrorKind::Config);
        assert!(error.to_string().contains(word) && error.to_string().contains(bad), "{error}");
    }
    let none: [&str; 0] = [];
    assert_eq!(Client::connect(none).await.expect_err("nothing").kind(), ErrorKind::Config);
}

#[tokio::test(start_paused = true)]
async fn connecting_waits_for_a_cluster_that_comes_up_and_gives_up_in_time() {
    let cluster = Cluster::new(&[]);
    let pipes = Pipes::new(&cluster);
    *pipes.line.lock() = LinkState::Refused;
    let start = Instant::now();
    let error = Client::connect_by(pipes.dial(), NODES.map(addr), options())
        .await
        .expect_err("nobody there");
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(start.elapsed() <= options().timeout);
    let connecting = tokio::spawn({
        let pipes = Arc::clone(&pipes);
        async move { connect(&pipes).await }
    });
    let dialed = pipes.dialed.load(Ordering::SeqCst);
    while pipes.dialed.load(Ordering::SeqCst) < dialed + 3 {
        pipes.dialing.notified().await;
    }
    *pipes.line.lock() = LinkState::Works;
    let client = connecting.await.expect("connects");
    assert_eq!(client.map().partitions.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_client_of_one_node_hears_of_those_that_come_later() {
    let cluster = Cluster::new(&[]);
    let mut alone = cluster.map();
    alone.nodes.retain(|node| node.id == NodeId(1));
    cluster.state().old_maps.insert(NodeId(1), alone);
    let pipes = Pipes::new(&cluster);
    let client =
        Client::connect_by(pipes.dial(), [addr(NodeId(1))], options()).await.expect("connects");
    assert_eq!(client.map().nodes.len(), 1);
    cluster.state().old_maps.clear();
    let informed = async {
        while client.map().nodes.len() < 3 {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), informed).await.expect("it asks by itself");
    cluster.state().down.insert(NodeId(1));
    cluster.lead(2, Some(2));
    client.put("k", "v").await.expect("somebody else is known");
    drop(client);
    let given = cluster.state().maps_given;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(cluster.state().maps_given <= given + 1, "nobody asks for a client that is gone");
}
