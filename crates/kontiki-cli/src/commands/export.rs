//! `export`: writes rows as JSON Lines, in key order, at one version. An interrupted export prints
//! the command that resumes it.

use std::io::IsTerminal as _;
use std::path::PathBuf;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use kontiki::{ErrorKind, ReadLevel, Row};
use kontiki_backup::shared::lifetimes;
use kontiki_client::{Client, ScanOptions};
use tokio::io::{AsyncWrite, AsyncWriteExt as _, BufWriter};

use super::import::bar;
use super::time_left::TimeLeft;
use crate::args::{Export, Target};
use crate::encoding::Encoding;
use crate::failure::Failure;
use crate::log::note;
use crate::output::{Output, Stop};
use crate::signals::Signals;
use crate::text::{for_shell, inert};
use crate::values::{show_rows, wall_ms};

/// The permissions of a new file: only its owner may read it.
const FILE_MODE: u32 = 0o600;

/// The destination of the rows, with a record of what has been written.
pub struct Sink {
    writer: BufWriter<Box<dyn AsyncWrite + Send + Unpin>>,
    name: String,
    stdout: bool,
    /// Whether the rows are of a past version, so that their import must keep later writes.
    is_past: bool,
    /// The number of rows written.
    pub rows: u64,
    bytes: u64,
    last: Option<Bytes>,
}

impl Sink {
    /// Opens the file, or standard output.
    pub async fn open(target: &Target) -> Result<Self, Failure> {
        let (path, append) = match target {
            Target::Stdout => {
                return Ok(Self::new(Box::new(tokio::io::stdout()), "standard output", true));
            }
            Target::New(path) => (path, false),
            Target::Append(path) => (path, true),
        };
        let mut options = tokio::fs::OpenOptions::new();
        options.append(append).write(true).create_new(!append).create(append).mode(FILE_MODE);
        match options.open(path).await {
            Ok(file) => Ok(Self::new(Box::new(file), &path.display().to_string(), false)),
            Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {
                Err(Failure::bad_file(format!(
                    "{} already exists; remove it, give another name, or use --append (with \
                     --after KEY to resume)",
                    path.display()
                )))
            }
            Err(error) => Err(Failure::on_path("opening", path)(error)),
        }
    }

    fn new(writer: Box<dyn AsyncWrite + Send + Unpin>, name: &str, stdout: bool) -> Self {
        Self {
            writer: BufWriter::with_capacity(256 * 1024, writer),
            name: name.to_owned(),
            stdout,
            is_past: false,
            rows: 0,
            bytes: 0,
            last: None,
        }
    }

    fn failed(&self, error: &std::io::Error) -> Stop {
        if self.stdout {
            return Stop::of_stdout(error);
        }
        let failure = Failure::file(format!("writing {}", self.name), error);
        failure
            .with_advice(
                "its last line may be truncated: free disk space, and export again to a new file",
            )
            .into()
    }

    async fn write(&mut self, output: Output, row: Row, ttl: Option<TimeLeft>) -> Result<(), Stop> {
        let mut object = output.row(&row, true);
        for (field, ms) in ttl.iter().flat_map(TimeLeft::fields) {
            object[field] = ms.into();
        }
        if self.is_past {
            object["if_absent"] = true.into();
        }
        self.write_line(&object.to_string()).await?;
        self.last = Some(row.key);
        Ok(())
    }

    /// Writes the JSON of one row.
    pub async fn write_line(&mut self, json: &str) -> Result<(), Stop> {
        let line = format!("{}\n", inert(json));
        let written = self.writer.write_all(line.as_bytes()).await;
        written.map_err(|error| self.failed(&error))?;
        self.rows += 1;
        self.bytes += line.len() as u64;
        Ok(())
    }

    /// Writes the buffered rows.
    pub async fn flush(&mut self) -> Result<(), Stop> {
        let flushed = self.writer.flush().await;
        flushed.map_err(|error| self.failed(&error))
    }

    /// Adds advice to the failure that ended the export.
    fn advised(&self, failure: Failure, invocation: &Invocation<'_>) -> Failure {
        // Do not advise resuming. The name may now refer to a replacement namespace, whose rows
        // would be appended to this one's.
        if failure.kind == ErrorKind::NoNamespace.name() && self.last.is_some() {
            return failure.with_advice(
                "the export is incomplete; if the namespace was replaced, export it again from the \
                 start",
            );
        }
        failure.with_advice(self.advice(invocation))
    }

