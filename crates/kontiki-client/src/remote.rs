//! The endpoint for a remote node, using gRPC over one HTTP/2 connection. The first call opens the
//! connection, pings keep it alive, and a later call reopens it if it was closed.
//!
//! ```text
//!   calls ──> breaker ──> pipeline   small calls share a stream           ──> connection
//!                    └──> a separate gRPC call                            ──>
//!             silence     distinguishes an unresponsive node from a slow one
//! ```

mod breaker;
mod calls;
mod large_reads;
mod observe;
mod pipeline;
mod requests;
mod silence;
mod watch;
mod wrong_server;

use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use hyper_util::rt::TokioIo;
use kontiki_proto::v1::kv_client::KvClient;
use kontiki_proto::v1::pinned_client::PinnedClient;
use kontiki_proto::v1::stream_answer::Response as Answered;
use kontiki_proto::v1::stream_call::Request as Question;
use kontiki_proto::v1::{ScanRequest, ScanResponse};
use kontiki_proto::{
    ATTEMPT_METADATA, CALLER_METADATA, CLUSTER_METADATA, NODE_METADATA, ROWS_BYTES_METADATA, error,
};
use kontiki_types::limits::MESSAGE_BYTES_MAX;
use kontiki_types::{CallError, ClusterId, NodeId, PartitionId, Reject, address};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::io::InspectReader;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::transport::{Channel, Uri};
use tonic::{Code, Request, Response, Status, Streaming};
use tower::service_fn;

use self::breaker::{Breaker, Outcome};
use self::large_reads::LargeReads;
use self::pipeline::{CallContext, CallStream, Pipeline, SMALL_BYTES_MAX, Submitted, partition_of};
use self::silence::Silence;
use self::wrong_server::Greeting;
use crate::dial::activity::{Activity, unless_stalled};
use crate::dial::connector::Connector;
use crate::dial::home::Home;
use crate::dial::http2::Http2;
use crate::dial::monitor::{KeepAlive, Monitored};
use crate::dial::{Dial, secured};
use crate::endpoint::{Contact, Endpoint};
use crate::options::ClientOptions;
use crate::places::{Place, Places};

/// How long after the caller's deadline gRPC's own timeout fires. The slack lets this client's
/// timeout fire first, because this client's error names the cause.
const GRPC_TIMEOUT_SLACK: Duration = Duration::from_millis(100);

/// The number of a partition's reads that are in flight as separate gRPC calls. So many large
/// responses fill the connection's flow-control window. HTTP/2 interleaves them, so if a burst were
/// sent at once, all its reads would finish late, and most would time out.
const SEPARATE_READS_MAX: usize = 128;

/// The id of the cluster that a client is connected to. It arrives with the first partition map and
/// is sent with every later call. If a node of another cluster, such as a restored one, takes over
/// the address, that node rejects the call.
#[derive(Clone, Debug, Default)]
pub(crate) struct KnownCluster(Arc<OnceLock<ClusterId>>);

impl KnownCluster {
    fn get(&self) -> Option<ClusterId> {
        self.0.get().copied()
    }

    /// Creates a value that is already set if `cluster` is given.
    pub(crate) fn is(cluster: Option<ClusterId>) -> Self {
        Self(Arc::new(cluster.map_or_else(OnceLock::new, OnceLock::from)))
    }

    fn learn(&self, metadata: &MetadataMap) {
        let said =
            metadata.get(CLUSTER_METADATA).and_then(|value| ClusterId::parse(value.to_str().ok()?));
        if let Some(cluster) = said {
            // Keep the first cluster id that was received. Nodes of any other cluster reject this
            // client's calls.
            let _ = self.0.set(cluster);
        }
    }
}

/// The endpoint for one remote node, over gRPC. Cheap to clone.
#[derive(Clone)]
pub struct Remote {
    node: Arc<Node>,
    known: KnownCluster,
    /// The encoded callers on whose behalf each call is made. Empty if there are none.
    on_behalf: Bytes,
    /// The limit up to which data transfers may extend a call beyond its timeout. With `None`,
    /// calls are not extended.
    deadline: Option<Instant>,
    /// Whether a follower may serve linearizable gets.
    allows_follower: bool,
    /// The node in this process, which learns what the responses to writes show to be committed.
    local: Option<Arc<dyn Endpoint>>,
}

