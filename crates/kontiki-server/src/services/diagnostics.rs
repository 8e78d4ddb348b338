//! `kontiki.v1.Diagnostics`, and the explanations and trace context that requests to the other services may carry.

use std::convert::Infallible;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::HeaderMap;
use kontiki_proto::v1::diagnostics_server::Diagnostics;
use kontiki_proto::{TRACEPARENT_METADATA, convert, v1};
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};
use tracing::{Instrument as _, Span};

use crate::state::this_node::ThisNode;

/// `kontiki.v1.Diagnostics`.
pub(crate) struct DiagnosticsService(pub(crate) ThisNode);

#[tonic::async_trait]
impl Diagnostics for DiagnosticsService {
    async fn slow_calls(&self, _: Request<v1::SlowCallsRequest>) -> Result<Response<v1::SlowCallsResponse>, Status> {
        let calls = self.0.slow_calls().recent().into_iter().map(Into::into).collect();
        let result = Ok(Response::new(v1::SlowCallsResponse { node_id: self.0.node().0, calls }));
        self.0.metrics().grpc("Diagnostics/SlowCalls", &result);
        result
    }
}

/// Returns the span of a request to `method`. Only a request for data may start a trace. The others continue one, if they
/// have a `traceparent`.
pub(super) fn span_of(method: &'static str, traceparent: Option<&str>) -> Span {
    let is_for_data = (method.starts_with("Kv/") || method == "Pinned/Call") && !matches!(method, "Kv/Step" | "Kv/Stream");
    if is_for_data || traceparent.is_some() { kontiki_observe::request_span(method, traceparent) } else { Span::none() }
}

/// Returns the `traceparent` of a request.
pub(super) fn traceparent(headers: &HeaderMap) -> Option<&str> {
    headers.get(TRACEPARENT_METADATA)?.to_str().ok()
}

/// How much a request is told about its stages.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Explain {
    Nothing,
    /// Only the times. Causes name other nodes' disks and other users' transactions, so they require the permission `observe`.
    Times,
    Causes,
}

/// Serves a request in `span`, and adds the explanation to its response.
pub(super) fn observed(
    response: impl Future<Output = Result<http::Response<Body>, Infallible>> + Send + 'static,
    span: Span,
    explain: Explain,
) -> BoxFuture<'static, Result<http::Response<Body>, Infallible>> {
    let response = response.instrument(span);
    if explain == Explain::Nothing {
        return response.boxed();
    }
    Box::pin(async move {
        let (Ok(mut response), explanation) = kontiki_observe::explained(response).await;
        let mut metadata = MetadataMap::from_headers(std::mem::take(response.headers_mut()));
        // A relayed response has the explanation of the node that has served it.
        let mut reports = convert::explanation(&metadata);
        reports.extend(explanation.reports);
        if explain == Explain::Times {
            reports.iter_mut().flat_map(|report| &mut report.stages).for_each(|time| time.cause.clear());
        }
        convert::attach_explanation(&mut metadata, reports);
        *response.headers_mut() = metadata.into_headers();
        Ok(response)
    })
}
