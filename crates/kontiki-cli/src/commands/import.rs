//! `import`: writes rows with a bounded number of concurrent puts, and saves a checkpoint from
//! which an interrupted import can resume.
//!
//! ```text
//!   lines ──► window of puts (at most `concurrency`, one for each key) ──► acknowledged, in input order ──► checkpoint
//! ```
//!
//! Repeating a put is harmless, so the checkpoint may lag. It is never ahead, because it advances
//! past a row only once that row and all earlier ones are acknowledged. Two rows with the same key
//! are never written concurrently, so the later one wins.

use std::collections::HashSet;
use std::future::Future;
use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesOrdered;
use indicatif::{ProgressBar, ProgressStyle};
use kontiki::{Error, ErrorKind, WriteBatch};
use kontiki_backup::shared::SavedRow;
use kontiki_client::Client;
use serde_json::json;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::lines::{InputRow, Lines};
use super::table_guard::ImportGuard;
use crate::args::Import;
use crate::args::low::Foreign;
use crate::checkpoint::Checkpoint;
use crate::encoding::Encoding;
use crate::failure::{Exit, Failure};
use crate::log::say;
use crate::output::{Output, Stop};
use crate::signals::Signals;
use crate::values::show_rows;

/// How often the checkpoint is written.
const SAVE_EVERY: Duration = Duration::from_millis(500);
/// The pause between two attempts to put a row, in addition to the client's own backoff.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The initial and minimum limit on bytes in flight: about what a slow link carries in one second.
const WINDOW_BYTES_MIN: usize = 64 * 1024;
/// A put that takes longer than this lowers the limit on bytes in flight, and a faster put raises
/// it.
const PUT_TIME_TARGET: Duration = Duration::from_secs(1);

/// A put in flight. It yields the input line, the result and the time taken.
type PendingPut = JoinHandle<(InputRow, Result<(), Error>, Duration)>;

/// Limits the bytes in flight to what the network carries in about a second. Otherwise many large
/// rows could compete for a slow link until all of them time out.
struct ByteWindow {
    in_flight: usize,
    limit: usize,
}

impl ByteWindow {
    fn size_of(line: &InputRow) -> usize {
        line.key.len() + line.value.len()
    }

    /// Returns whether a row fits into the limit. One row is always admitted, whatever its size.
    fn admits(&self, line: &InputRow) -> bool {
        self.in_flight == 0 || self.in_flight + Self::size_of(line) <= self.limit
    }

    fn acknowledge(&mut self, line: &InputRow, took: Duration) {
        let size = Self::size_of(line);
        if took > PUT_TIME_TARGET {
            self.limit = self.limit.saturating_sub(size).max(WINDOW_BYTES_MIN);
        } else if self.in_flight * 2 >= self.limit {
            self.limit += size;
        }
        self.in_flight -= size;
    }
}

/// The state of a running import.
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
            let note = format!(
                "kontiki: {failure}; the import continues, but cannot be resumed after an \
                 interruption"
            );
            self.bar.suspend(|| say(&note));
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
}

/// Opens the input.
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
    if let Some(checkpoint) = &earlier {
        lines.skip_to(checkpoint).await?;
        say(&format!(
            "kontiki: resuming after line {}, with {} already imported",
            checkpoint.lines,
            show_rows(checkpoint.rows)
        ));
    }
    Ok(Opened { import, lines, start: earlier.unwrap_or_else(Checkpoint::start) })
}

