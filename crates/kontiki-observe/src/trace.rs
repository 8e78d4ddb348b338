//! Continues a trace across processes, with the W3C `traceparent` header. Kontiki's crates create
//! `tracing` spans and do not depend on OpenTelemetry, so the application supplies the conversion
//! between a span and that header.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::OnceLock;

use tracing::level_filters::LevelFilter;
use tracing::{Span, debug_span};

/// The `tracing` target of all spans that Kontiki creates for calls. These spans have the level
/// `DEBUG`.
pub const TRACE_TARGET: &str = "kontiki::trace";

static PROPAGATOR: OnceLock<Box<dyn Propagator>> = OnceLock::new();

/// Converts between `tracing` spans and W3C `traceparent` headers. Implement it with your version
/// of `tracing-opentelemetry`.
///
/// If a method panics, the call continues without its trace context.
pub trait Propagator: Send + Sync + 'static {
    /// Returns the `traceparent` that makes a span in another process a child of `span`, or `None`
    /// if `span` is not traced.
    fn traceparent(&self, span: &Span) -> Option<String>;

    /// Makes `span`, which has not been entered yet, a child of the span that `traceparent` names.
    fn set_parent(&self, span: &Span, traceparent: &str);
}

/// Sets the propagator for all clients and nodes in this process. Returns `false`, and changes
/// nothing, if a propagator is already set.
pub fn set_propagator(propagator: impl Propagator) -> bool {
    PROPAGATOR.set(Box::new(propagator)).is_ok()
}

/// Returns whether any subscriber may be interested in the spans of calls.
#[inline]
pub fn may_trace() -> bool {
    LevelFilter::current() >= LevelFilter::DEBUG
}

/// Returns the `traceparent` of the current span, to be sent with an outgoing call.
#[inline]
pub fn traceparent() -> Option<String> {
    let propagator = PROPAGATOR.get()?;
    catch_unwind(AssertUnwindSafe(|| propagator.traceparent(&Span::current()))).ok()?
}

/// Returns the span of a request that has arrived from the network, with the caller's `traceparent`
/// if it has sent one.
///
/// The span has the field `traceparent` only if the caller has sampled the request. A subscriber
/// can therefore recognise such requests, and make its own sampling decision, before the span is
/// created. If the caller has decided not to sample the request, there is no span.
pub fn request_span(method: &'static str, traceparent: Option<&str>) -> Span {
    match traceparent.and_then(|header| Some((header, is_sampled(header)?))) {
        None => {
            debug_span!(target: TRACE_TARGET, parent: None, "request", otel.kind = "server", method)
        }
        Some((_, false)) => Span::none(),
        Some((traceparent, true)) => {
            let span = debug_span!(
                target: TRACE_TARGET,
                parent: None,
                "request",
                otel.kind = "server",
                method,
                traceparent
            );
            if let Some(propagator) = PROPAGATOR.get().filter(|_| !span.is_disabled()) {
                let _ =
                    catch_unwind(AssertUnwindSafe(|| propagator.set_parent(&span, traceparent)));
            }
            span
        }
    }
}

/// Returns the `sampled` flag of a `traceparent` of version 00, or `None` for any other text.
fn is_sampled(traceparent: &str) -> Option<bool> {
    let mut fields = traceparent.strip_prefix("00-")?.split('-');
    let mut hex = |digits: usize| {
        fields.next().filter(|field| {
            field.len() == digits
                && field.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
        })
    };
    let trace = hex(32)?;
    let parent = hex(16)?;
    let flags = hex(2)?;
    let is_zero = |id: &str| id.bytes().all(|digit| digit == b'0');
    let is_valid = fields.next().is_none() && !is_zero(trace) && !is_zero(parent);
    u8::from_str_radix(flags, 16).ok().filter(|_| is_valid).map(|flags| flags & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLED: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    struct Panicking;

    impl Propagator for Panicking {
        fn traceparent(&self, _: &Span) -> Option<String> {
            panic!("no tracer is installed")
        }

        fn set_parent(&self, _: &Span, _: &str) {}
    }

    #[test]
    fn a_panicking_propagator_costs_only_the_trace() {
        assert!(set_propagator(Panicking));
        assert_eq!(traceparent(), None);
    }

    #[test]
    fn only_a_well_formed_traceparent_is_followed() {
        assert_eq!(is_sampled(SAMPLED), Some(true));
        assert_eq!(is_sampled(&SAMPLED.replace("-01", "-03")), Some(true));
        assert_eq!(is_sampled(&SAMPLED.replace("-01", "-02")), Some(false));
        assert_eq!(is_sampled(&SAMPLED.replace("00f067aa0ba902b7", "0000000000000000")), None);
        assert_eq!(is_sampled(&format!("{SAMPLED}-00")), None);
        for at in 0..SAMPLED.len() {
            let before = &SAMPLED[..at];
            let after = &SAMPLED[at + 1..];
            assert_eq!(is_sampled(before), None);
            for wrong in ["", "+", "A", "\n", "é", "11"] {
                assert_eq!(
                    is_sampled(&format!("{before}{wrong}{after}")),
                    None,
                    "{wrong:?} at {at}"
                );
            }
        }
    }
}
