//! Serves the gRPC services whose calls are rare. Each is a table with one row for each method: its
//! name, the permission that it requires, and its function.
//!
//! All methods share one codec for encoded messages, because tonic's generated server compiles a
//! whole transport for each.

use std::time::Duration;

use futures::future::{BoxFuture, ready};
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use kontiki_client::Client;
use kontiki_client::rpc::EndpointExt as _;
use kontiki_client::rpc::request::TypedRequest;
use kontiki_proto::codec::{Encoded, Message};
use kontiki_types::access::Need;
use kontiki_types::{Bytes, CallError};
use tonic::body::Body;
use tonic::server::{Grpc, ServerStreamingService};
use tonic::{Request, Response, Status};

use super::failure::Failure;
use super::routes::Route;
use super::{NodeService, forwarding, origin, time_for};
use crate::local::Local;

/// What precedes the name of a method in its path.
pub(super) const PACKAGE: &str = "/kontiki.v1.";

type Messages = BoxStream<'static, Result<Bytes, Status>>;
type Served = BoxFuture<'static, Result<Response<Messages>, Status>>;

pub(super) struct Method {
    /// The method's name, and the permission that the gate requires for it.
    pub(super) row: (&'static str, Need<'static>),
    serve: fn(Call) -> Served,
}

impl Method {
    pub(super) const fn new(
        name: &'static str,
        need: Need<'static>,
        serve: fn(Call) -> Served,
    ) -> Self {
        Self { row: (name, need), serve }
    }
}

/// One call of a method.
pub(super) struct Call {
    /// This node, as the caller may use it.
    pub(super) local: Local,
    pub(super) time: Duration,
    client: Client,
    message: Bytes,
}

impl Call {
    /// Serves a request on this node.
    pub(super) async fn here<R: TypedRequest>(&self, request: R) -> Result<R::Reply, CallError> {
        self.local.send(request, self.time).await
    }

    /// Serves a request on this node if it is `local_only`, and otherwise sends it to its
    /// destination.
    pub(super) async fn ask<R: TypedRequest>(
        &self,
        request: R,
        local_only: bool,
    ) -> Result<R::Reply, CallError> {
        if local_only {
            return self.here(request).await;
        }
        self.client().rpc().send(request).await
    }

    /// Returns the node's own client, with the caller's timeout and permissions.
    pub(super) fn client(&self) -> Client {
        forwarding(&self.client.with_timeout(self.time), &self.local)
    }

    /// Serves a method that responds with one message.
    pub(super) fn unary<M, T, F>(self, serve: fn(Self, M) -> F) -> Served
    where
        M: Message + Default,
        T: Message + 'static,
        F: Future<Output = Result<T, Failure>> + Send + 'static,
    {
        self.decoded(serve, |reply| Response::new(only(&reply)))
    }

    /// Like [`Call::unary`], for a response that has metadata.
    pub(super) fn unary_with_metadata<M, T, F>(self, serve: fn(Self, M) -> F) -> Served
    where
        M: Message + Default,
        T: Message + 'static,
        F: Future<Output = Result<Response<T>, Failure>> + Send + 'static,
    {
        self.decoded(serve, |response| response.map(|reply| only(&reply)))
    }

    /// Serves a method that responds with a stream.
    pub(super) fn streaming<M, T, F>(self, serve: fn(Self, M) -> F) -> Served
    where
        M: Message + Default,
        T: Message + 'static,
        F: Future<Output = Result<BoxStream<'static, Result<T, Status>>, Failure>> + Send + 'static,
    {
        self.decoded(serve, |items| Response::new(items.map_ok(|item| encode(&item)).boxed()))
    }

    fn decoded<M, T, F>(
        mut self,
        serve: fn(Self, M) -> F,
        respond: fn(T) -> Response<Messages>,
    ) -> Served
    where
        M: Message + Default,
        T: 'static,
        F: Future<Output = Result<T, Failure>> + Send + 'static,
    {
        match M::decode(std::mem::take(&mut self.message)) {
            Ok(message) => {
                serve(self, message).map_ok(respond).map_err(|failure| failure.0).boxed()
            }
            Err(error) => ready(Err(Status::internal(error.to_string()))).boxed(),
        }
    }
}

fn encode(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

/// Returns the stream of a unary response. On the wire, gRPC does not tell the two apart.
fn only(message: &impl Message) -> Messages {
    stream::once(ready(Ok(encode(message)))).boxed()
}

/// Returns the route to the service with these methods. `bytes_max` limits its requests and
/// responses, unless tonic's defaults apply.
pub(super) fn route(
    name: &'static str,
    methods: &'static [Method],
    bytes_max: Option<usize>,
    node: &NodeService,
) -> Route {
    let node = node.clone();
    (
        name,
        Box::new(move |request| serve(node.clone(), methods, bytes_max, request).map(Ok).boxed()),
    )
}

async fn serve(
    node: NodeService,
    methods: &'static [Method],
    bytes_max: Option<usize>,
    request: http::Request<Body>,
) -> http::Response<Body> {
    let name = request.uri().path().strip_prefix(PACKAGE);
    let Some(method) = methods.iter().find(|method| Some(method.row.0) == name) else {
        return Status::unimplemented("").into_http();
    };
    let mut grpc = Grpc::new(Encoded).apply_max_message_size_config(bytes_max, bytes_max);
    grpc.server_streaming(Handler { node, method }, request).await
}

/// Calls a method's function, and counts the result in the metrics.
struct Handler {
    node: NodeService,
    method: &'static Method,
}

impl ServerStreamingService<Bytes> for Handler {
    type Response = Bytes;
    type ResponseStream = Messages;
    type Future = Served;

    fn call(&mut self, request: Request<Bytes>) -> Served {
        let Method { row: (name, _), serve } = self.method;
        let name = *name;
        let this = self.node.local.this().clone();
        let served = serve(Call {
            local: self.node.local.called_from(origin(request.extensions())),
            time: time_for(&request),
            client: self.node.client.clone(),
            message: request.into_inner(),
        });
        served.inspect(move |result| this.metrics.grpc(name, result)).boxed()
    }
}
