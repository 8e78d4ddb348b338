//! Prints results on standard output: tables for people, JSON for programs. A closed pipe
//! (`kontiki scan | head`) ends the program quietly.

mod listing;

use std::io::{self, IsTerminal as _, Write};
use std::os::fd::AsFd as _;

use comfy_table::{ContentArrangement, Table, presets};
use kontiki::{Error, Row, Version};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::Signal;
use nix::sys::stat::{SFlag, fstat};
use serde_json::{Value, json};

pub use self::listing::Listing;
use crate::args::OutputFormat;
use crate::encoding::Encoding;
use crate::failure::Failure;
use crate::log::say;
use crate::text::inert;

/// The maximum width of a value in a table, in characters. Longer values are truncated and shown
/// with their size. JSON is never truncated.
const CELL_CHARS_MAX: usize = 120;

/// Where and how results are printed.
#[derive(Clone, Copy, Debug)]
pub struct Output {
    pub format: OutputFormat,
    pub encoding: Encoding,
}

/// Why a command stopped.
#[derive(Debug)]
pub enum Stop {
    /// Standard output was closed by its reader, so the program exits quietly.
    ReaderGone,
    /// The command run by `lock` exited with this code, and has reported its own errors.
    Exited(u8),
    /// The command run by `lock` was killed by a signal.
    Signalled(Signal),
    Failed(Failure),
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        Self::Failed(error.into())
    }
}

impl Stop {
    /// Converts an error from writing to standard output.
    pub fn of_stdout(error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Self::ReaderGone,
            _ => Self::Failed(Failure::file("writing to standard output", error)),
        }
    }
}

/// Writes a line to standard output. It cannot control a terminal.
pub fn line(text: &str) -> Result<(), Stop> {
    bytes(format!("{}\n", inert(text)).as_bytes())
}

/// Writes a stored value and a line break. A file or a pipe gets the value unchanged.
pub fn value(text: &str) -> Result<(), Stop> {
    if io::stdout().is_terminal() { line(text) } else { bytes(format!("{text}\n").as_bytes()) }
}

/// Writes bytes to standard output and flushes them.
pub fn bytes(bytes: &[u8]) -> Result<(), Stop> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(bytes).and_then(|()| stdout.flush()).map_err(|error| Stop::of_stdout(&error))
}

/// Waits until the reader of standard output has gone away, if that is a pipe or socket. `tail -f`
/// does the same. The next write would detect it too, but there may never be another write.
pub async fn reader_gone() {
    let wait = || {
        let stdout = io::stdout();
        let kind = fstat(stdout.as_fd())
            .map(|stat| SFlag::from_bits_truncate(stat.st_mode) & SFlag::S_IFMT);
        if kind != Ok(SFlag::S_IFIFO) && kind != Ok(SFlag::S_IFSOCK) {
            return false;
        }
        // `poll` always reports errors and hangups, but on macOS only if some event is requested.
        // So request `POLLRDBAND`, which never occurs on a pipe.
        let mut polled = [PollFd::new(stdout.as_fd(), PollFlags::POLLRDBAND)];
        while poll(&mut polled, PollTimeout::NONE) == Err(Errno::EINTR) {}
        polled[0]
            .revents()
            .is_some_and(|events| events.intersects(PollFlags::POLLERR | PollFlags::POLLHUP))
    };
    if !tokio::task::spawn_blocking(wait).await.unwrap_or(false) {
        std::future::pending::<()>().await;
    }
}

/// Formats a table without borders, like `ls -l`, which is easy to read and to process with awk.
/// The header may be empty.
pub fn table(header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    if !header.is_empty() {
        table.set_header(header);
    }
    // Escape each cell now, so that the columns are as wide as what is printed, and no cell can
    // pass for a further row or column.
    let escaped = |cell: &String| inert(cell).replace('\n', r"\x0a").replace('\t', r"\x09");
    table.add_rows(rows.into_iter().map(|row| row.iter().map(escaped).collect::<Vec<_>>()));
    let lines: Vec<_> = table.lines().map(|line| line.trim_end().to_owned()).collect();
    // Every cell is padded with a space on both sides. Drop the space at the start of each line.
    lines.iter().map(|line| line.strip_prefix(' ').unwrap_or(line)).collect::<Vec<_>>().join("\n")
}