/// The state that all calls to the node share.
struct Node {
    addr: Arc<str>,
    /// The final destination of the calls, if the node at `addr` is only a proxy.
    behind: Option<NodeId>,
    kv: KvClient<Channel>,
    /// Carries the calls of the other services.
    channel: Channel,
    pipeline: Pipeline,
    /// Large requests have a stream of their own, so that they do not delay the small ones.
    bulk_pipeline: Pipeline,
    large_reads: LargeReads,
    separate_reads: Places,
    watches: Mutex<Weak<watch::WatchStream>>,
    breaker: Mutex<Breaker>,
    last: LastCall,
    silence: Silence,
    greeting: Greeting,
    /// The last connection error.
    unreached: Mutex<Option<CallError>>,
    /// The endpoints that reach other nodes through this node.
    onward: Mutex<BTreeMap<NodeId, Arc<Node>>>,
    /// The runtime of the connection. The readers of its streams run there too.
    home: Arc<Home>,
}

/// Whether the last call reached the node.
#[derive(Default)]
struct LastCall(AtomicU8);

impl LastCall {
    const REACHED: u8 = 1;
    const UNREACHED: u8 = 2;

    fn note(&self, outcome: Outcome) {
        let now = match outcome {
            Outcome::Reached => Self::REACHED,
            Outcome::Unreached => Self::UNREACHED,
            Outcome::Unknown => return,
        };
        if self.0.load(Ordering::Relaxed) != now {
            self.0.store(now, Ordering::Relaxed);
        }
    }

    fn contact(&self) -> Contact {
        match self.0.load(Ordering::Relaxed) {
            Self::REACHED => Contact::Answers,
            Self::UNREACHED => Contact::Silent,
            _ => Contact::Untried,
        }
    }
}

impl Node {
    fn new(
        addr: Arc<str>,
        behind: Option<NodeId>,
        channel: Channel,
        breaker: Breaker,
        silence: Silence,
        home: Arc<Home>,
    ) -> Self {
        Self {
            addr,
            behind,
            kv: KvClient::new(channel.clone())
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX),
            channel,
            pipeline: Pipeline::default(),
            bulk_pipeline: Pipeline::default(),
            large_reads: LargeReads::default(),
            separate_reads: Places::new(SEPARATE_READS_MAX),
            watches: Mutex::default(),
            breaker: Mutex::new(breaker),
            last: LastCall::default(),
            silence,
            greeting: Greeting::default(),
            unreached: Mutex::default(),
            onward: Mutex::default(),
            home,
        }
    }
}

impl Remote {
    /// Creates an endpoint for the node at `addr`, given as `host:port` or as a URL. It connects on
    /// the first call. Must be called inside a tokio runtime.
    pub fn new(
        addr: &str,
        dial: Arc<dyn Dial>,
        options: &ClientOptions,
    ) -> Result<Self, CallError> {
        let dial = secured(dial, options).map_err(|error| Reject::invalid(error.message()))?;
        Self::over(addr, dial, options)
    }

    /// Like [`Remote::new`], but for a `dial` that already applies the credentials.
    pub(crate) fn over(
        addr: &str,
        dial: Arc<dyn Dial>,
        options: &ClientOptions,
    ) -> Result<Self, CallError> {
        let (addr, uri) = parse_address(addr, options)?;
        Ok(Self::at(addr, uri, dial, options))
    }

    /// Creates an endpoint that shares the cluster id with the others of its client. If the address
    /// is invalid, every call fails with the reason.
    pub(crate) fn of_client(
        addr: &str,
        dial: Arc<dyn Dial>,
        options: &ClientOptions,
        known: KnownCluster,
        local: Option<Arc<dyn Endpoint>>,
    ) -> Arc<dyn Endpoint> {
        let remote = Self::over(addr, Arc::clone(&dial), options).unwrap_or_else(|error| {
            let remote = Self::at(addr, Uri::from_static("http://invalid"), dial, options);
            remote.node.breaker.lock().open_for_good();
            *remote.node.unreached.lock() = Some(error);
            // The router would avoid a silent node, and so never report the reason.
            remote.node.last.note(Outcome::Reached);
            remote
        });
        Arc::new(Self { known, local, ..remote })
    }

