//! Keeps openraft's routine messages out of the host's log.
//!
//! openraft reports every vote at the level `INFO` and every unanswered message at `WARN`, for each group. Kontiki logs what an
//! operator needs to know by itself. So openraft's code runs under a subscriber that passes everything on to the host's, except
//! for those messages. They are passed on too if the host's filter asks for them: by enabling `DEBUG` for `openraft` or for this
//! crate, or by enabling `INFO` for `openraft` but not in general.

use futures::future::Either;
use tracing::instrument::WithSubscriber as _;
use tracing_core::callsite::DefaultCallsite;
use tracing_core::span::{Attributes, Current, Id, Record};
use tracing_core::{Dispatch, Event, Interest, Kind, Level, LevelFilter, Metadata, Subscriber, metadata};

/// Returns a subscriber's interest in events with a target and level. Unlike `tracing::enabled!`, this leaves no state behind in
/// per-layer filters.
macro_rules! interest {
    ($host:expr, $target:literal, $level:ident) => {{
        static CALLSITE: DefaultCallsite = DefaultCallsite::new(&METADATA);
        static METADATA: Metadata<'static> =
            metadata! { name: "probe", target: $target, level: Level::$level, fields: &[], callsite: &CALLSITE, kind: Kind::EVENT };
        $host.register_callsite(&METADATA)
    }};
}

/// The filter of one node. It is empty, and costs nothing, if it would hide nothing.
#[derive(Clone)]
pub(crate) struct LogFilter(Option<Dispatch>);

impl LogFilter {
    /// Creates the filter for the caller's subscriber.
    pub(crate) fn current() -> Self {
        let host = Dispatch::default();
        let hides = !interest!(host, "openraft", WARN).is_never() && !asks_for_all(&host);
        Self(hides.then(|| Dispatch::new(Filtered(host))))
    }

    /// Applies the filter while `future` is polled.
    pub(crate) fn around<F: Future>(&self, future: F) -> Either<tracing::instrument::WithDispatch<F>, F> {
        match &self.0 {
            Some(filtered) => Either::Left(future.with_subscriber(filtered.clone())),
            None => Either::Right(future),
        }
    }
}

fn asks_for_all(host: &Dispatch) -> bool {
    interest!(host, "kontiki_raft", DEBUG).is_always()
        || interest!(host, "openraft", DEBUG).is_always()
        || (interest!(host, "openraft", INFO).is_always() && interest!(host, "", INFO).is_never())
}

fn is_routine(metadata: &Metadata<'_>) -> bool {
    metadata.is_event() && matches!(*metadata.level(), Level::INFO | Level::WARN) && metadata.target().starts_with("openraft")
}

/// The host's subscriber, without openraft's routine messages.
struct Filtered(Dispatch);

impl Subscriber for Filtered {
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        let interest = self.0.register_callsite(metadata);
        if is_routine(metadata) && !interest.is_never() { Interest::sometimes() } else { interest }
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        // The host may have changed its filter since the node started.
        (!is_routine(metadata) || asks_for_all(&self.0)) && self.0.enabled(metadata)
    }

    /// `tracing` uses the highest hint of all subscribers, and the host's is among them.
    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::OFF)
    }

    fn event(&self, event: &Event<'_>) {
        self.0.event(event);
    }

    fn new_span(&self, span: &Attributes<'_>) -> Id {
        self.0.new_span(span)
    }

    fn record(&self, span: &Id, values: &Record<'_>) {
        self.0.record(span, values);
    }

    fn record_follows_from(&self, span: &Id, follows: &Id) {
        self.0.record_follows_from(span, follows);
    }

    fn enter(&self, span: &Id) {
        self.0.enter(span);
    }

    fn exit(&self, span: &Id) {
        self.0.exit(span);
    }

    fn clone_span(&self, span: &Id) -> Id {
        self.0.clone_span(span)
    }

    fn try_close(&self, span: Id) -> bool {
        self.0.try_close(span)
    }

    fn current_span(&self) -> Current {
        self.0.current_span()
    }
}