/// Formats named facts, one on each line.
pub fn facts(facts: Vec<(&str, String)>) -> String {
    table(&[], facts.into_iter().map(|(name, fact)| vec![name.to_owned(), fact]))
}

/// Formats a cell, with a dash if it has no value.
pub fn or_dash(cell: Option<impl ToString>) -> String {
    cell.map_or_else(|| "-".to_owned(), |cell| cell.to_string())
}

/// Formats a count, which is only a lower bound if counting has stopped early.
pub fn at_least(count: u64, is_partial: bool) -> String {
    if is_partial { format!("{count}+") } else { count.to_string() }
}

/// Formats a version as a JSON string, as proto3's JSON mapping does, because a version exceeds the
/// 53-bit integer precision of many JSON readers.
pub fn version(version: Version) -> Value {
    Value::String(version.to_string())
}

impl Output {
    /// Prints either the human-readable or the JSON form, depending on the output format.
    pub fn print(self, human: impl AsRef<str>, json: Value) -> Result<(), Stop> {
        match self.format {
            OutputFormat::Table => line(human.as_ref()),
            OutputFormat::Json => line(&json.to_string()),
        }
    }

    /// Prints the confirmation of a completed change. The change has been applied even if writing
    /// to standard output fails, so human-readable text then goes to standard error instead. A
    /// failed write is an error only with JSON output.
    pub fn confirm(self, human: impl AsRef<str>, json: Value) -> Result<(), Stop> {
        match (self.print(&human, json), self.format) {
            (Err(Stop::Failed(failure)), OutputFormat::Table) => {
                say(&format!("{}\nkontiki: {failure}", human.as_ref()));
                Ok(())
            }
            (Err(Stop::Failed(failure)), OutputFormat::Json) => {
                Err(Failure { message: format!("it is done, but {failure}"), ..failure }.into())
            }
            (told, _) => told,
        }
    }

    /// Converts a row to JSON losslessly.
    pub fn row(self, row: &Row, with_value: bool) -> Value {
        let object = self.with_field(json!({ "version": version(row.version) }), "key", &row.key);
        if with_value { self.with_field(object, "value", &row.value) } else { object }
    }

    /// Adds bytes to a JSON object. See [`Encoding::add_field`].
    pub fn with_field(self, mut object: Value, name: &str, bytes: &[u8]) -> Value {
        self.encoding.add_field(&mut object, name, bytes);
        object
    }

    /// Formats a whole key, so that it can be typed back.
    pub fn key(self, key: &[u8]) -> String {
        self.encoding.show_key(key)
    }

    /// Formats a value for a table, on one line and truncated if it is long.
    pub fn cell(self, bytes: &[u8]) -> String {
        let shown = self.encoding.show(bytes);
        match shown.char_indices().nth(CELL_CHARS_MAX) {
            None => shown,
            Some((end, _)) => format!("{}... ({} bytes)", &shown[..end], bytes.len()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_has_no_frame_and_no_trailing_spaces() {
        let text = table(
            &["KEY", "VALUE"],
            [vec!["a".to_owned(), "1".to_owned()], vec!["long".to_owned(), String::new()]],
        );
        assert_eq!(text, "KEY   VALUE\na     1\nlong");
    }

    #[test]
    fn a_row_stays_on_one_line() {
        assert_eq!(table(&[], [vec!["a\nb\tc\u{1b}".to_owned()]]), r"a\x0ab\x09c\x1b");
    }

    #[test]
    fn long_values_are_cut_in_tables_and_whole_in_json() {
        let output = Output { format: OutputFormat::Table, encoding: Encoding::Text };
        let value = "å".repeat(CELL_CHARS_MAX + 1);
        assert_eq!(
            output.cell(value.as_bytes()),
            format!("{}... ({} bytes)", "å".repeat(CELL_CHARS_MAX), value.len())
        );
        assert_eq!(output.cell(b"short"), "short");
        let row = Row { key: "k".into(), value: value.clone().into(), version: Version(7) };
        assert_eq!(
            output.row(&row, true),
            serde_json::json!({ "key": "k", "value": value, "version": "7" })
        );
        assert_eq!(output.row(&row, false), serde_json::json!({ "key": "k", "version": "7" }));
    }
}
