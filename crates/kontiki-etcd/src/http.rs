//! Serves gRPC, the JSON gateway and the plain HTTP endpoints on one port, over HTTP/1 and HTTP/2.

mod authority;
mod connection;
mod gateway;
mod grpc;
mod health;
mod json;
mod lenient;
mod pages;
mod response;
mod websocket;

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http::header::CONTENT_TYPE;
use http::{Method, Request, Response, Version};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use kontiki_client::dial::{Http2, Io, KeepAlive, Monitored};
use tonic::Status;
use tonic::body::Body;

use self::authority::AnyAuthority;
use self::connection::{Connection, Target};
use crate::host::Caller;
use crate::services::Current;

/// The keep-alive ping interval and timeout. If a client disappears without closing its connection,
/// its watchers and its places in lock queues remain for the interval plus the timeout.
const KEEP_ALIVE: KeepAlive = KeepAlive::new(Duration::from_secs(60), Duration::from_secs(60));

async fn answer(
    connection: Connection,
    request: Request<Incoming>,
    accepted: websocket::Accepted,
) -> Result<Response<Body>, Infallible> {
    let is_grpc = request
        .headers()
        .get(CONTENT_TYPE)
        .is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
    let target = if is_grpc && request.version() == Version::HTTP_2 {
        Target::Grpc
    } else if gateway::path_of(request.uri().path()).is_some() {
        Target::Gateway
    } else {
        Target::Page
    };
    if let Err((status, why)) = connection.check(&request, target) {
        if target == Target::Grpc {
            return Ok(Status::permission_denied(format!("kontiki: {why}")).into_http());
        }
        Box::pin(gateway::discard(Body::new(request.into_body()))).await;
        return Ok(response::refusal(status, &why));
    }

    Ok(response::for_any_origin(match target {
        Target::Grpc => return Ok(grpc::answer(connection, request).await),
        _ if request.method() == Method::OPTIONS => Response::new(Body::empty()),
        Target::Page => Box::pin(pages::answer(connection, request)).await,
        Target::Gateway if websocket::is_requested(&request) => {
            websocket::accept(request, &accepted)
        }
        Target::Gateway => Box::pin(gateway::answer(connection, request.map(Body::new))).await,
    }))
}

/// Serves a connection until it closes. When the node stops, the connection accepts no more calls.
pub(crate) async fn serve(io: impl Io, current: Arc<Current>, caller: Arc<dyn Caller>) {
    let mut builder = Http2::ETCD_PORT.server(KEEP_ALIVE);
    builder.http1().title_case_headers(true);

    let stopping = current.stopping.clone();
    let connection = Connection { current, caller };
    let accepted = websocket::Accepted::default();
    let own = connection.clone();
    let slot = accepted.clone();
    let service = service_fn(move |request| answer(own.clone(), request, slot.clone()));
    let io = Monitored::server_without_reports(Box::new(io), KEEP_ALIVE);
    let mut ended = {
        let mut serving = pin!(
            builder.serve_connection_with_upgrades(TokioIo::new(AnyAuthority::new(io)), service)
        );
        match stopping.run_until_cancelled(serving.as_mut()).await {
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
        Http2::log_failure("etcd", &*error);
    }
}