    /// Returns advice on how to resume after the last written row.
    fn advice(&self, invocation: &Invocation<'_>) -> String {
        let Some(last) = &self.last else { return "no row was written".to_owned() };
        let rows = show_rows(self.rows);
        let command = invocation.resumed_after(last);
        match (self.stdout, &invocation.redirected) {
            (false, _) => format!("{rows} written: to resume, run `{command}`"),
            (true, Some(file)) => format!(
                "{rows} written: to resume, run `{command} >> {}`",
                for_shell(&file.to_string_lossy())
            ),
            // Ctrl-C also stops the other programs of a pipeline, with whatever they have buffered.
            (true, None) => format!(
                "{rows} written, but the reader may have lost some: export again, or check that it \
                 has them all, and append the output of `{command}`"
            ),
        }
    }
}

/// How the export was started.
struct Invocation<'e> {
    /// The arguments, without the program's name.
    words: Vec<String>,
    target: &'e Target,
    encoding: Encoding,
    /// The file that standard output is redirected to, if that is known.
    redirected: Option<PathBuf>,
}

impl Invocation<'_> {
    /// Returns the command that exports the rest. It keeps `--encoding`, which applies to the range
    /// and to the rows too, and relies on a later `--after` overriding an earlier one.
    fn resumed_after(&self, last: &[u8]) -> String {
        let after = format!("--after={}", self.encoding.show_key(last));
        let append = matches!(self.target, Target::New(_)).then(|| "--append".to_owned());

        // Options must precede a final `-- FILE`.
        let mut words = self.words.clone();
        let has_separator =
            matches!(&words[..], [.., dashes, file] if dashes == "--" && !file.starts_with("--"));
        let at = words.len() - if has_separator { 2 } else { 0 };
        words.splice(at..at, append.into_iter().chain([after]));
        words
            .iter()
            .fold("kontiki".to_owned(), |command, word| format!("{command} {}", for_shell(word)))
    }
}

/// Exports rows until the end of the range or the first failure.
pub async fn run(client: &Client, output: Output, export: Export) -> Result<(), Stop> {
    let mut sink = Sink::open(&export.target).await?;
    sink.is_past = matches!(export.level, ReadLevel::Snapshot(_));
    let mut signals = Signals::listen_with_deadline();
    let pages = client
        .scan_pages(ScanOptions::range(export.span.start, export.span.end).level(export.level));
    let mut pages = std::pin::pin!(pages.and_then(async |page| {
        let lifetimes =
            lifetimes(client, page.rows.iter().map(|row| row.key.clone()).collect(), page.version)
                .await?;
        let read_ms = wall_ms().saturating_sub(page.age_ms);
        Ok((page, lifetimes, read_ms))
    }));

    // A progress bar would get in the way of rows printed to the terminal.
    let bar = if sink.stdout && std::io::stdout().is_terminal() {
        indicatif::ProgressBar::hidden()
    } else {
        bar(None)
    };
    let mut version = None;
    let mut leased = 0;
    let ended = loop {
        let (page, lifetimes, read_ms) = tokio::select! {
            biased;
            _ = signals.next() => break Err(Failure::interrupted("interrupted")),
            page = pages.next() => match page {
                None => break Ok(()),
                Some(Ok(page)) => page,
                Some(Err(error)) => break Err(Failure::from(error)),
            },
        };

        version = Some(page.version);
        for row in page.rows {
            let expiring = lifetimes.get(&row.key);
            let written = match expiring.map(|expiring| TimeLeft::of(expiring, &row, read_ms)) {
                None => sink.write(output, row, None).await,
                Some(Some(ttl)) => sink.write(output, row, Some(ttl)).await,
                Some(None) => {
                    leased += 1;
                    Ok(())
                }
            };
            written.inspect_err(|_| bar.finish_and_clear())?;
        }

        bar.set_position(sink.bytes);
        bar.set_message(show_rows(sink.rows));
    };

    bar.finish_and_clear();
    sink.flush().await?;
    if let Err(failure) = ended {
        if let (Target::New(path), 0) = (&export.target, sink.rows) {
            // Remove the empty file, which would block the next attempt.
            let _ = tokio::fs::remove_file(path).await;
        }
        let invocation = Invocation {
            words: std::env::args_os()
                .skip(1)
                .map(|word| word.to_string_lossy().into_owned())
                .collect(),
            target: &export.target,
            encoding: output.encoding,
            redirected: std::fs::read_link("/proc/self/fd/1")
                .ok()
                .filter(|path| path.is_absolute() && path.is_file()),
        };
        return Err(sink.advised(failure, &invocation).into());
    }

    // If the rows go to standard output, the summary goes to standard error.
    let at = version.map_or_default(|version| format!(" at version {version}"));
    let without = if leased > 0 {
        format!(", without {} under leases", show_rows(leased))
    } else {
        String::new()
    };
    let summary = format!("exported {}{at}{without}", show_rows(sink.rows));
    if sink.stdout {
        note(&summary);
        return Ok(());
    }

    let version = version.map(|version| version.to_string());
    output.confirm(summary, serde_json::json!({ "rows": sink.rows, "version": version }))
}

