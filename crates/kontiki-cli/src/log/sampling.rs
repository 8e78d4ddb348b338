//! Decides which spans go to OpenTelemetry. The decision is made before a span exists, so a call
//! that is not sampled creates no span at all.
//!
//! **Invariant:** OpenTelemetry gets only the spans of calls, and no events, because events may
//! contain keys.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use kontiki::admin::TRACE_TARGET;
use opentelemetry_sdk::trace::{IdGenerator as _, RandomIdGenerator, SdkTracer};
use tracing::level_filters::LevelFilter;
use tracing::subscriber::Interest;
use tracing::{Event, Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::{Context, Filter};
use tracing_subscriber::registry::LookupSpan;

/// The maximum number of requests that are traced in one second. The limit also applies to requests
/// that the caller has sampled.
pub const TRACES_PER_SECOND_MAX: u32 = 1000;

/// The destination of traces, and the sampling ratio.
pub struct Traces {
    pub tracer: SdkTracer,
    /// The share of the requests without a `traceparent` that are traced, from 0 to 1.
    pub ratio: f64,
}

impl Traces {
    /// Returns the layer that passes the sampled spans to the tracer.
    pub fn layer<S: Subscriber + for<'span> LookupSpan<'span>>(self) -> impl Layer<S> {
        let layer = tracing_opentelemetry::layer()
            .with_tracer(self.tracer)
            .with_context_activation(false)
            .with_tracked_inactivity(false)
            .with_location(false)
            .with_threads(false)
            .with_target(false);
        // The registry creates a span even if all per-layer filters reject it, and Kontiki's
        // libraries would then treat the call as traced. Only a `Layer` can prevent a span from
        // being created, so the sampler is a layer. `SpansOfCalls` hides the log's spans and events
        // from the sampler, so that the sampler cannot suppress them.
        layer.and_then(Sampler::new(self.ratio)).with_filter(SpansOfCalls)
    }
}

/// Admits the spans of calls, and nothing else.
struct SpansOfCalls;

fn is_span_of_call(metadata: &Metadata<'_>) -> bool {
    metadata.is_span() && metadata.target() == TRACE_TARGET
}

impl<S> Filter<S> for SpansOfCalls {
    fn enabled(&self, metadata: &Metadata<'_>, _: &Context<'_, S>) -> bool {
        is_span_of_call(metadata)
    }

    fn callsite_enabled(&self, metadata: &'static Metadata<'static>) -> Interest {
        if is_span_of_call(metadata) { Interest::sometimes() } else { Interest::never() }
    }

    /// Rejects events a second time. If evaluating an event's fields logs another event,
    /// `tracing_subscriber` forgets that `enabled` has rejected the outer event.
    fn event_enabled(&self, _: &Event<'_>, _: &Context<'_, S>) -> bool {
        false
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::DEBUG)
    }
}

/// Samples requests. Every other span follows the decision for its request.
pub struct Sampler {
    ratio: f64,
    /// When the current second began, and how many requests have been traced in that second.
    second: Mutex<(Instant, u32)>,
}

impl Sampler {
    /// Creates a sampler that traces the share `ratio` of the requests without a `traceparent`.
    pub fn new(ratio: f64) -> Self {
        Self { ratio, second: Mutex::new((Instant::now(), 0)) }
    }

    /// Returns `true` with the probability `ratio`.
    fn draw(&self) -> bool {
        let [a, b, c, d, ..] = RandomIdGenerator::default().new_span_id().to_bytes();
        f64::from(u32::from_be_bytes([a, b, c, d])) < self.ratio * (f64::from(u32::MAX) + 1.0)
    }

    /// Counts a trace and returns `true`, unless the current second has already reached
    /// `TRACES_PER_SECOND_MAX`.
    pub fn admit(&self, now: Instant) -> bool {
        let (since, traces) = &mut *self.second.lock().unwrap_or_else(PoisonError::into_inner);
        if now.saturating_duration_since(*since) >= Duration::from_secs(1) {
            *since = now;
            *traces = 0;
        }
        let has_room = *traces < TRACES_PER_SECOND_MAX;
        *traces += u32::from(has_room);
        has_room
    }
}

impl<S: Subscriber + for<'span> LookupSpan<'span>> Layer<S> for Sampler {
    fn register_callsite(&self, _: &'static Metadata<'static>) -> Interest {
        Interest::sometimes()
    }

    fn enabled(&self, metadata: &Metadata<'_>, context: Context<'_, S>) -> bool {
        if metadata.name() != "request" {
            // The context contains only spans that this sampler has accepted, so a current span
            // means that the request is traced.
            return context.lookup_current().is_some();
        }
        // The span has this field only if the caller has sampled the request.
        (metadata.fields().field("traceparent").is_some() || self.draw())
            && self.admit(Instant::now())
    }
}
