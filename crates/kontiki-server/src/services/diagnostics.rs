//! `kontiki.v1.Diagnostics`, and the explanations and trace context that requests to the other
//! services may carry.

use std::convert::Infallible;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::HeaderMap;
use kontiki_client::rpc::EndpointExt as _;
use kontiki_client::rpc::request::{CheckPage, CheckSpan};
use kontiki_proto::v1::diagnostics_server::Diagnostics;
use kontiki_proto::{TRACEPARENT_METADATA, convert, v1};
use kontiki_types::check::PageRequest;
use kontiki_types::{Reject, encoding};
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};
use tracing::{Instrument as _, Span};

use super::implement::implement;
use super::{NodeService, counted, failed};
use crate::state::status;

implement!(
    #[async_trait]
    impl Diagnostics for NodeService {
        async fn slow_calls(
            &self,
            _: Request<v1::SlowCallsRequest>,
        ) -> Result<Response<v1::SlowCallsResponse>, Status> {
            let calls = self.local.this().slow_calls.recent().into_iter().map(Into::into).collect();
            counted(
                &self.local,
                "Diagnostics/SlowCalls",
                Ok(v1::SlowCallsResponse { node_id: self.local.this().node.0, calls }),
            )
        }

        async fn problems(
            &self,
            _: Request<v1::ProblemsRequest>,
        ) -> Result<Response<v1::ProblemsResponse>, Status> {
            counted(
                &self.local,
                "Diagnostics/Problems",
                Ok(status::own_problems(self.local.this()).into()),
            )
        }

        async fn check_span(
            &self,
            request: Request<v1::CheckSpanRequest>,
        ) -> Result<Response<v1::CheckSpanResponse>, Status> {
            let (local, time, v1::CheckSpanRequest { route, from, discard_diverged }) =
                self.open(request);
            let span = async {
                let route = route.map(convert::route_from).ok_or_else(|| {
                    Reject::invalid("the request has no route; take one from Cluster.Partitions")
                })?;
                local.send(CheckSpan { route, from, discard_diverged }, time).await
            };
            counted(
                &self.local,
                "Diagnostics/CheckSpan",
                span.await.map(Into::into).map_err(failed),
            )
        }

        async fn check_page(
            &self,
            request: Request<v1::CheckPageRequest>,
        ) -> Result<Response<v1::CheckPageResponse>, Status> {
            let (local, time, wire) = self.open(request);
            let reply = async {
                let mut page: PageRequest = encoding::decode(&wire.page).map_err(|error| {
                    Reject::invalid(format!("the page does not parse: {error}"))
                })?;
                page.stops = wire.stops;
                page.releases = wire.releases;
                local.send(CheckPage { page }, time).await
            };
            let response = |reply| v1::CheckPageResponse { reply: encoding::encode(&reply).into() };
            counted(&self.local, "Diagnostics/CheckPage", reply.await.map(response).map_err(failed))
        }
    }
);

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

/// Returns the `traceparent` of a request.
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
