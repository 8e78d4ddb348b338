//! The explanations and the trace context that a request to any service may carry.

use std::convert::Infallible;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::HeaderMap;
use kontiki_proto::{TRACEPARENT_METADATA, convert};
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tracing::{Instrument as _, Span};

/// Returns the tracing span of a request to `method`. Only a request that reads or writes data may
/// start a new trace. Other requests get a span only if they have a `traceparent`.
pub(super) fn span_of(method: &'static str, traceparent: Option<&str>) -> Span {
    let is_for_data = (method.starts_with("Kv/") || method == "Pinned/Call")
        && !matches!(method, "Kv/Step" | "Kv/Stream");
    if is_for_data || traceparent.is_some() {
        kontiki_observe::request_span(method, traceparent)
    } else {
        Span::none()
    }
}

pub(super) fn traceparent(headers: &HeaderMap) -> Option<&str> {
    headers.get(TRACEPARENT_METADATA)?.to_str().ok()
}

/// How much detail about a request's stages its response includes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Explain {
    Nothing,
    /// Only the duration of each stage. The causes of delays name other nodes' disks and other
    /// users' transactions, so they require the permission `observe`.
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
        // A forwarded response already has reports from the node that served the request, so add to
        // those.
        let mut reports = convert::explanation(&metadata);
        reports.extend(explanation.reports);
        if explain == Explain::Times {
            reports
                .iter_mut()
                .flat_map(|report| &mut report.stages)
                .for_each(|time| time.cause.clear());
        }
        convert::attach_explanation(&mut metadata, reports);
        *response.headers_mut() = metadata.into_headers();
        Ok(response)
    })
}
