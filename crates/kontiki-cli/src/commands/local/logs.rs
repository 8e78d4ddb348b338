//! Reads the end of a log file, and follows it.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::Path;
use std::time::Duration;

use tokio::time::sleep;

use crate::failure::Failure;
use crate::output::{self, Stop};

/// The most that is read from the end of a file.
const TAIL_BYTES_MAX: u64 = 256 * 1024;
const FOLLOW_EVERY: Duration = Duration::from_millis(100);

/// Returns the last lines, and leaves the file's position at its end.
fn tail(file: &mut File, count: usize) -> io::Result<String> {
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES_MAX)))?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;

    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.split_inclusive('\n').collect();
    Ok(lines[lines.len().saturating_sub(count)..].concat())
}

/// Returns the last lines of a file for a message, or why they cannot be read.
pub fn last_lines(path: &Path, count: usize) -> String {
    let read = File::open(path).and_then(|mut file| tail(&mut file, count));
    read.map_or_else(|error| format!("({} cannot be read: {error})", path.display()), |text| text.trim_end().to_owned())
}

/// Prints the last lines of a file, and then all that is appended to it.
pub async fn follow(path: &Path) -> Result<(), Stop> {
    let failed = |error| Failure::file(format!("reading {}", path.display()), &error);
    let mut file = File::open(path).map_err(failed)?;
    output::bytes(tail(&mut file, 100).map_err(failed)?.as_bytes())?;

    let mut reader_gone = std::pin::pin!(output::reader_gone());
    loop {
        tokio::select! {
            () = sleep(FOLLOW_EVERY) => {}
            () = &mut reader_gone => return Ok(()),
        }
        let mut appended = Vec::new();
        file.read_to_end(&mut appended).map_err(failed)?;
        output::bytes(&appended)?;
    }
}
