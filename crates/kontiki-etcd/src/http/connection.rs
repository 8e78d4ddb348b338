//! What the requests of one connection share, and the checks that precede their routing.

use std::sync::Arc;

use http::header::{HOST, ORIGIN};
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode};
use kontiki_types::{CallError, browser};
use tonic::Status;
use tonic::body::Body;

use crate::error::{failed, stream_failed};
use crate::host::{Caller, Meter};
use crate::services::Current;

/// etcd's reason for refusing a certificate at its gateway.
const NAMED_AT_GATEWAY: &str = "CommonName of client sending a request against gateway will be \
                                ignored and not used as expected";

/// The part of the port that a request is meant for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    Grpc,
    Gateway,
    Page,
}

/// One connection.
#[derive(Clone)]
pub(super) struct Connection {
    pub(super) current: Arc<Current>,
    pub(super) caller: Arc<dyn Caller>,
}

impl Connection {
    /// Returns the body of a request, and the meter that charges it to the memory budget.
    pub(super) fn metered(
        &self,
        is_stream: bool,
        body: Body,
        is_grpc: bool,
    ) -> (Body, Option<Arc<dyn Meter>>) {
        let meter = if is_stream { self.caller.stream_meter() } else { self.caller.meter() };
        let status: fn(CallError) -> Status =
            if is_stream && is_grpc { stream_failed } else { failed };
        match &meter {
            Some(counting) => (counting.request(body, is_grpc, status), meter),
            None => (body, None),
        }
    }

    /// Checks that this connection may make a request, whichever user makes it.
    pub(super) fn check<B>(
        &self,
        request: &Request<B>,
        target: Target,
    ) -> Result<(), (StatusCode, String)> {
        let caller = &self.caller;
        let host = &self.current.host;
        caller
            .check_certificate(target != Target::Page)
            .map_err(|why| (StatusCode::FORBIDDEN, why))?;
        let (status, why) = if caller.is_monitoring_only()
            && (target != Target::Page || request.uri().path() == "/version")
        {
            (
                StatusCode::NOT_FOUND,
                "this address serves only metrics and health checks; call an address of --etcd",
            )
        } else if is_from_foreign_page(
            request.headers(),
            &host.tuning().origins,
            caller.has_certificate(),
        ) {
            (StatusCode::FORBIDDEN, "the origin of this web page is not listed in --etcd-cors")
        } else if request.uri().path() == "/metrics"
            && may_be_rebound(request, &host.tuning().origins)
        {
            (StatusCode::FORBIDDEN, browser::REBOUND)
        } else if caller.has_certificate() && is_other_origin(request) {
            (StatusCode::FORBIDDEN, browser::OTHER_ORIGIN)
        } else if target == Target::Gateway && caller.is_barred_from_gateway() && host.has_auth() {
            (StatusCode::BAD_REQUEST, NAMED_AT_GATEWAY)
        } else {
            return Ok(());
        };
        Err((status, why.to_owned()))
    }
}

fn is_other_origin<B>(request: &Request<B>) -> bool {
    let header = |name: &'static str| request.headers().get(name).map(HeaderValue::as_bytes);
    // On this port, the authority of an HTTP/2 request has been overwritten.
    browser::is_other_origin(request.method() == Method::GET, None, header)
}

/// Returns whether the request comes from a web page whose origin is not among the allowed ones.
/// Browsers name the origin of every POST and WebSocket, and the gateway answers nothing else.
/// WebSocket libraries name the port's own address, which is accepted unless it may result from DNS
/// rebinding.
fn is_from_foreign_page(headers: &HeaderMap, allowed: &[String], has_certificate: bool) -> bool {
    let Some(origin) = headers.get(ORIGIN).map(HeaderValue::as_bytes) else { return false };
    let page = origin.strip_prefix(b"http://").or_else(|| origin.strip_prefix(b"https://"));
    let own = headers
        .get(HOST)
        .map(HeaderValue::as_bytes)
        .filter(|own| has_certificate || !browser::is_rebindable(own));
    !is_listed(origin, allowed)
        && !page.zip(own).is_some_and(|(page, own)| page.eq_ignore_ascii_case(own))
}

fn may_be_rebound<B>(request: &Request<B>, allowed: &[String]) -> bool {
    let header = |name: &'static str| request.headers().get(name).map(HeaderValue::as_bytes);
    // A request that names its origin has been judged by that.
    header("origin").is_none() && browser::may_be_rebound(header) && !is_listed(b"*", allowed)
}

fn is_listed(origin: &[u8], allowed: &[String]) -> bool {
    allowed.iter().any(|one| one == "*" || one.as_bytes().eq_ignore_ascii_case(origin))
}
