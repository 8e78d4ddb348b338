//! Writes to standard error: the filtered log, as text or JSON, and notes to the user. A line that cannot be written is
//! dropped, and the command continues.

mod queue;

use std::io::{self, IsTerminal as _, Write as _};
use std::sync::OnceLock;
use std::time::Duration;

use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::writer::BoxMakeWriter;

use crate::args::LogFormat;
use crate::failure::Failure;
use crate::text::bare;
use queue::Queue;

/// The queue of the non-blocking log, if that is in use.
static QUEUE: OnceLock<Queue> = OnceLock::new();
/// How long the program waits at exit for the queue to drain.
const READER_PATIENCE: Duration = Duration::from_secs(1);

/// Starts logging. The filter is a level, or targets with levels: `info,kontiki_raft=debug`. With `never_blocks`, lines go
/// through a queue, so that a stalled reader of standard error cannot block a server or a lock holder.
pub fn start(filter: &str, format: LogFormat, never_blocks: bool) -> Result<(), Failure> {
    let parsed = EnvFilter::builder().parse(directives(filter)).map_err(|error| {
        Failure::usage(format!("the log filter `{filter}` does not parse ({error}); give a level (error, warn, info, debug, trace) or info,kontiki_raft=debug"))
    })?;
    let queue = if never_blocks { Queue::start(io::stderr(), lost).ok() } else { None };
    let writer = match queue.map(|queue| QUEUE.get_or_init(|| queue)) {
        Some(queue) => BoxMakeWriter::new(move || queue.clone()),
        None => BoxMakeWriter::new(io::stderr),
    };
    // By default, `tracing_subscriber` would report write errors on standard error too, and panic if that fails.
    let builder = tracing_subscriber::fmt().log_internal_errors(false).with_env_filter(parsed).with_writer(writer);
    let started = match format {
        LogFormat::Text => builder.with_ansi(io::stderr().is_terminal()).try_init(),
        LogFormat::Json => builder.json().flatten_event(true).try_init(),
    };
    started.map_err(|error| Failure::internal(format!("logging could not be started: {error}")))
}

/// Translates log level names that other programs use into those of `tracing`. They would otherwise be parsed as target names,
/// and nothing would be logged.
fn directives(filter: &str) -> String {
    let each =
        bare(filter).split(',').map(str::trim).filter(|directive| !directive.is_empty()).map(|directive| match directive {
            "warning" => "warn",
            "err" | "fatal" | "panic" | "critical" => "error",
            "none" => "off",
            known => known,
        });
    each.collect::<Vec<_>>().join(",")
}

fn lost(lines: u64) {
    tracing::warn!(lines, "a part of this log was lost: standard error was not read fast enough");
}

/// Prints a note for the user on standard error.
pub fn say(text: &str) {
    let line = format!("{text}\n");
    match QUEUE.get() {
        Some(queue) => queue.push(line.as_bytes()),
        None => {
            let _ = io::stderr().write_all(line.as_bytes());
        }
    }
}

/// Waits a bounded time for queued lines to be written.
pub fn finish() {
    if let Some(queue) = QUEUE.get() {
        queue.is_written_within(READER_PATIENCE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
            EnvFilter::builder().parse(directives(typed)).expect(typed);
        }
    }
}