    fn at(addr: &str, uri: Uri, dial: Arc<dyn Dial>, options: &ClientOptions) -> Self {
        let activity = Arc::<Activity>::default();
        let greeting = Greeting::default();
        activity.enable_reports();

        let keep_alive = KeepAlive::new(options.keep_alive_interval, options.keep_alive_timeout);
        let connector = service_fn({
            let connector = Connector::new(dial, addr, options.connect_timeout);
            let activity = activity.clone();
            let greeting = greeting.clone();
            move |_: Uri| {
                let connector = connector.clone();
                let activity = activity.clone();
                let observe = greeting.observe();
                async move {
                    let monitored =
                        Monitored::client(connector.connect().await?, activity, keep_alive);
                    Ok::<_, io::Error>(TokioIo::new(InspectReader::new(monitored, observe)))
                }
            }
        });

        let channel = Http2::CLIENT
            .channel(Channel::builder(uri), keep_alive)
            .connect_with_connector_lazy(connector);
        let silence =
            Silence::new(activity, options.keep_alive_interval + options.keep_alive_timeout);
        let breaker = Breaker::new(options.breaker_failures, options.breaker_open);
        let node = Node {
            greeting,
            ..Node::new(addr.into(), None, channel, breaker, silence, Arc::new(Home::here()))
        };
        let node = Arc::new(node);
        let known = KnownCluster::default();
        let on_behalf = Bytes::new();
        Self { node, known, on_behalf, deadline: None, allows_follower: false, local: None }
    }

    /// Binds this endpoint to `cluster`. A node of another cluster at the same address then rejects
    /// every call.
    #[must_use]
    pub fn in_cluster(self, cluster: ClusterId) -> Self {
        Self { known: KnownCluster::is(Some(cluster)), ..self }
    }

    /// Lets calls exceed their timeouts while data is being transferred, but never run past
    /// `deadline`.
    #[must_use]
    pub fn yielding_until(self, deadline: Instant) -> Self {
        Self { deadline: Some(deadline), ..self }
    }

