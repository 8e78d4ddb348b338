//! `import`: writes rows in batches, and saves a checkpoint from which an interrupted import can
//! resume.
//!
//! ```text
//!   lines ──► existing keys ──► guard of tables ──► window of chunks ──► checkpoint
//! ```
//!
//! Repeating a put is harmless, so the checkpoint may lag. It is never ahead, because it advances
//! past a row only once that row and all earlier ones are acknowledged. Two rows with the same key
//! are never in flight together, so the later one wins. A table's record waits for all earlier
//! rows, because it declares the table's indexes finished.

mod existing;
mod window;
mod writer;

use std::collections::HashSet;
use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::FuturesOrdered;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use indicatif::{ProgressBar, ProgressStyle};
use kontiki::{Error, ErrorKind};
use kontiki_client::Client;
use kontiki_recipes::inspect::{TableKey, TablePart, format_tuple};
use serde_json::json;
use tokio::time::Instant;

use self::window::{Admitted, Chunk, Window};
use self::writer::{Destination, Failed, Namespace, Writer, retrying};
use super::lines::{InputRow, Lines};
use super::table_guard::{ImportGuard, Precondition};
use crate::args::Import;
use crate::args::low::Foreign;
use crate::checkpoint::Checkpoint;
use crate::encoding::Encoding;
use crate::failure::{Exit, Failure};
use crate::log::note;
use crate::output::{Output, Stop};
use crate::signals::Signals;
use crate::values::show_rows;

/// How often the checkpoint is written.
const SAVE_EVERY: Duration = Duration::from_millis(500);

/// A row of the input, once the guard of tables has seen it.
enum Checked {
    Write(Admitted),
    /// The row need not be written. This is the checkpoint after it.
    Skip(Checkpoint),
}

struct Progress {
    acknowledged: Checkpoint,
    state: Option<PathBuf>,
    /// Whether a failure to write the checkpoint has already been reported.
    complained: bool,
    saved: Instant,
    bar: ProgressBar,
}

impl Progress {
    fn new(acknowledged: Checkpoint, state: Option<PathBuf>, bar: ProgressBar) -> Self {
        Self { acknowledged, state, complained: false, saved: Instant::now(), bar }
    }

    /// Acknowledges the rows of a chunk up to the first that has failed.
    fn note(&mut self, chunk: &Chunk, written: Result<(), Failed>) -> Result<(), Failure> {
        let after = match &written {
            Ok(()) => chunk.end,
            Err((at, _)) => chunk.rows[..*at].last().map(|row| row.input.after),
        };
        if let Some(after) = after {
            self.acknowledge(after);
        }
        written.map_err(|(at, error)| failure_at(&chunk.rows[at].input, error))
    }

    fn acknowledge(&mut self, after: Checkpoint) {
        self.acknowledged = after.with_target_of(&self.acknowledged);
        self.bar.set_position(after.offset_bytes);
        self.bar.set_message(show_rows(after.rows));
        if self.saved.elapsed() >= SAVE_EVERY {
            self.save();
        }
    }

    /// Writes the checkpoint, if one is configured, and returns whether it was written. The import
    /// continues either way, but without a checkpoint it cannot resume after an interruption.
    fn save(&mut self) -> bool {
        self.saved = Instant::now();
        let Some(path) = &self.state else { return false };
        let Err(failure) = self.acknowledged.save(path) else { return true };
        if !std::mem::replace(&mut self.complained, true) {
            let text = format!(
                "{failure}; the import continues, but cannot be resumed after an interruption"
            );
            self.bar.suspend(|| note(&text));
        }
        false
    }
}

/// Returns a progress bar on standard error. The bar is hidden unless standard error is a terminal.
pub fn bar(size_bytes: Option<u64>) -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let (bar, template) = match size_bytes {
        Some(size) => (
            ProgressBar::new(size),
            "{bar:30} {percent:>3} %  {bytes} of {total_bytes}  {binary_bytes_per_sec}  {msg}  \
             {eta} left",
        ),
        None => (ProgressBar::new_spinner(), "{spinner} {bytes}  {binary_bytes_per_sec}  {msg}"),
    };
    bar.with_style(
        ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar()),
    )
}

/// An import whose input is open and positioned at the checkpoint.
pub struct Opened {
    import: Import,
    lines: Lines,
    start: Checkpoint,
    /// Some of the keys that the checkpoint takes to be imported.
    sample: Vec<Bytes>,
}

