//! Sends the current trace context to a node, and asks the node to explain where a call spent its
//! time.

use kontiki_proto::{EXPLAIN_METADATA, TRACEPARENT_METADATA, convert};
use tonic::Response;
use tonic::metadata::{MetadataMap, MetadataValue};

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
