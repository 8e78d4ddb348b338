//! Writes to standard error: the filtered log, as text or JSON, and notes to the user. A line that
//! cannot be written is dropped, and the command continues. A server can also export traces.
//!
//! ```text
//!   events, and all other spans ── log filter ──> queue ──> standard error
//!   the spans of calls ─────────── sampling ────> otlp ───> an OpenTelemetry collector
//! ```

mod otlp;
mod propagator;
mod queue;
mod sampling;

use std::io::{self, IsTerminal as _, Write as _};
use std::sync::OnceLock;
use std::time::Duration;

use kontiki::admin::TRACE_TARGET;
use tracing::Dispatch;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer, Registry};

use crate::failure::Failure;
use crate::settings::{LogFormat, ServerSettings};
use crate::text::{bare, inert};
use queue::Queue;
use sampling::Traces;

/// The queue of log lines, if logging is non-blocking.
static QUEUE: OnceLock<Queue> = OnceLock::new();
/// How long the program waits at exit for the queue to drain.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Starts logging. The filter is a level, or targets with levels: `info,kontiki_raft=debug`. With
/// `never_blocks`, lines go through a queue, so that a stalled reader of standard error cannot
/// block a server or a lock holder. Also starts the export of traces, if the settings of a `server`
/// name a collector.
pub fn start(
    filter: &str,
    format: LogFormat,
    never_blocks: bool,
    server: Option<&ServerSettings>,
) -> Result<(), Failure> {
    let filter = parse(filter)?;
    let (traces, untraced) = match server.map_or(Ok(None), otlp::start) {
        Ok(traces) => (traces, None),
        Err(why) => (None, Some(why)),
    };

    let queue = if never_blocks { Queue::start(io::stderr(), lost).ok() } else { None };
    let writer = match queue.map(|queue| QUEUE.get_or_init(|| queue)) {
        Some(queue) => BoxMakeWriter::new(move || queue.clone()),
        None => BoxMakeWriter::new(io::stderr),
    };
    let started =
        subscriber(lines(format, writer, io::stderr().is_terminal()), filter, traces).try_init();
    started.map_err(|error| Failure::internal(format!("logging could not be started: {error}")))?;

    if let Some(why) = untraced {
        tracing::warn!("no traces are sent: {why}");
    }
    Ok(())
}

/// Parses a log filter. The filter always excludes the spans used for tracing, which would
/// otherwise appear as the context of log lines.
fn parse(filter: &str) -> Result<EnvFilter, Failure> {
    EnvFilter::builder()
        .parse(format!("{},{TRACE_TARGET}=off", quiet_openraft(directives(filter))))
        .map_err(|error| {
            Failure::usage(format!(
                "the log filter `{filter}` does not parse ({error}); give a level (error, warn, \
                 info, debug, trace) or info,kontiki_raft=debug"
            ))
        })
}

/// The layer that writes log lines.
type Lines = Box<dyn Layer<Registry> + Send + Sync>;

fn lines(format: LogFormat, writer: BoxMakeWriter, has_colours: bool) -> Lines {
    // By default, `tracing_subscriber` would report write errors on standard error too, and panic
    // if that fails.
    let layer = tracing_subscriber::fmt::layer().log_internal_errors(false).with_writer(writer);
    match format {
        LogFormat::Text => layer.with_ansi(has_colours).boxed(),
        LogFormat::Json => layer.json().flatten_event(true).boxed(),
    }
}

/// Combines the log with the export of traces. The two layers have separate filters, so that
/// neither affects the other.
fn subscriber(lines: Lines, filter: EnvFilter, traces: Option<Traces>) -> Dispatch {
    let registry = tracing_subscriber::registry();
    match traces {
        None => registry.with(lines).with(filter).into(),
        Some(traces) => registry.with(lines.with_filter(filter)).with(traces.layer()).into(),
    }
}

/// Translates log level names that other programs use into those of `tracing`. The foreign names
/// would otherwise be parsed as target names, and nothing would be logged.
fn directives(filter: &str) -> String {
    let each =
        bare(filter).split(',').map(str::trim).filter(|directive| !directive.is_empty()).map(
            |directive| match directive {
                "warning" => "warn",
                "err" | "fatal" | "panic" | "critical" => "error",
                "none" => "off",
                known => known,
            },
        );
    each.collect::<Vec<_>>().join(",")
}

/// Keeps the levels `info` and `warn` from enabling openraft's messages, unless the filter names
/// openraft. That library reports every vote and every unanswered message of each group.
fn quiet_openraft(directives: String) -> String {
    let general_level =
        directives.rsplit(',').find_map(|directive| directive.parse::<LevelFilter>().ok());
    let names_openraft =
        directives.split(',').any(|directive| directive.split('=').next() == Some("openraft"));

    match general_level {
        Some(LevelFilter::INFO | LevelFilter::WARN) if !names_openraft => {
            directives + ",openraft=error"
        }
        _ => directives,
    }
}

fn lost(lines: u64) {
    tracing::warn!(lines, "a part of this log was lost: standard error was not read fast enough");
}

/// Prints a note for the user on standard error. It cannot control a terminal.
pub fn say(text: &str) {
    let line = format!("{}\n", inert(text));
    match QUEUE.get() {
        Some(queue) => queue.push(line.as_bytes()),
        None => {
            let _ = io::stderr().write_all(line.as_bytes());
        }
    }
}

/// Waits a bounded time for queued spans to be exported, and for queued lines to be written.
pub fn finish() {
    otlp::finish();
    if let Some(queue) = QUEUE.get() {
        queue.is_written_within(DRAIN_TIMEOUT);
    }
}

/// Writes a remark to standard error, after the name of the program.
pub fn note(text: &str) {
    say(&format!("kontiki: {text}"));
}

#[cfg(test)]
mod tests;
