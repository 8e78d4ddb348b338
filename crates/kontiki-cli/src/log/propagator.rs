//! Connects Kontiki's spans with OpenTelemetry, so that a trace continues from one process to the
//! next. An application that uses `tracing-opentelemetry` can copy this file, and call
//! `kontiki::set_propagator(TraceContext)` at its start.

use std::collections::HashMap;

use opentelemetry::Context;
use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt as _;

const HEADER: &str = "traceparent";

/// Converts between spans and W3C `traceparent` headers.
pub struct TraceContext;

impl kontiki::Propagator for TraceContext {
    fn traceparent(&self, span: &Span) -> Option<String> {
        let mut headers = HashMap::new();
        TraceContextPropagator::new().inject_context(&span.context(), &mut headers);
        headers.remove(HEADER)
    }

    fn set_parent(&self, span: &Span, traceparent: &str) {
        let headers = HashMap::from([(HEADER.to_owned(), traceparent.to_owned())]);
        // This fails only for a span that is not exported.
        let _ = span.set_parent(
            TraceContextPropagator::new().extract_with_context(&Context::new(), &headers),
        );
    }
}
