//! Tests what the program's subscriber logs and what it exports.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use kontiki::Propagator as _;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter};
use tracing::level_filters::LevelFilter;
use tracing::{Span, debug_span, info_span};

use super::propagator::TraceContext;
use super::sampling::{Sampler, TRACES_PER_SECOND_MAX};
use super::*;

const TRACEPARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

/// What a subscriber has logged and exported.
#[derive(Clone, Debug, Default)]
struct Sink {
    log: Arc<Mutex<Vec<u8>>>,
    spans: Arc<Mutex<Vec<SpanData>>>,
}

impl io::Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.log.lock().expect("not poisoned").write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl SpanExporter for Sink {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        self.spans.lock().expect("not poisoned").extend(batch);
        Ok(())
    }
}

/// Runs `work` under the program's subscriber, which exports traces if there is a `ratio`. Returns
/// the log and the spans.
fn observe(
    filter: &str,
    format: LogFormat,
    ratio: Option<f64>,
    work: impl FnOnce(),
) -> (String, Vec<SpanData>) {
    // The maximum level and the interest in each callsite are shared by all subscribers of a
    // process, so only one test may run its subscriber at a time.
    static ALONE: Mutex<()> = Mutex::new(());
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    let sink = Sink::default();
    let provider = SdkTracerProvider::builder().with_simple_exporter(sink.clone()).build();
    let traces = ratio.map(|ratio| Traces { tracer: provider.tracer("test"), ratio });
    let log = sink.clone();
    let lines = lines(format, BoxMakeWriter::new(move || log.clone()), false);
    tracing::dispatcher::with_default(
        &subscriber(lines, parse(filter).expect(filter), traces),
        work,
    );
    let log = String::from_utf8(sink.log.lock().expect("not poisoned").clone()).expect("text");
    (log, sink.spans.lock().expect("not poisoned").clone())
}

/// Returns the span of a request, as a node makes it.
fn request(traceparent: Option<&str>) -> Span {
    let Some(traceparent) = traceparent else {
        return debug_span!(target: TRACE_TARGET, parent: None, "request");
    };
    let span = debug_span!(target: TRACE_TARGET, parent: None, "request", traceparent);
    TraceContext.set_parent(&span, traceparent);
    span
}

fn serve() -> Span {
    debug_span!(target: TRACE_TARGET, "serve")
}

/// Logs events inside a traced request, and inside an ordinary span that is meant only for the log.
fn log_in_a_request() {
    let _request = request(Some(TRACEPARENT)).entered();
    let _logged = info_span!("logged", id = 7).entered();
    let _serve = serve().entered();
    tracing::debug!("a detail");
    let key = || {
        tracing::info!("a line within a line");
        "user/7"
    };
    tracing::info!(key = key(), "a line");
    tracing::warn!(key = "user/7", "a warning");
}

#[test]
fn levels_of_other_programs_are_understood() {
    for (typed, meant) in [
        ("info", "info"),
        (" \"debug\" ", "debug"),
        ("warning", "warn"),
        ("info, kontiki_raft=debug,", "info,kontiki_raft=debug"),
        ("fatal", "error"),
    ] {
        assert_eq!(directives(typed), meant, "{typed}");
        parse(typed).expect(typed);
    }
}

#[test]
fn only_an_export_raises_the_maximum_level() {
    for (ratio, level) in [(None, LevelFilter::INFO), (Some(0.0), LevelFilter::DEBUG)] {
        observe("info,openraft=error", LogFormat::Text, ratio, || {
            assert_eq!(LevelFilter::current(), level);
            assert!(debug_span!("of another target").is_disabled());
        });
    }
}

#[test]
fn the_log_is_the_same_with_an_export_and_never_shows_its_spans() {
    for format in [LogFormat::Text, LogFormat::Json] {
        for (filter, count) in [("info", 3), ("trace", 4), ("info,kontiki=debug", 4)] {
            let logged = |ratio| {
                let (log, _) = observe(filter, format, ratio, log_in_a_request);
                // Each line begins with its time, which ends in `Z`.
                log.lines()
                    .map(|line| line.split_once('Z').expect("a time").1.to_owned())
                    .collect::<Vec<_>>()
            };
            let lines = logged(None);
            assert_eq!(lines.len(), count, "{filter}: {lines:?}");
            let is_clean = |line: &String| {
                line.contains("logged") && !line.contains("request") && !line.contains("serve")
            };
            assert!(lines.iter().all(is_clean), "{filter}: {lines:?}");
            assert_eq!(logged(Some(1.0)), lines, "{filter}");
        }
    }
}

#[test]
fn a_sampled_request_is_exported_without_events_whatever_the_log_filter() {
    for filter in ["off", "info", "trace"] {
        let (_, spans) = observe(filter, LogFormat::Text, Some(0.0), log_in_a_request);
        let [serve, request] = spans.as_slice() else { panic!("{filter}: {spans:?}") };
        assert_eq!((serve.name.as_ref(), request.name.as_ref()), ("serve", "request"));
        assert_eq!(
            format!("00-{}-{}-01", serve.span_context.trace_id(), request.parent_span_id),
            TRACEPARENT
        );
        assert_eq!(serve.parent_span_id, request.span_context.span_id());
        assert!(spans.iter().all(|span| span.events.is_empty()), "{filter}: {spans:?}");
    }
}

#[test]
fn the_traceparent_for_the_next_node_names_the_current_span() {
    let mut sent = None;
    let (_, spans) = observe("info", LogFormat::Text, Some(1.0), || {
        assert_eq!(TraceContext.traceparent(&Span::current()), None);
        sent = request(None)
            .in_scope(|| serve().in_scope(|| TraceContext.traceparent(&Span::current())));
    });
    let serve = &spans[0].span_context;
    assert_eq!(sent, Some(format!("00-{}-{}-01", serve.trace_id(), serve.span_id())));
}

#[test]
fn a_call_that_is_not_sampled_creates_no_span() {
    for ratio in [None, Some(0.0)] {
        let (_, spans) = observe("trace", LogFormat::Text, ratio, || {
            assert!(request(None).is_disabled() && serve().is_disabled());
            assert!(info_span!("logged").in_scope(serve).is_disabled());
        });
        assert_eq!(spans, []);
    }
}

#[test]
fn the_ratio_is_the_share_of_requests_that_are_traced() {
    for (ratio, requests, expected) in
        [(0.0, 10_000, 0..=0), (0.05, 10_000, 350..=650), (1.0, 900, 900..=900)]
    {
        let (_, spans) = observe("info", LogFormat::Text, Some(ratio), || {
            (0..requests).for_each(|_| drop(request(None)))
        });
        assert!(expected.contains(&spans.len()), "{} of {requests} at {ratio}", spans.len());
    }
}

#[test]
fn traces_are_capped_for_each_second() {
    let sampler = Sampler::new(1.0);
    let now = Instant::now();
    let admitted = |after_ms| {
        (0..1500).filter(|_| sampler.admit(now + Duration::from_millis(after_ms))).count()
    };
    assert_eq!([1000, 1999, 2000].map(admitted), [1000, 0, 1000]);

    let since = Instant::now();
    let flood = || (0..20_000).for_each(|at| drop(request((at % 2 == 0).then_some(TRACEPARENT))));
    let (_, spans) = observe("info", LogFormat::Text, Some(1.0), flood);
    let cap = TRACES_PER_SECOND_MAX as usize;
    let seconds = since.elapsed().as_secs() as usize + 1;
    assert!((cap..=cap * seconds).contains(&spans.len()), "{} in {seconds} s", spans.len());
}