    /// Builds a request with its timeout, the callers on whose behalf it is made, and the metadata
    /// of [`Remote::addressed`].
    pub(crate) fn request<T>(&self, message: T, timeout: Duration) -> Request<T> {
        let mut request = self.addressed(message);
        if let Some(deadline) = self.deadline {
            // gRPC's own timeout includes transfer time, on both client and server. Derive that
            // timeout from the call's deadline, and send the attempt's timeout as metadata.
            let left = deadline.saturating_duration_since(Instant::now());
            request.set_timeout(if left > timeout { left + GRPC_TIMEOUT_SLACK } else { timeout });
            let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX).max(1);
            request.metadata_mut().insert(ATTEMPT_METADATA, timeout_ms.into());
        } else {
            request.set_timeout(timeout);
        }
        if !self.on_behalf.is_empty() {
            request
                .metadata_mut()
                .insert_bin(CALLER_METADATA, MetadataValue::from_bytes(&self.on_behalf));
        }
        observe::add_context(request.metadata_mut());
        request
    }

    /// Builds a request with the cluster id and, if the request is to be forwarded, the destination
    /// node.
    fn addressed<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(node) = self.node.behind {
            request.metadata_mut().insert(NODE_METADATA, node.0.into());
        }
        let known = self.known.get().and_then(|cluster| cluster.to_string().parse().ok());
        if let Some(cluster) = known {
            request.metadata_mut().insert(CLUSTER_METADATA, cluster);
        }
        request
    }

    /// Sends one request, either over the stream that all calls share or as a separate gRPC call.
    async fn ask(
        &self,
        mut question: Question,
        timeout: Duration,
        applies: bool,
    ) -> Result<Answered, CallError> {
        // Pinned here, so that the enclosing future stores this future only once.
        let call = pin!(async {
            let until = self.deadline_for(timeout);
            let mut place = None;
            loop {
                // A call that asks for an explanation (timing reports) must be unary. The
                // explanation arrives in gRPC metadata, which a call on the stream does not have.
                if !kontiki_observe::is_explaining() {
                    let context = CallContext {
                        on_behalf: self.on_behalf.clone(),
                        traceparent: kontiki_observe::traceparent(),
                    };
                    let bytes = question.encoded_len() + context.size_bytes();
                    if let Some(call_stream) = self.call_stream(bytes) {
                        match call_stream
                            .submit(question, context, bytes, (timeout, until), || place = None)
                            .await
                        {
                            Submitted::Sent(result) => return result,
                            Submitted::Unsent(kept) => question = kept,
                        }
                    }
                }

                // Sessions limit the writes. A read waits for a place, and the stream may take it
                // by then.
                if applies || place.is_some() {
                    break;
                }
                place =
                    Box::pin(self.node.separate_reads.take(partition_of(&question), until)).await;
                if place.is_none() {
                    return Err(Status::deadline_exceeded(
                        "the earlier reads have not been answered yet",
                    ));
                }
            }
            // Boxed, to keep the futures of the many calls that use the stream small.
            Box::pin(self.ask_unary(question, time_left(timeout, until))).await
        });
        self.call(timeout, applies, call).await
    }

    /// Returns the time by which a call that begins now must end.
    fn deadline_for(&self, timeout: Duration) -> Instant {
        self.deadline.unwrap_or_else(|| Instant::now() + timeout)
    }

    /// Waits for a place among the reads that are separate gRPC calls.
    async fn take_place(&self, partition: PartitionId, until: Instant) -> Result<Place, CallError> {
        let Node { addr, separate_reads, .. } = self.node.as_ref();
        let too_late = || {
            CallError::unavailable(format!(
                "{addr} has not answered the earlier reads of {partition} yet"
            ))
        };
        separate_reads.take(partition, until).await.ok_or_else(too_late)
    }

    /// Returns the shared stream for a request of this size, if it is open. Otherwise starts
    /// opening it, but only if the cluster id is known, because the id is sent just once, when the
    /// stream is opened.
    fn call_stream(&self, bytes: usize) -> Option<Arc<CallStream>> {
        if !CallStream::takes(bytes) {
            return None;
        }

        let Node { pipeline, bulk_pipeline, kv, home, .. } = self.node.as_ref();
        let pipeline = if bytes <= SMALL_BYTES_MAX { pipeline } else { bulk_pipeline };
        pipeline.call_stream(&home.runtime, |calls| {
            self.known.get()?;
            let mut request = self.addressed(calls);
            request.metadata_mut().insert(ROWS_BYTES_METADATA, SMALL_BYTES_MAX.into());
            Some((kv.clone(), request))
        })
    }

    /// Sends one request as a separate gRPC call.
    async fn ask_unary(&self, question: Question, timeout: Duration) -> Result<Answered, Status> {
        let mut kv = self.node.kv.clone();
        Ok(match question {
            Question::Get(message) => {
                Answered::Get(observe::message(kv.get(self.request(message, timeout)).await?))
            }
            Question::BatchGet(message) => Answered::BatchGet(observe::message(
                kv.batch_get(self.request(message, timeout)).await?,
            )),
            Question::Put(_) | Question::Delete(_) => {
                return Err(Status::internal("the client sends every write as a Write"));
            }
            Question::Write(message) => {
                Answered::Write(observe::message(kv.write(self.request(message, timeout)).await?))
            }
            Question::Validate(message) => Answered::Validate(observe::message(
                kv.validate(self.request(message, timeout)).await?,
            )),
            Question::Step(message) => {
                Answered::Step(observe::message(kv.step(self.request(message, timeout)).await?))
            }
            Question::Pinned(message) => {
                let mut node = PinnedClient::new(self.node.channel.clone())
                    .max_decoding_message_size(usize::MAX);
                Answered::Pinned(observe::message(node.call(self.request(message, timeout)).await?))
            }
            Question::Clock(message) => {
                Answered::Clock(observe::message(kv.clock(self.request(message, timeout)).await?))
            }
            Question::Scan(message) => {
                Answered::Scan(Box::new(self.ask_for_page(*message, timeout).await?))
            }
        })
    }

    /// Reads one page with a separate gRPC call.
    async fn ask_for_page(
        &self,
        message: ScanRequest,
        timeout: Duration,
    ) -> Result<ScanResponse, Status> {
        first_page(self.node.kv.clone().scan(self.request(message, timeout)).await?).await
    }

    /// Replaces an error with an explanation if the error shows that the server is not a Kontiki
    /// node. Use it only for calls that every node implements.
    fn or_wrong_server(&self, status: Status) -> Status {
        match self.node.greeting.explain(&self.node.addr, &status) {
            Some(why) => error::to_status(&Reject::invalid(why).into()),
            None => status,
        }
    }

    /// Runs one call, subject to the circuit breaker and the timeout. `applies` is true for a
    /// write, whose outcome is ambiguous if no response arrives.
    async fn call<T>(
        &self,
        timeout: Duration,
        applies: bool,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, CallError> {
        let Node { addr, breaker, silence, unreached, .. } = self.node.as_ref();
        let since = Instant::now();
        if !breaker.lock().admit(since) {
            return Err(match unreached.lock().clone() {
                Some(lasting @ (CallError::Reject(_) | CallError::Denied(_))) => lasting,
                why => CallError::unavailable(format!(
                    "{addr} could not be reached just now ({}); it is tried again soon (its \
                     circuit breaker is open)",
                    why.map_or_else(String::new, |why| why.to_string())
                )),
            });
        }

        let mut probe = Probe {
            node: &self.node,
            since,
            heard: silence.activity.reads(),
            outcome: Outcome::Unknown,
        };
        let last_transfer = || self.deadline.and(silence.activity.last_transfer());
        match unless_stalled(timeout, self.deadline, last_transfer, call).await {
            Some(Ok(response)) => {
                probe.outcome = Outcome::Reached;
                Ok(response)
            }
            Some(Err(status)) => {
                observe::collect(status.metadata());
                let error = error::from_status(&status, applies);
                // The response came from another cluster, so the intended node was not reached.
                let replaced = matches!(
                    &error,
                    CallError::Reject(Reject::OtherCluster { here, .. })
                        if self.known.get() != Some(*here)
                );
                probe.outcome = if replaced { Outcome::Unreached } else { outcome(&status) };
                if probe.outcome == Outcome::Unreached {
                    *unreached.lock() = Some(error.clone());
                }
                Err(with_addr(addr, error))
            }
            None if applies => Err(CallError::ambiguous(self.too_late(timeout))),
            None => Err(CallError::unavailable(self.too_late(timeout))),
        }
    }

    /// Describes why a call timed out.
    fn too_late(&self, timeout: Duration) -> String {
        let Node { addr, silence, .. } = self.node.as_ref();
        if silence.activity.last_transfer().is_some_and(|last| last.elapsed() < timeout / 2) {
            return format!(
                "data was still moving between here and {addr}; on a slow network, raise the \
                 timeout"
            );
        }
        format!("{addr} did not answer within {} ms", timeout.as_millis())
    }
}

