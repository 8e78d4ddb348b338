//! The other nodes reach one node through a relay that tampers with snapshots. It corrupts,
//! reorders, cuts off and duplicates a large chunk, once each, and forwards everything else
//! unchanged. The node rejects the bad snapshot transfers, receives correct ones, and ends up with
//! all the data.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::{poll_fn, ready};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, Stream, StreamExt};
use kontiki_proto::v1::peer_client::PeerClient;
use kontiki_proto::v1::peer_server::{Peer, PeerServer};
use kontiki_proto::v1::{self, Envelope};
use kontiki_tests::bulk::{Bulk, VALUE_BYTES};
use kontiki_tests::ports::free_addr;
use kontiki_tests::processes::{Cluster, Server};
use kontiki_tests::program;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::NamedService;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use super::{Load, cuts, holders, is_redundant, metric, until};

/// A size limit that exceeds any message between nodes.
const MESSAGE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// A way to tamper with one chunk.
#[derive(Clone, Copy, Debug)]
enum Harm {
    Changed,
    Exchanged,
    CutOff,
    Repeated,
}

/// The kinds of tampering that have yet to be applied.
type Harms = Arc<Mutex<VecDeque<Harm>>>;

#[derive(Clone)]
struct Relay {
    node: Channel,
    harms: Harms,
}

impl Relay {
    /// Starts a relay that listens at `addr` and forwards to the node at the address `node`. That
    /// node need not be running yet.
    fn start(addr: &str, node: &str, harms: Harms) {
        let node =
            Channel::from_shared(format!("http://{node}")).expect("an address").connect_lazy();
        let peer = PeerServer::new(Self { node: node.clone(), harms });
        let server = tonic::transport::Server::builder()
            .add_service(
                peer.max_decoding_message_size(MESSAGE_BYTES_MAX)
                    .max_encoding_message_size(MESSAGE_BYTES_MAX),
            )
            .add_service(Through::<true>(node.clone()))
            .add_service(Through::<false>(node))
            .serve(addr.parse().expect("an address"));
        tokio::spawn(server);
    }

    fn peer(&self) -> PeerClient<Channel> {
        let client = PeerClient::new(self.node.clone());
        client
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }
}

type Answers<T> = BoxStream<'static, Result<T, Status>>;

/// Returns the messages of a request stream, ignoring errors.
fn messages<T: Send + 'static>(
    request: Request<Streaming<T>>,
) -> impl Stream<Item = T> + Send + 'static {
    request.into_inner().filter_map(|message| ready(message.ok()))
}

#[tonic::async_trait]
impl Peer for Relay {
    type ConverseStream = Answers<v1::PeerAnswers>;
    type AppendStream = Answers<Envelope>;
    type SnapshotStream = Answers<Envelope>;

    async fn converse(
        &self,
        request: Request<Streaming<v1::PeerCalls>>,
    ) -> Result<Response<Self::ConverseStream>, Status> {
        Ok(self.peer().converse(messages(request)).await?.map(StreamExt::boxed))
    }

    async fn append(
        &self,
        request: Request<Streaming<Envelope>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        Ok(self.peer().append(messages(request)).await?.map(StreamExt::boxed))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<Envelope>>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let harmed = harmed(messages(request), self.harms.clone());
        Ok(self.peer().snapshot(harmed).await?.map(StreamExt::boxed))
    }

    async fn open_replica(
        &self,
        request: Request<v1::OpenReplicaRequest>,
    ) -> Result<Response<v1::OpenReplicaResponse>, Status> {
        self.peer().open_replica(request.into_inner()).await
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
        request: Request<v1::PingRequest>,
    ) -> Result<Response<v1::PingResponse>, Status> {
        self.peer().ping(request.into_inner()).await
    }
}

/// Applies the next kind of tampering to the first large chunk of a snapshot transfer.
fn harmed(
    messages: impl Stream<Item = Envelope> + Send + 'static,
    harms: Harms,
) -> impl Stream<Item = Envelope> + Send + 'static {
    let mut is_done = false;
    let mut held = None;
    // A `None` ends the stream.
    let pass = move |mut message: Envelope| {
        let is_large =
            message.attachments.first().is_some_and(|rows| rows.len() as u64 >= VALUE_BYTES);
        let harm =
            if is_large && !is_done { harms.lock().expect("no panic").pop_front() } else { None };
        is_done |= harm.is_some();

        let passed = match harm {
            None => [Some(message), held.take()].into_iter().flatten().map(Some).collect(),
            Some(Harm::Changed) => {
                let mut rows = message.attachments[0].to_vec();
                rows[VALUE_BYTES as usize / 2] ^= 1;
                message.attachments[0] = Bytes::from(rows);
                vec![Some(message)]
            }
            Some(Harm::Exchanged) => {
                held = Some(message);
                Vec::new()
            }
            Some(Harm::CutOff) => vec![None],
            Some(Harm::Repeated) => vec![Some(message.clone()), Some(message)],
        };
        stream::iter(passed)
    };
    messages.flat_map(pass).take_while(|message| ready(message.is_some())).filter_map(ready)
}

/// A service that is forwarded without decoding: `Kv` if `IS_KV` is true, and otherwise `Cluster`.
#[derive(Clone)]
struct Through<const IS_KV: bool>(Channel);

impl NamedService for Through<true> {
    const NAME: &'static str = v1::kv_server::SERVICE_NAME;
}

impl NamedService for Through<false> {
    const NAME: &'static str = v1::cluster_server::SERVICE_NAME;
}

impl<const IS_KV: bool> Service<http::Request<Body>> for Through<IS_KV> {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let mut node = self.0.clone();
        let passed = async move {
            poll_fn(|context| node.poll_ready(context)).await?;
            node.call(request).await
        };
        passed
            .map(|answer| {
                Ok(answer
                    .unwrap_or_else(|error| Status::unavailable(error.to_string()).into_http()))
            })
            .boxed()
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(
    not(optimised),
    ignore = "it keeps even optimised nodes busy against real deadlines: make test-all"
)]
async fn chunks_that_are_changed_exchanged_cut_off_or_repeated_on_the_way_do_no_harm() {
    let mut cluster = Cluster::start(3, cuts()).await;
    let load = Load::start(&cluster).await;
    let bulk = Bulk::put(&load.client, 12).await;
    let harms: Harms =
        Arc::new(Mutex::new([Harm::Changed, Harm::Exchanged, Harm::CutOff, Harm::Repeated].into()));
    let addr = free_addr();
    let server = Server::joining(cluster.folder(), 4, &cluster.addrs()).with("--advertise", &addr);
    Relay::start(&addr, server.addr(), harms.clone());
    cluster.add(server).await;
    program::run_at(&cluster.addrs()[..3], &["node", "decommission", "3"]).await.expect_ok();
    until("node 4 holds what node 3 held", &cluster, &load.client, |map| {
        is_redundant(map, 3) && holders(map) == [1, 2, 4].into()
    })
    .await;
    let left = harms.lock().expect("no panic").len();
    assert_eq!(left, 0, "so many harms were not done: this shows little");
    let failed = metric(cluster.node(4), "kontiki_snapshot_failures_total").await;
    assert!(failed >= 3, "only {failed} transfers broke");
    bulk.check_and_remove(&load.client).await;
    load.end().await;
}
