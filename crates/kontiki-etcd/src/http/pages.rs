//! The plain HTTP endpoints: version, health and metrics.

use bytes::Bytes;
use http::header::{ALLOW, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use tonic::body::Body;

use super::Connection;
use crate::services::check_health;

const TEXT: &str = "text/plain; charset=utf-8";
const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8";

pub(super) fn whole(text: impl Into<Bytes>) -> Body {
    Body::new(Full::new(text.into()))
}

pub(super) fn page(status: StatusCode, kind: &'static str, text: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(whole(text));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

pub(super) fn refusal(status: StatusCode, text: &str) -> Response<Body> {
    let mut response = page(status, TEXT, format!("{text}\n"));
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

pub(super) async fn answer(Connection { current, caller }: Connection, request: Request<Incoming>) -> Response<Body> {
    let path = request.uri().path();
    if !["/version", "/health", "/livez", "/readyz", "/metrics"].contains(&path) {
        return refusal(StatusCode::NOT_FOUND, "404 page not found");
    }
    if request.method() != Method::GET {
        let mut response = refusal(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
        response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
        return response;
    }
    match path {
        "/version" => {
            let version = &current.settings.version;
            let minor = version.rsplit_once('.').map_or(&version[..], |(minor, _)| minor);
            page(StatusCode::OK, "application/json", format!(r#"{{"etcdserver":"{version}","etcdcluster":"{minor}.0"}}"#))
        }
        "/metrics" => match caller.metrics() {
            Ok(text) => page(StatusCode::OK, METRICS, text),
            Err(error) => refusal(StatusCode::FORBIDDEN, &error.to_string()),
        },
        // A node that is waiting for its cluster still counts as live.
        "/livez" if current.host.is_live() => page(StatusCode::OK, TEXT, "ok\n"),
        "/livez" => refusal(StatusCode::SERVICE_UNAVAILABLE, "the node has failed; its log says why"),
        "/readyz" if current.host.disk_hangs() => refusal(StatusCode::SERVICE_UNAVAILABLE, "the node's disk is stalled"),
        // Only `/readyz` checks readiness. `/health` is also used as a liveness probe, where a failure would kill a node that is
        // catching up.
        "/readyz" if !current.host.is_ready() => {
            refusal(StatusCode::SERVICE_UNAVAILABLE, "the node is not ready; `kontiki status` says why")
        }
        "/health" if current.host.disk_hangs() => {
            page(StatusCode::SERVICE_UNAVAILABLE, TEXT, r#"{"health":"false","reason":"DISK HANGS"}"#)
        }
        _ => {
            let is_serializable =
                request.uri().query().is_some_and(|query| query.split('&').any(|pair| pair == "serializable=true"));
            match (check_health(&current, is_serializable).await.is_ok(), path) {
                (true, "/health") => page(StatusCode::OK, TEXT, r#"{"health":"true","reason":""}"#),
                (false, "/health") => {
                    page(StatusCode::SERVICE_UNAVAILABLE, TEXT, r#"{"health":"false","reason":"RAFT NO LEADER"}"#)
                }
                (true, _) => page(StatusCode::OK, TEXT, "ok\n"),
                (false, _) => refusal(
                    StatusCode::SERVICE_UNAVAILABLE,
                    "the etcd namespace does not respond to reads; the node's log says why",
                ),
            }
        }
    }
}