#[cfg(test)]
mod tests {
    use kontiki::Version;

    use super::*;
    use crate::args::OutputFormat;

    fn sink(path: &std::path::Path) -> Target {
        Target::New(path.to_path_buf())
    }

    #[tokio::test]
    async fn a_file_that_is_there_is_not_overwritten_but_can_be_appended_to() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("rows.jsonl");
        let output = Output { format: OutputFormat::Table, encoding: Encoding::Text };
        let row =
            |key: &'static str| Row { key: key.into(), value: "v".into(), version: Version(7) };
        let mut first = Sink::open(&sink(&path)).await.expect("is new");
        first.write(output, row("a"), None).await.map_err(|_| "failed").expect("writes");
        first.flush().await.map_err(|_| "failed").expect("flushes");
        let error = Sink::open(&sink(&path)).await.err().expect("is there");
        assert!(error.message.contains("already exists") && error.exit as u8 == 5, "{error}");
        let mut second = Sink::open(&Target::Append(path.clone())).await.expect("appends");
        second.write(output, row("b"), None).await.map_err(|_| "failed").expect("writes");
        second.flush().await.map_err(|_| "failed").expect("flushes");
        let text = std::fs::read_to_string(&path).expect("reads");
        assert_eq!(
            text,
            "{\"key\":\"a\",\"value\":\"v\",\"version\":\"7\"}\n\
             {\"key\":\"b\",\"value\":\"v\",\"version\":\"7\"}\n"
        );
    }

    fn invocation<'e>(line: &str, target: &'e Target) -> Invocation<'e> {
        Invocation {
            words: line.split(' ').map(str::to_owned).collect(),
            target,
            encoding: Encoding::Text,
            redirected: None,
        }
    }

    #[test]
    fn advice_is_a_whole_command_for_each_kind_of_output() {
        let new = Target::New("f".into());
        let append = Target::Append("f".into());
        let redirected = Invocation {
            redirected: Some("/my rows".into()),
            ..invocation("export", &Target::Stdout)
        };
        for (invocation, last, expected) in [
            (
                invocation("export f --prefix j", &new),
                &b"j\xff"[..],
                r"run `kontiki export f --prefix j --append '--after=j\xff'`",
            ),
            (
                invocation("export -- -f", &new),
                &b"a"[..],
                "run `kontiki export --append --after=a -- -f`",
            ),
            (
                invocation("export f --append --after=a", &append),
                &b"it's"[..],
                r"f --append --after=a '--after=it'\''s'`",
            ),
            (redirected, &b"a"[..], "run `kontiki export --after=a >> '/my rows'`"),
            (
                invocation("export", &Target::Stdout),
                &b"a"[..],
                "has them all, and append the output of `kontiki export --after=a`",
            ),
        ] {
            let mut sink =
                Sink::new(Box::new(Vec::new()), "x", *invocation.target == Target::Stdout);
            assert_eq!(sink.advice(&invocation), "no row was written");
            sink.last = Some(Bytes::from_static(last));
            assert!(sink.advice(&invocation).ends_with(expected), "{}", sink.advice(&invocation));
        }
    }

    #[test]
    fn an_export_of_a_vanished_namespace_is_not_to_be_resumed() {
        let mut sink = Sink::new(Box::new(tokio::io::sink()), "rows", false);
        sink.rows = 1;
        sink.last = Some(Bytes::from_static(b"a"));
        let target = Target::New("rows".into());
        let advice = |kind| {
            sink.advised(
                kontiki::Error::new(kind, "failed").into(),
                &invocation("export rows", &target),
            )
            .message
        };
        assert!(advice(ErrorKind::Unavailable).contains("--append"));
        assert!(!advice(ErrorKind::NoNamespace).contains("--append"));
    }
}
