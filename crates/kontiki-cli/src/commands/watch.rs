//! `watch`: prints writes as they happen, until it is interrupted.

use std::time::Duration;

use kontiki::{Client, ErrorKind, Event, Mark, Update, WatchOptions};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::args::OutputFormat;
use crate::failure::Failure;
use crate::log::note;
use crate::output::{self, Output, Stop};
use crate::signals::Signals;

/// How often JSON output includes a resume token while there are no writes. This keeps a saved
/// token from becoming older than the retained history.
const QUIET_TOKEN_EVERY: Duration = Duration::from_secs(5);
/// The lag at which the user is warned that the watch is behind. Without the warning, a lack of
/// output could be mistaken for a lack of writes.
const STALE: Duration = Duration::from_secs(5);

/// Prints updates, and tracks what has been printed.
struct Printer {
    output: Output,
    keys_only: bool,
    /// When the last resume token was printed.
    token_printed_at: Option<Instant>,
    is_stale: bool,
    /// Whether the initial snapshot of `--rows` is being printed.
    is_in_rows: bool,
}

impl Printer {
    fn print(&mut self, update: &Update) -> Result<(), Stop> {
        let mut lines = Vec::new();
        self.is_in_rows |= update.restarts;

        let ends_rows = update.age.is_some() && std::mem::take(&mut self.is_in_rows);
        if self.output.format == OutputFormat::Json {
            lines.extend(update.restarts.then(|| json!({ "type": "restart" }).to_string()));
            lines.extend(update.events.iter().map(|event| self.object(event).to_string()));
            if !lines.is_empty()
                || ends_rows
                || self.token_printed_at.is_none_or(|at| at.elapsed() >= QUIET_TOKEN_EVERY)
            {
                let age_ms = update.age.map(|age| age.as_millis() as u64);
                lines.push(
                    json!({ "type": "mark", "mark": update.mark.to_string(), "age_ms": age_ms })
                        .to_string(),
                );
                self.token_printed_at = Some(Instant::now());
            }
        } else {
            self.remark(update);
            lines.extend(update.events.iter().map(|event| self.line(event)));
            self.token_printed_at = Some(Instant::now());
        }

        if !lines.is_empty() {
            output::line(&lines.join("\n"))?;
        }
        if ends_rows && self.output.format == OutputFormat::Table {
            note("all rows are printed; new writes follow");
        }
        Ok(())
    }

    /// Reports restarts and lag on standard error, since the event lines cannot show them.
    fn remark(&mut self, update: &Update) {
        if update.restarts && self.token_printed_at.is_some() {
            note("the history behind this watch is gone; all rows follow");
        }
        let is_stale = update.age.is_some_and(|age| age >= STALE);
        match (std::mem::replace(&mut self.is_stale, is_stale), is_stale) {
            (false, true) => note(&format!(
                "this watch is more than {STALE:?} behind the cluster; it continues, and \
                 loses no events"
            )),
            (true, false) => note("this watch has caught up"),
            _ => {}
        }
    }

    fn line(&self, event: &Event) -> String {
        let head = format!("{}  {:7}  {}", event.version, kind(event), self.output.key(&event.key));
        match &event.value {
            Some(value) if !self.keys_only && !value.is_empty() => {
                format!("{head}  {}", self.output.cell(value))
            }
            _ => head,
        }
    }

    fn object(&self, event: &Event) -> Value {
        let mut object = json!({ "type": kind(event), "version": output::version(event.version) });
        if let Some(value) = event.value.as_ref().filter(|_| !self.keys_only) {
            self.output.encoding.add_field(&mut object, "value", value);
        }
        self.output.with_field(object, "key", &event.key)
    }
}

fn kind(event: &Event) -> &'static str {
    match (&event.value, event.expired) {
        (Some(_), _) => "put",
        (None, false) => "deleted",
        (None, true) => "expired",
    }
}

/// Prints events until the watch fails, a signal arrives, or standard output is closed.
pub async fn run(
    client: &Client,
    output: Output,
    options: WatchOptions,
    keys_only: bool,
) -> Result<(), Stop> {
    let mut signals = Signals::listen_with_deadline();
    let mut reader_gone = std::pin::pin!(output::reader_gone());
    let mut printer =
        Printer { output, keys_only, token_printed_at: None, is_stale: false, is_in_rows: false };
    let mut watch = client.watch(options);
    let mut resume_token = None::<Mark>;
    let failure = loop {
        let update = tokio::select! {
            biased;
            _ = signals.next() => break Failure::interrupted("interrupted"),
            () = &mut reader_gone => return Err(Stop::ReaderGone),
            update = watch.next() => update,
        };

        match update {
            Some(Ok(update)) => {
                printer.print(&update)?;
                resume_token = Some(update.mark);
            }
            Some(Err(error))
                if matches!(error.kind(), ErrorKind::Version | ErrorKind::HistoryChanged) =>
            {
                let message = format!(
                    "the watch cannot resume after its mark: start over with --rows, without \
                     --after ({error})"
                );
                return Err(Failure { message, ..Failure::from(error) }.into());
            }
            Some(Err(error)) => break error.into(),
            None => break Failure::internal("the watch has ended without a reason"),
        }
    };

    Err(match resume_token {
        Some(resume_token) => {
            failure.with_advice(format!("to resume, add --after {resume_token}")).into()
        }
        None => failure.into(),
    })
}