pub async fn open(import: Import, encoding: Encoding) -> Result<Opened, Failure> {
    let lines = match import.from {
        Some(Foreign::Etcd) => Lines::open_listing(import.file.as_deref()).await?,
        _ => Lines::open(import.file.as_deref()).await?,
    };
    let mut lines = lines.in_format(import.from, encoding);
    let earlier = match (&import.state, import.restart) {
        (Some(path), false) => Checkpoint::load(path)?,
        _ => None,
    };
    let mut sample = Vec::new();
    if let Some(checkpoint) = &earlier {
        sample = lines.skip_to(checkpoint).await?;
        note(&format!(
            "resuming after line {}, with {} already imported",
            checkpoint.lines,
            show_rows(checkpoint.rows)
        ));
    }
    Ok(Opened { import, lines, start: earlier.unwrap_or_else(Checkpoint::start), sample })
}

/// Fails if keys have been deleted since an interrupted import wrote them.
async fn check_imported(client: &Client, import: &Import, keys: Vec<Bytes>) -> Result<(), Failure> {
    // An import need not write a table's other keys.
    let is_row = |key: &Bytes| TableKey::parse(key).is_none_or(|key| key.part == TablePart::Row);
    for key in keys.into_iter().filter(is_row) {
        match retrying(import.retry_timeout, || existing::exists(client, &key)).await {
            Ok(false) => {
                return Err(Failure::bad_file(format!(
                    "the key `{}` was imported before the interruption, and is gone; add --restart \
                     to import from the start",
                    Encoding::Text.show_key(&key)
                )));
            }
            // A caller who may write keys but not read them has to trust the checkpoint.
            Err(error) if error.kind() != ErrorKind::Denied => return Err(error.into()),
            _ => {}
        }
    }
    Ok(())
}

/// Imports rows until the end of the input or the first row that cannot be written.
pub async fn run(client: &Client, output: Output, opened: Opened) -> Result<(), Stop> {
    let Opened { import, mut lines, start, sample } = opened;
    let cluster =
        client.cluster().ok_or_else(|| Failure::internal("the cluster did not report its id"))?;
    let start = start.of_import_into(cluster, client.namespace_id())?;
    check_imported(client, &import, sample).await?;

    let started = Instant::now();
    let bar = bar(lines.size_bytes);
    let mut progress = Progress::new(start, import.state.clone(), bar);
    let guard = ImportGuard::new(client, &import, output.encoding, start.rows > 0);
    let namespace = Namespace::new(client, &guard, import.retry_timeout);
    let admits =
        async |row: &InputRow| retrying(import.retry_timeout, || namespace.admits(row)).await;
    let rows = check_rows(existing::mark_kept(lines.rows(), client, &import), &admits);

    // After the first signal, the import waits for the writes in flight. A second signal stops it
    // at once.
    let ended = tokio::select! {
        ended = put_rows(rows, &namespace, import.concurrency, &mut progress, interrupted(1)) => {
            ended
        }
        () = interrupted(2) => Err(Failure::interrupted("interrupted twice")),
    };

    progress.bar.finish_and_clear();
    let rows = progress.acknowledged.rows - start.rows;
    if let Err(failure) = ended {
        // The rows that were left out are acknowledged too.
        let rows = rows.min(namespace.sent());
        if failure.exit == Exit::Usage && progress.acknowledged.rows == 0 {
            return Err(failure.into());
        }
        let advice = if failure.exit == Exit::Usage {
            // A user who corrects a bad row may also delete the rows before it.
            if let Some(Err(failure)) = import.state.as_deref().map(Checkpoint::remove) {
                note(&format!("{failure}; add --restart to the next import"));
            }
            format!("{} put; the next import begins with the first row again", show_rows(rows))
        } else if progress.save() {
            format!("{} put and checkpointed: run the same command to resume", show_rows(rows))
        } else {
            format!(
                "{} put; use --state FILE to be able to resume after an interruption",
                show_rows(rows)
            )
        };
        let failure = if rows > 0 { failure.partly_applied() } else { failure };
        return Err(failure.with_advice(advice).into());
    }

    if let Some(Err(failure)) = import.state.as_deref().map(Checkpoint::remove) {
        note(&format!("{failure}; remove it, or the next import of this file begins at its end"));
    }

    if lines.leased > 0 {
        note(&format!("left out {} under leases", show_rows(lines.leased)));
    }
    if lines.expired > 0 {
        note(&format!("left out {} whose TTL has passed", show_rows(lines.expired)));
    }
    if lines.flagged > 0 {
        note(&format!("dropped Consul's flags of {}", show_rows(lines.flagged)));
    }
    let kept = namespace.kept();
    if kept > 0 {
        let rows = show_rows(kept);
        note(&format!("left out {rows} whose keys exist; --overwrite would replace those"));
    }

    let rows = rows - kept;
    let seconds = started.elapsed().as_secs_f64();
    output.confirm(
        format!(
            "imported {} in {seconds:.1} s ({:.0} rows/s)",
            show_rows(rows),
            rows as f64 / seconds.max(0.001)
        ),
        json!({
            "rows": rows,
            "rows_before": start.rows,
            "kept": kept,
            "expired": lines.expired,
            "seconds": seconds,
        }),
    )
}

