//! `kontiki.v1.Diagnostics`: a node's problems and slow calls, and replica checks.

use kontiki_client::rpc::request::{CheckPage, CheckSpan};
use kontiki_proto::{convert, v1};
use kontiki_types::access::Need;
use kontiki_types::check::PageRequest;
use kontiki_types::{Reject, encoding};

use super::failure::Failure;
use super::table::{Call, Method};
use crate::state::status;

pub(super) const METHODS: &[Method] = &[
    Method::new("Diagnostics/Problems", Need::Observe, |call| call.unary(problems)),
    Method::new("Diagnostics/SlowCalls", Need::Observe, |call| call.unary(slow_calls)),
    Method::new("Diagnostics/CheckSpan", Need::Admin, |call| call.unary(check_span)),
    Method::new("Diagnostics/CheckPage", Need::Node, |call| call.unary(check_page)),
];

async fn problems(call: Call, _: v1::ProblemsRequest) -> Result<v1::ProblemsResponse, Failure> {
    Ok(status::own_problems(call.local.this()).into())
}

async fn slow_calls(call: Call, _: v1::SlowCallsRequest) -> Result<v1::SlowCallsResponse, Failure> {
    let this = call.local.this();
    let calls = this.slow_calls.recent().into_iter().map(Into::into).collect();
    Ok(v1::SlowCallsResponse { node_id: this.node.0, calls })
}

async fn check_span(
    call: Call,
    asked: v1::CheckSpanRequest,
) -> Result<v1::CheckSpanResponse, Failure> {
    let v1::CheckSpanRequest { route, from, discard_diverged } = asked;
    let route = route.map(convert::route_from).ok_or_else(|| {
        Reject::invalid("the request has no route; take one from Cluster.Partitions")
    })?;
    Ok(call.here(CheckSpan { route, from, discard_diverged }).await?.into())
}

async fn check_page(
    call: Call,
    asked: v1::CheckPageRequest,
) -> Result<v1::CheckPageResponse, Failure> {
    let mut page: PageRequest = encoding::decode(&asked.page)
        .map_err(|error| Reject::invalid(format!("the page does not parse: {error}")))?;
    page.stops = asked.stops;
    page.releases = asked.releases;
    let reply = call.here(CheckPage { page }).await?;
    Ok(v1::CheckPageResponse { reply: encoding::encode(&reply).into() })
}
