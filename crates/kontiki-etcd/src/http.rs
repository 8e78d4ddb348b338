//! Serves gRPC, the JSON gateway and the plain HTTP endpoints on one port, over HTTP/1 and HTTP/2.

mod authority;
mod batching;
mod gateway;
mod grpc;
mod health;
mod json;
mod lenient;
mod pages;
mod websocket;

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{Method, Request, Response, StatusCode, Version};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use kontiki_client::{Io, KeepAlive, Monitored};
use kontiki_types::CallError;
use tonic::Status;
use tonic::body::Body;

use self::authority::AnyAuthority;
use crate::error::{failed, stream_failed};
use crate::host::{Caller, Meter};
use crate::services::Current;

/// The maximum number of concurrent calls on one connection. A client may open a stream for each of its watchers.
const STREAMS_MAX: u32 = 64 * 1024;
/// The flow-control windows of one stream and of the whole connection.
const STREAM_WINDOW_BYTES: u32 = 2 * 1024 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 16 * 1024 * 1024;
/// The keep-alive ping interval and timeout. If a client disappears without closing its connection, its watchers and its places
/// in lock queues remain for the interval plus the timeout.
const PING_EVERY: Duration = Duration::from_secs(60);
const PING_TIMEOUT: Duration = Duration::from_secs(60);

/// One connection.
#[derive(Clone)]
struct Connection {
    current: Arc<Current>,
    caller: Arc<dyn Caller>,
}

impl Connection {
    /// Returns the body of a request, and the meter that charges it to the memory budget.
    fn metered<B>(&self, is_stream: bool, body: B, is_grpc: bool) -> (Body, Option<Arc<dyn Meter>>)
    where
        B: http_body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        let meter = if is_stream { self.caller.stream_meter() } else { self.caller.meter() };
        let status: fn(CallError) -> Status = if is_stream && is_grpc { stream_failed } else { failed };
        match &meter {
            Some(counting) => (counting.request(Body::new(body), is_grpc, status), meter),
            None => (Body::new(body), None),
        }
    }

    async fn answer(self, request: Request<Incoming>, accepted: websocket::Accepted) -> Result<Response<Body>, Infallible> {
        let is_grpc = request.headers().get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        if is_grpc && request.version() == Version::HTTP_2 {
            return Ok(grpc::answer(self, request).await);
        }
        if pages::is_from_foreign_page(request.headers(), self.current.host.tuning().origins.as_deref()) {
            return Ok(pages::refusal(StatusCode::FORBIDDEN, "the origin of this web page is not listed in --etcd-cors"));
        }
        let response = if request.method() == Method::OPTIONS {
            Response::new(Body::empty())
        } else if gateway::path_of(request.uri().path()).is_none() {
            Box::pin(pages::answer(self, request)).await
        } else if websocket::is_requested(&request) {
            websocket::accept(&self, request, &accepted)
        } else {
            Box::pin(gateway::answer(self, request.map(Body::new))).await
        };
        Ok(pages::for_any_origin(response))
    }
}

/// Serves a connection until it closes. When the node stops, the connection accepts no more calls.
pub(crate) async fn serve(io: impl Io, current: Arc<Current>, caller: Arc<dyn Caller>) {
    let mut builder = Builder::new(TokioExecutor::new());
    builder.http1().title_case_headers(true);
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(PING_EVERY)
        .keep_alive_timeout(KeepAlive::LIBRARY_TIMEOUT)
        .max_concurrent_streams(STREAMS_MAX)
        .max_pending_accept_reset_streams(STREAMS_MAX as usize)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
    let (stopping, connection) = (current.stopping.clone(), Connection { current, caller });
    let accepted = websocket::Accepted::default();
    let (own, slot) = (connection.clone(), accepted.clone());
    let service = service_fn(move |request| own.clone().answer(request, slot.clone()));
    let io = Monitored::server_without_reports(Box::new(io), KeepAlive::new(PING_EVERY, PING_TIMEOUT));
    let mut ended = {
        let mut serving = pin!(builder.serve_connection_with_upgrades(TokioIo::new(AnyAuthority::new(io)), service));
        match stopping.run_until_cancelled(batching::after_ready_tasks(serving.as_mut())).await {
            Some(ended) => ended,
            None => {
                serving.as_mut().graceful_shutdown();
                serving.await
            }
        }
    };
    let handshake = accepted.lock().take();
    if let Some(handshake) = handshake {
        ended = Box::pin(websocket::serve(connection, handshake)).await;
    }
    if let Err(error) = ended {
        tracing::debug!(%error, "an etcd client connection failed");
    }
}
