//! The plain HTTP endpoints: version, health and metrics.

use http::header::ALLOW;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use tonic::body::Body;

use super::connection::Connection;
use super::health::{Checks, health};
use super::response::{page, refusal};
use crate::services::metrics_text;

const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8";

pub(super) async fn answer(
    Connection { current, caller }: Connection,
    request: Request<Incoming>,
) -> Response<Body> {
    let path = request.uri().path();
    let query = request.uri().query().unwrap_or_default();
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
            page(
                StatusCode::OK,
                "application/json",
                format!(r#"{{"etcdserver":"{version}","etcdcluster":"{minor}.0"}}"#),
            )
        }
        "/metrics" => match caller.metrics() {
            Ok(text) => page(StatusCode::OK, METRICS, [text, metrics_text(&current)].concat()),
            Err(error) => refusal(
                StatusCode::FORBIDDEN,
                &format!("{error}\nan address in --etcd-metrics serves metrics without a user"),
            ),
        },
        _ => health(&current, query).await,
    }
}
