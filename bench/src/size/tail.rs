//! Follows a log file, like `tail -f`.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::Path;

use crate::Failure;

/// A log that is open for reading.
pub(super) struct Tail(File);

impl Tail {
    /// Opens a log at its end.
    pub(super) fn of(path: &Path) -> Result<Self, Failure> {
        let opened = File::open(path).and_then(|mut file| file.seek(SeekFrom::End(0)).map(|_| Self(file)));
        opened.map_err(Failure::doing(format!("opening {}", path.display())))
    }

    /// Returns the text that was appended since the previous call.
    pub(super) fn appended(&mut self) -> Result<String, Failure> {
        let mut bytes = Vec::new();
        self.0.read_to_end(&mut bytes).map_err(Failure::doing("reading a log"))?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}
