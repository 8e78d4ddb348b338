//! Sends the current trace context to a node, asks the node to explain where a call spent its time,
//! and fetches a node's slow calls and problems.

use std::time::Duration;

use kontiki_proto::v1::diagnostics_client::DiagnosticsClient;
use kontiki_proto::{EXPLAIN_METADATA, TRACEPARENT_METADATA, convert, v1};
use kontiki_types::NodeId;
use tonic::Response;
use tonic::metadata::{MetadataMap, MetadataValue};

use super::Remote;
use crate::endpoint::Answer;
use crate::endpoint::request::NodeResponse;

/// Adds the context of the current call to the metadata of a request.
#[inline]
pub(super) fn add_context(metadata: &mut MetadataMap) {
    if kontiki_observe::is_explaining() {
        metadata.insert(EXPLAIN_METADATA, MetadataValue::from_static("1"));
    }
    if let Some(traceparent) = kontiki_observe::traceparent().and_then(|text| text.parse().ok()) {
        metadata.insert(TRACEPARENT_METADATA, traceparent);
    }
}

/// Adds the timing reports in the metadata of a response or an error to the explanation of the
/// current call.
#[inline]
pub(super) fn collect(metadata: &MetadataMap) {
    if kontiki_observe::is_explaining() {
        convert::explanation(metadata).into_iter().for_each(kontiki_observe::collect);
    }
}

/// Returns the message of a response, after collecting the timing reports in its metadata.
#[inline]
pub(super) fn message<T>(response: Response<T>) -> T {
    collect(response.metadata());
    response.into_inner()
}

impl Remote {
    pub(super) fn send_slow_calls(&self, timeout: Duration) -> Answer<NodeResponse> {
        let this = self.clone();
        Box::pin(async move {
            let mut node = DiagnosticsClient::new(this.node.channel.clone());
            let request = this.request(v1::SlowCallsRequest {}, timeout);
            let response = this.call(timeout, false, node.slow_calls(request)).await?.into_inner();
            Ok(NodeResponse::SlowCalls(
                NodeId(response.node_id),
                response.calls.into_iter().map(Into::into).collect(),
            ))
        })
    }

    pub(super) fn send_problems(&self, timeout: Duration) -> Answer<NodeResponse> {
        let this = self.clone();
        Box::pin(async move {
            let mut node = DiagnosticsClient::new(this.node.channel.clone());
            let request = this.request(v1::ProblemsRequest {}, timeout);
            let response = this.call(timeout, false, node.problems(request)).await?;
            Ok(NodeResponse::Problems(response.into_inner().into()))
        })
    }
}