async fn first_page<T>(response: Response<Streaming<T>>) -> Result<T, Status> {
    let page = observe::message(response).message().await?;
    page.ok_or_else(|| Status::unavailable("the stream ended without a page"))
}

/// Returns the error for a response of the wrong type.
fn wrong_response_type(applies: bool) -> CallError {
    error::from_status(&Status::internal("the response type does not match the request"), applies)
}

/// Shortens a timeout that would run past `until`.
fn time_left(timeout: Duration, until: Instant) -> Duration {
    timeout.min(until.saturating_duration_since(Instant::now()))
}

/// Extracts `host:port` from an address, which may be written as a URL, and builds its URI.
fn parse_address<'a>(addr: &'a str, options: &ClientOptions) -> Result<(&'a str, Uri), Reject> {
    let plain = match address::of_https(addr) {
        Some(_) if options.credentials().is_empty() => {
            return Err(Reject::invalid(format!(
                "address `{addr}` asks for TLS, but the client has no credentials; give it a \
                 token, a secret or certificates"
            )));
        }
        Some(plain) => plain,
        None => address::without_url(addr),
    };
    if plain.contains(['/', '@']) {
        return Err(Reject::invalid(format!(
            "address `{addr}` is not host:port; give it as 10.0.0.7:7601"
        )));
    }

    let uri: Uri = format!("http://{plain}").parse().map_err(|error| {
        Reject::invalid(format!(
            "address `{plain}` is not host:port ({error}); give it as 10.0.0.7:7601"
        ))
    })?;
    if uri.port().is_none() {
        return Err(Reject::invalid(format!(
            "address `{plain}` has no port; give it as host:port, such as 10.0.0.7:7601"
        )));
    }
    Ok((plain, uri))
}

/// Derives the node's reachability from a gRPC status. An error sent by the node counts as a
/// response, but a transport timeout does not.
fn outcome(status: &Status) -> Outcome {
    match status.code() {
        _ if !status.details().is_empty() => Outcome::Reached,
        Code::Unavailable | Code::Unknown => Outcome::Unreached,
        Code::Cancelled | Code::DeadlineExceeded => Outcome::Unknown,
        _ => Outcome::Reached,
    }
}

/// Records the node's reachability when a call ends, even if the caller cancels the call.
struct Probe<'a> {
    node: &'a Node,
    since: Instant,
    /// The value of `Activity::reads` when the call started. It shows whether the node has sent any
    /// data since.
    heard: u64,
    outcome: Outcome,
}

impl Drop for Probe<'_> {
    fn drop(&mut self) {
        let Node { breaker, last, silence, unreached, .. } = self.node;
        if self.outcome == Outcome::Unknown
            && let Some(lasted) = silence.note(self.since, self.heard)
        {
            self.outcome = Outcome::Unreached;
            *unreached.lock() =
                Some(CallError::unavailable(format!("it has sent nothing for {lasted:?}")));
        }
        breaker.lock().report(self.outcome, Instant::now());
        last.note(self.outcome);
    }
}

/// Adds the address to transport errors.
fn with_addr(addr: &str, error: CallError) -> CallError {
    use kontiki_types::{Ambiguous, Retry};
    match error {
        CallError::Retry(Retry::Unavailable { reason }) => {
            CallError::unavailable(format!("{addr}: {reason}"))
        }
        CallError::Ambiguous(Ambiguous { reason }) => {
            CallError::ambiguous(format!("{addr}: {reason}"))
        }
        other => other,
    }
}