/// Imports rows until the end of the input or the first row that cannot be written.
pub async fn run(client: &Client, output: Output, opened: Opened) -> Result<(), Stop> {
    let Opened { import, mut lines, start } = opened;
    let cluster =
        client.cluster().ok_or_else(|| Failure::internal("the cluster did not report its id"))?;
    let start = start.of_import_into(cluster, client.namespace_id())?;
    let started = Instant::now();
    let bar = bar(lines.size_bytes);
    let mut progress = Progress::new(start, import.state.clone(), bar);
    let guard = Arc::new(ImportGuard::new(client, &import, output.encoding, start.rows > 0));
    let kept = Arc::<AtomicU64>::default();
    let put = putter(client.clone(), Arc::clone(&guard), &import, Arc::clone(&kept));

    // After the first signal, the import waits for the puts in flight. A second signal stops it at
    // once.
    let ended = tokio::select! {
        ended = put_rows(&mut lines, &put, import.concurrency, &mut progress, interrupted(1)) => {
            ended
        }
        () = interrupted(2) => Err(Failure::interrupted("interrupted twice")),
    };

    progress.bar.finish_and_clear();
    let rows = progress.acknowledged.rows - start.rows;
    if let Err(failure) = ended {
        if failure.exit == Exit::Usage && progress.acknowledged.rows == 0 {
            return Err(failure.into());
        }
        let advice = if progress.save() {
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
        say(&format!(
            "kontiki: {failure}; remove it, or the next import of this file begins at its end"
        ));
    }

    if lines.leased > 0 {
        say(&format!("kontiki: left out {} under leases", show_rows(lines.leased)));
    }

    if lines.flagged > 0 {
        say(&format!("kontiki: dropped Consul's flags of {}", show_rows(lines.flagged)));
    }
    let kept = kept.load(Ordering::Relaxed);
    if kept > 0 {
        say(&format!("kontiki: left out {} whose keys exist", show_rows(kept)));
    }

    let rows = rows - kept;
    let seconds = started.elapsed().as_secs_f64();
    output.confirm(
        || {
            format!(
                "imported {} in {seconds:.1} s ({:.0} rows/s)",
                show_rows(rows),
                rows as f64 / seconds.max(0.001)
            )
        },
        || json!({ "rows": rows, "rows_before": start.rows, "kept": kept, "seconds": seconds }),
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

/// Returns a function that puts one row, retrying transient errors for up to `retry_timeout`. A
/// blind put is idempotent, so it is retried even after an ambiguous result. `kept` counts the rows
/// that `--if-absent` leaves out.
fn putter(
    client: Client,
    guard: Arc<ImportGuard>,
    import: &Import,
    kept: Arc<AtomicU64>,
) -> impl Fn(SavedRow) -> futures::future::BoxFuture<'static, Result<(), Error>> + use<> {
    let Import { retry_timeout, if_absent, .. } = *import;
    move |row| {
        let kept = Arc::clone(&kept);
        let batch = WriteBatch::new();
        let batch = if if_absent { batch.if_absent(row.key.clone()) } else { batch };
        let client = client.clone();
        let guard = Arc::clone(&guard);
        Box::pin(async move {
            let until = Instant::now() + retry_timeout;
            loop {
                let written = async {
                    while let Some(record) = guard.admits(&row.key, &row.value).await? {
                        match client.write(record.add_to(row.clone().put(batch.clone()))).await {
                            Err(error) if guard.renew(&record, &error).await? => {}
                            written => return written.map(drop),
                        }
                    }
                    Ok(())
                };
                let Err(error) = written.await else { return Ok(()) };
                if if_absent && error.kind() == ErrorKind::ConditionFailed {
                    kept.fetch_add(1, Ordering::Relaxed);
                    return Ok(());
                }

                // This is narrower than `Error::is_transient`, so that a storage fault is reported
                // immediately.
                let is_transient = matches!(
                    error.kind(),
                    ErrorKind::Unavailable
                        | ErrorKind::Overloaded
                        | ErrorKind::Ambiguous
                        | ErrorKind::Session
                );
                if !is_transient || Instant::now() >= until {
                    return Err(error);
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        })
    }
}

/// Puts the input rows concurrently until the input ends, a row fails, or `stop` completes. After
/// an interruption it waits for the puts in flight, so that they need not be repeated.
async fn put_rows<F>(
    lines: &mut Lines,
    put: &F,
    window: usize,
    progress: &mut Progress,
    stop: impl Future<Output = ()>,
) -> Result<(), Failure>
where
    F: Fn(SavedRow) -> futures::future::BoxFuture<'static, Result<(), Error>>,
{
    let mut stop = std::pin::pin!(stop);
    let mut pending_puts: FuturesOrdered<PendingPut> = FuturesOrdered::new();
    let mut keys = HashSet::new();
    let mut bytes = ByteWindow { in_flight: 0, limit: WINDOW_BYTES_MIN };
    let mut held: Option<InputRow> = None;
    let mut reading = true;
    let mut stopped = false;

    // An invalid line is reported only after the rows before it are acknowledged.
    let mut bad_line = None;
    while reading || held.is_some() || !pending_puts.is_empty() {
        if let Some(line) = held.take_if(|line| {
            pending_puts.len() < window && bytes.admits(line) && !keys.contains(&line.key)
        }) {
            keys.insert(line.key.clone());
            let putting = put(SavedRow::new(line.key.clone(), line.value.clone(), line.ttl_ms));
            bytes.in_flight += ByteWindow::size_of(&line);
            let since = Instant::now();
            pending_puts
                .push_back(tokio::spawn(async move { (line, putting.await, since.elapsed()) }));
            continue;
        }

        tokio::select! {
            () = &mut stop, if !stopped => {
                stopped = true;
                reading = false;
                held = None;
            }
            Some(flown) = pending_puts.next(), if !pending_puts.is_empty() => {
                let (line, result, took) = flown.map_err(|error| {
                    Failure::internal(format!("a put did not complete: {error}"))
                })?;
                let key = || Encoding::Text.show_key(&line.key);
                result.map_err(|error| Failure {
                    message: format!("line {} (key `{}`): {error}", line.after.lines, key()),
                    ..Failure::from(error)
                })?;
                keys.remove(&line.key);
                bytes.acknowledge(&line, took);
                progress.acknowledge(line.after);
            }
            line = lines.next(), if reading && held.is_none() => match line {
                Ok(Some(line)) => held = Some(line),
                Ok(None) => reading = false,
                Err(failure) => {
                    bad_line = Some(failure);
                    reading = false;
                }
            },
        }
    }
    if stopped { Err(Failure::interrupted("interrupted")) } else { bad_line.map_or(Ok(()), Err) }
}

#[cfg(test)]
#[path = "import_tests.rs"]
mod tests;
