//! Reads the end of a log file, and follows it.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::Path;
use std::time::Duration;

use tokio::time::sleep;

use crate::failure::Failure;
use crate::output::{self, Stop};
use crate::text::inert;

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
    read.map_or_else(
        |error| format!("({} cannot be read: {error})", path.display()),
        |text| text.trim_end().to_owned(),
    )
}

/// Prints the last lines of a file, and then all that is appended to it.
pub async fn follow(path: &Path) -> Result<(), Stop> {
    let failed = Failure::on_path("reading", path);
    let mut file = File::open(path).map_err(failed)?;
    let mut unprinted = tail(&mut file, 100).map_err(failed)?.into_bytes();

    let mut reader_gone = std::pin::pin!(output::reader_gone());
    loop {
        output::bytes(take_lines(&mut unprinted).as_bytes())?;
        tokio::select! {
            () = sleep(FOLLOW_EVERY) => {}
            () = &mut reader_gone => return Ok(()),
        }
        file.read_to_end(&mut unprinted).map_err(failed)?;
    }
}

/// Removes the complete lines, and returns them in a form that cannot control a terminal. The rest
/// may end inside a character.
fn take_lines(bytes: &mut Vec<u8>) -> String {
    let end = bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
    let lines: Vec<u8> = bytes.drain(..end).collect();
    inert(&String::from_utf8_lossy(&lines)).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_escaped_and_a_split_character_stays_whole() {
        let mut bytes = b"a\x1b[2J\n\xc3".to_vec();
        assert_eq!(take_lines(&mut bytes), "a\\x1b[2J\n");
        assert_eq!(take_lines(&mut bytes), "");
        bytes.extend(b"\xa5\n");
        assert_eq!(take_lines(&mut bytes), "å\n");
    }
}