/// Waits until `times` termination signals have arrived since this call.
fn interrupted(times: usize) -> impl Future<Output = ()> {
    let mut signals = Signals::listen();
    async move {
        for _ in 0..times {
            signals.next().await;
        }
    }
}

/// Shows the rows to `admits` in order, which says which must be written.
fn check_rows(
    rows: impl Stream<Item = Result<InputRow, Failure>>,
    admits: &impl AsyncFn(&InputRow) -> Result<Option<Precondition>, Error>,
) -> impl Stream<Item = Result<Checked, Failure>> {
    rows.and_then(move |row| async move {
        Ok(match admits(&row).await.map_err(|error| failure_at(&row, error))? {
            Some(precondition) => Checked::Write(Admitted { input: row, precondition }),
            None => Checked::Skip(row.after),
        })
    })
}

fn failure_at(row: &InputRow, error: Error) -> Failure {
    let key = match TableKey::parse(&row.key).filter(|_| row.is_typed) {
        Some(key) => format_tuple(key.tuple),
        None => Encoding::Text.show_key(&row.key),
    };
    let message = format!("line {} (key `{key}`): {error}", row.after.lines);
    Failure { message, ..Failure::from(error) }
}

fn is_table_record(row: &InputRow) -> bool {
    TableKey::parse(&row.key).is_some_and(|key| key.part == TablePart::Record)
}

/// Writes the rows until they end, one fails, or `stop` completes. After an interruption it waits
/// for the chunks in flight, so that they need not be repeated.
async fn put_rows(
    rows: impl Stream<Item = Result<Checked, Failure>>,
    destination: &impl Destination,
    concurrency: usize,
    progress: &mut Progress,
    stop: impl Future<Output = ()>,
) -> Result<(), Failure> {
    let mut rows = pin!(rows);
    let mut stop = pin!(stop);
    let writer = Writer::new(destination, concurrency);
    let write = async |chunk: Chunk| {
        let since = Instant::now();
        let written = writer.write_chunk(&chunk.rows).await;
        (chunk, written, since.elapsed())
    };

    let mut window = Window::new(concurrency);
    let mut in_flight = FuturesOrdered::new();
    let mut open = Chunk::default();
    // These are the keys of the open chunk, and of those in flight.
    let mut keys = HashSet::new();
    // This row has been read, but cannot join the open chunk yet.
    let mut held: Option<Admitted> = None;
    let mut is_starved = false;
    // This says why the reading has ended. It is reported once the earlier rows are acknowledged.
    let mut ended = None;
    let mut is_stopped = false;

    loop {
        if let Some(row) = held.take_if(|row| {
            let must_wait =
                keys.contains(&row.input.key) || (!keys.is_empty() && is_table_record(&row.input));
            !must_wait && window.fits(&open, row)
        }) {
            keys.insert(row.input.key.clone());
            open.push(row);
        }

        let is_due = std::mem::take(&mut is_starved) || held.is_some() || ended.is_some();
        if is_due && open.end.is_some() && window.admits(&open) {
            window.send(&open);
            in_flight.push_back(write(std::mem::take(&mut open)));
            continue;
        }
        if let Some(ended) = ended.take_if(|_| in_flight.is_empty()) {
            return ended;
        }

        tokio::select! {
            biased;
            () = &mut stop, if !is_stopped => {
                is_stopped = true;
                ended = Some(Err(Failure::interrupted("interrupted")));
                held = None;
                open = Chunk::default();
            }
            Some((chunk, written, took)) = in_flight.next() => {
                progress.note(&chunk, written)?;
                window.acknowledge(&chunk, took);
                for row in &chunk.rows {
                    keys.remove(&row.input.key);
                }
            }
            row = rows.next(), if ended.is_none() && held.is_none() => match row {
                Some(Ok(Checked::Write(row))) => held = Some(row),
                Some(Ok(Checked::Skip(after))) => open.end = Some(after),
                Some(Err(failure)) => ended = Some(Err(failure)),
                None => ended = Some(Ok(())),
            },
            // The rows of a slow pipe do not wait for their chunk to fill.
            () = std::future::ready(()), if open.end.is_some() && window.is_empty() => {
                is_starved = true;
            }
        }
    }
}

#[cfg(test)]
mod tests;
