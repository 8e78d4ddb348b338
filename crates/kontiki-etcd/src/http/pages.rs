//! The plain HTTP endpoints: version, health and metrics.

use bytes::Bytes;
use http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, ALLOW, CONTENT_TYPE, ORIGIN,
    X_CONTENT_TYPE_OPTIONS,
};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use tonic::body::Body;

use super::Connection;
use super::health::{Checks, health};
use crate::services::metrics_text;

pub(super) const TEXT: &str = "text/plain; charset=utf-8";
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

/// Returns whether the request comes from a web page whose origin is not among the allowed ones.
pub(super) fn is_from_foreign_page(headers: &HeaderMap, allowed: Option<&[String]>) -> bool {
    let (Some(allowed), Some(origin)) = (allowed, headers.get(ORIGIN)) else { return false };
    !allowed.iter().any(|one| one.as_bytes().eq_ignore_ascii_case(origin.as_bytes()))
}

/// Lets the calling web page read a response. A browser still withholds a response from the page if the request was made with the
/// user's client certificate.
pub(super) fn for_any_origin(mut response: Response<Body>) -> Response<Body> {
    let headers = response.headers_mut();
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue::from_static("*"));
    headers.insert(ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE"));
    headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, HeaderValue::from_static("accept, content-type, authorization"));
    response
}

pub(super) async fn answer(Connection { current, caller }: Connection, request: Request<Incoming>) -> Response<Body> {
    let (path, query) = (request.uri().path(), request.uri().query().unwrap_or_default());
    let checks = Checks::of(path, query);
    if checks.is_none() && !["/version", "/health", "/metrics"].contains(&path) {
        return refusal(StatusCode::NOT_FOUND, "404 page not found");
    }
    if request.method() != Method::GET && path != "/metrics" {
        let mut response = refusal(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
        response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
        return response;
    }
    if let Some(checks) = checks {
        return checks.answer(&current, query).await;
    }
    match path {
        "/version" => {
            let version = &current.settings.version;
            let minor = version.rsplit_once('.').map_or(&version[..], |(minor, _)| minor);
            page(StatusCode::OK, "application/json", format!(r#"{{"etcdserver":"{version}","etcdcluster":"{minor}.0"}}"#))
        }
        "/metrics" => match caller.metrics() {
            Ok(text) => page(StatusCode::OK, METRICS, [text, metrics_text(&current)].concat()),
            Err(error) => refusal(StatusCode::FORBIDDEN, &error.to_string()),
        },
        _ => health(&current, query).await,
    }
}
