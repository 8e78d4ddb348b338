//! RocksDB's own text log, the file `LOG`.
//!
//! RocksDB logs while it holds the database mutex, which a cached read also needs after each flush.
//! If RocksDB wrote the file itself, a hanging disk would block such reads, and with them the
//! runtime's threads. Log lines are therefore buffered in memory, and written later by a thread
//! that may block.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use rocksdb::{InfoLogger, LogLevel, Options};

/// Further lines are dropped while this many bytes are buffered.
const WAITING_BYTES_MAX: usize = 1024 * 1024;
/// At this size, the file is renamed to `LOG.old`, replacing the previous one.
const FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// The text log of one database. Dropping it writes out the buffered lines.
pub(super) struct InfoLog {
    path: PathBuf,
    waiting: Arc<Mutex<String>>,
}

impl InfoLog {
    /// Configures `options` so that the database in `directory` logs to this buffer instead of
    /// writing its `LOG` file itself.
    pub(super) fn attach(directory: &Path, options: &mut Options) -> Self {
        let waiting = Arc::new(Mutex::new(String::new()));
        let lines = Arc::clone(&waiting);
        options.set_info_logger(InfoLogger::new_callback_logger(
            LogLevel::Info,
            move |level, line| {
                let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
                let mut lines = lines.lock();
                if lines.len() < WAITING_BYTES_MAX {
                    let _ = writeln!(
                        lines,
                        "{}.{:06} {level:?} {}",
                        now.as_secs(),
                        now.subsec_micros(),
                        line.trim_end()
                    );
                }
            },
        ));
        Self { path: directory.join("LOG"), waiting }
    }

    /// Writes out the buffered lines. Blocks. If the write fails, the lines are lost.
    pub(super) fn write(&self) {
        let lines = std::mem::take(&mut *self.waiting.lock());
        if lines.is_empty() {
            return;
        }
        if fs::metadata(&self.path).is_ok_and(|file| file.len() >= FILE_BYTES_MAX) {
            let _ = fs::rename(&self.path, self.path.with_extension("old"));
        }
        let _ = File::options()
            .append(true)
            .create(true)
            .open(&self.path)
            .and_then(|mut file| file.write_all(lines.as_bytes()));
    }
}

impl Drop for InfoLog {
    fn drop(&mut self) {
        self.write();
    }
}
