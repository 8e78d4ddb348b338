//! Staging on RocksDB: rows become table files in a directory of their own, and one call makes them part of the
//! database.
//!
//! ```text
//!   replace [a, f), put a, put c ─►  1.sst  ░ range tombstone [a, d) ░ a c      written and synced outside of the database
//!   put d, put e                 ─►  2.sst  ░ range tombstone [d, f) ░ d e
//!   install                      ─►  flush, then one ingestion of all files: one edit of the MANIFEST
//! ```
//!
//! A range tombstone covers what is older than its own file and nothing in it, so a file replaces exactly its
//! sub-ranges. Older views see none of it, and a crash leaves either all of it or nothing.
//!
//! Ranges that are small share a file. RocksDB slows writers down when it has twenty files that are not compacted,
//! however small they are: a node that was given forty partitions within seconds held its clients up for hundreds of
//! milliseconds.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use kontiki_types::Fault;
use rocksdb::{IngestExternalFileOptions, SstFileWriter};

use super::Store;
use super::errors::fault;
use crate::engine::stage::Ranges;
use crate::engine::{Batch, Change, Stage};

/// Bytes of rows gathered in memory for one table file: few enough to hold for each stage, enough that a large replica
/// has hundreds of files and not thousands.
const FILE_BYTES: usize = 8 * 1024 * 1024;
/// Where stages lie: in the directory of the database, and so on its file system, because a link moves a file into the
/// database.
const DIRECTORY: &str = "staging";

/// See the module.
pub(super) struct RocksStage {
    store: Arc<Store>,
    directory: PathBuf,
    ranges: Ranges,
    files: Vec<PathBuf>,
    /// The range under way, as far as it is in no file yet. Empty: none was begun.
    part: Part,
    /// Whether its beginning is in files already.
    is_cut: bool,
    /// Whole ranges that wait for others to share a file with.
    small: Vec<Part>,
}

/// `[from, to)` and its rows, in order.
#[derive(Default)]
struct Part {
    from: Vec<u8>,
    to: Vec<u8>,
    rows: Batch,
}

/// Where a database has its stages.
pub(super) fn directory(path: &Path) -> PathBuf {
    path.join(DIRECTORY)
}

/// Removes what a crash has left. No other process has the database open.
#[allow(clippy::disallowed_methods, reason = "this folder is the seam to the disk for the state machine")]
pub(super) fn clear(path: &Path) -> Result<(), Fault> {
    let directory = directory(path);
    match std::fs::remove_dir_all(&directory) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(Fault::io(format!("removing what an interrupted installation left in {}", directory.display()), error))
        }
        _ => Ok(()),
    }
}

impl RocksStage {
    /// An empty stage; `number` is used once in the life of the process.
    #[allow(clippy::disallowed_methods, reason = "this folder is the seam to the disk for the state machine")]
    pub(super) fn new(store: Arc<Store>, number: u64) -> Result<Self, Fault> {
        let directory = directory(&store.path).join(number.to_string());
        std::fs::create_dir_all(&directory).map_err(|error| Fault::io(format!("creating {}", directory.display()), error))?;
        let (part, small) = (Part::default(), Vec::new());
        Ok(Self { store, directory, ranges: Ranges::default(), files: Vec::new(), part, is_cut: false, small })
    }

    /// Writes and syncs the file that replaces these parts.
    fn write_file(&mut self, parts: &[Part]) -> Result<(), Fault> {
        let path = self.directory.join(format!("{}.sst", self.files.len() + 1));
        write_table(&self.store, &path, parts).map_err(|error| fault(format!("writing {}", path.display()), &path, error))?;
        self.files.push(path);
        Ok(())
    }

    /// The range under way is complete.
    fn end_part(&mut self) -> Result<(), Fault> {
        let (part, is_cut) = (std::mem::take(&mut self.part), std::mem::take(&mut self.is_cut));
        if part.from >= part.to {
            return Ok(());
        }
        // With its beginning elsewhere it would make two files overlap.
        if is_cut {
            return self.write_file(&[part]);
        }
        let bytes: usize = self.small.iter().map(|part| part.rows.size_bytes()).sum();
        if bytes + part.rows.size_bytes() > FILE_BYTES {
            self.write_small()?;
        }
        self.small.push(part);
        Ok(())
    }

    fn write_small(&mut self) -> Result<(), Fault> {
        let mut small = std::mem::take(&mut self.small);
        small.sort_unstable_by(|one, other| one.from.cmp(&other.from));
        if small.is_empty() { Ok(()) } else { self.write_file(&small) }
    }
}

/// A table file that holds the rows of these parts, and nothing else of their ranges. They are in order. `finish` syncs
/// it.
fn write_table(store: &Store, path: &Path, parts: &[Part]) -> Result<(), rocksdb::Error> {
    let mut table = SstFileWriter::create(&store.staged_tables);
    table.open(path)?;
    for Part { from, to, rows } in parts {
        table.delete_range(from, to)?;
        for change in rows.changes() {
            if let Change::Put { key, value } = change {
                table.put(key, value)?;
            }
        }
    }
    table.finish()
}

impl Stage for RocksStage {
    fn replace(&mut self, from: &[u8], to: &[u8]) -> Result<(), Fault> {
        if !self.ranges.begin(from, to)? {
            self.end_part()?;
        }
        // Also where it goes on behind what was sealed.
        if self.part.from.is_empty() {
            from.clone_into(&mut self.part.from);
        }
        to.clone_into(&mut self.part.to);
        Ok(())
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), Fault> {
        self.ranges.admit(key)?;
        let rows = &self.part.rows;
        if !rows.is_empty() && rows.size_bytes() + key.len() + value.len() > FILE_BYTES {
            let mut full = std::mem::take(&mut self.part);
            let to = std::mem::replace(&mut full.to, key.to_vec());
            self.write_file(std::slice::from_ref(&full))?;
            // The same memory again: hundreds of these would be left in pieces by the allocator.
            full.rows.clear();
            self.part = Part { from: key.to_vec(), to, rows: full.rows };
            self.is_cut = true;
        }
        self.part.rows.put(key, value);
        Ok(())
    }

    fn seal(&mut self) -> Result<(), Fault> {
        self.end_part()?;
        self.write_small()
    }

    fn install(mut self: Box<Self>) -> Result<(), Fault> {
        self.seal()?;
        std::mem::take(&mut self.ranges).finish()?;
        if self.files.is_empty() {
            return Ok(());
        }
        // Ingestion flushes only what overlaps. A flush of everything keeps the promise that a crash leaves the state
        // after a prefix of all changes.
        let _alone = self.store.horizons.replacing();
        self.store.flush()?;
        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(true);
        let files = std::mem::take(&mut self.files);
        let ingested = self.store.db.ingest_external_file_opts(&options, files);
        ingested.map_err(|error| self.store.fault("installing staged tables", error))?;
        self.store.set_pace();
        self.store.reach_medium()
    }
}

impl Drop for RocksStage {
    #[allow(clippy::disallowed_methods, reason = "this folder is the seam to the disk for the state machine")]
    fn drop(&mut self) {
        // What cannot be removed now is removed when the engine is opened again.
        let _ = std::fs::remove_dir_all(&self.directory);
    }
}
