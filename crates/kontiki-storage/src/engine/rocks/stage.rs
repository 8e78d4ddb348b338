//! Staging on RocksDB. Rows are written to table files in a separate directory, and one call
//! ingests them into the database.
//!
//! ```text
//!   replace [a, f), put a, put c ─►  1.sst  ░ range tombstone [a, d) ░ a c      written and synced outside of the database
//!   put d, put e                 ─►  2.sst  ░ range tombstone [d, f) ░ d e
//!   install                      ─►  flush, then one ingestion of all files: one edit of the MANIFEST
//! ```
//!
//! A range tombstone covers older data but not the rows of its own file, so each file replaces
//! exactly its sub-ranges. Older views see none of the change, and a crash leaves either all of it
//! or none.
//!
//! Small ranges share a file. Write stalls depend on the number of level 0 files, however small
//! they are. With one file per range, a node that receives forty partitions within seconds would
//! stall its clients for hundreds of milliseconds. A large range is streamed into large files, so
//! it needs little memory. `level0` keeps the number of files from stalling writes.
//!
//! A bulk load fills empty ranges, so its files need no range tombstones. Files that overlap
//! neither each other nor the database are placed in the last level, where no compaction is due for
//! them.

use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use kontiki_types::Fault;
use rocksdb::{IngestExternalFileOptions, Options, SstFileWriter};

use super::errors::fault;
use super::{RocksOptions, Store, options};
use crate::engine::stage::Ranges;
use crate::engine::{Batch, Change, Stage};

/// The maximum bytes of rows buffered in memory so that small ranges can share a file.
const GATHERED_BYTES_MAX: usize = 2 * 1024 * 1024;
/// The maximum bytes of rows in one file. The sender of a snapshot waits while a file is synced,
/// which must take less than ten seconds even on a slow disk.
const FILE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// A file is synced after this many bytes of rows. RocksDB does not pace the write-back of external
/// tables, so syncing a whole file at once would keep the Raft log's fsyncs waiting for seconds on
/// a slow disk.
const UNSYNCED_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The subdirectory of the database that holds the staged table files. It must be on the same file
/// system, because files are moved into the database by hard link.
const DIRECTORY: &str = "staging";

/// The options for writing staged tables. No engine option affects the layout of a table.
static TABLE_OPTIONS: LazyLock<Result<Options, rocksdb::Error>> =
    LazyLock::new(|| options::database(&RocksOptions::default()));

/// A staging area: the table files that will be ingested together.
pub(super) struct RocksStage {
    store: Arc<Store>,
    directory: PathBuf,
    ranges: Ranges,
    files: Vec<PathBuf>,
    /// The part of the current range that is not in a finished file yet. Empty if no range has
    /// begun.
    part: Part,
    /// The file that receives the current range's rows once they are too many to buffer.
    streamed: Option<Table>,
    /// Complete small ranges, buffered until they can share a file.
    small: Vec<Part>,
    gathered_bytes_max: usize,
    file_bytes_max: usize,
    /// Whether the files belong to a bulk load.
    is_load: bool,
}

/// A table file that is being written.
struct Table {
    path: PathBuf,
    writer: SstFileWriter<'static>,
    row_bytes: usize,
    is_load: bool,
}

/// `[from, to)` and its rows, in order.
#[derive(Default)]
struct Part {
    from: Vec<u8>,
    to: Vec<u8>,
    rows: Batch,
}

pub(super) fn directory(path: &Path) -> PathBuf {
    path.join(DIRECTORY)
}

/// Removes the staged files that a crash left behind. No other process may have the database open.
pub(super) fn clear(path: &Path) -> Result<(), Fault> {
    let directory = directory(path);
    match std::fs::remove_dir_all(&directory) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(Fault::io(
            format!("removing what an interrupted installation left in {}", directory.display()),
            error,
        )),
        _ => Ok(()),
    }
}

impl RocksStage {
    /// Creates an empty staging area. `number` must be unique for the life of the process.
    pub(super) fn new(store: Arc<Store>, number: u64) -> Result<Self, Fault> {
        let directory = directory(&store.path).join(number.to_string());
        std::fs::create_dir_all(&directory)
            .map_err(|error| Fault::io(format!("creating {}", directory.display()), error))?;
        Ok(Self {
            store,
            directory,
            ranges: Ranges::default(),
            files: Vec::new(),
            part: Part::default(),
            streamed: None,
            small: Vec::new(),
            gathered_bytes_max: GATHERED_BYTES_MAX,
            file_bytes_max: FILE_BYTES_MAX,
            is_load: false,
        })
    }

    /// Makes this the staging area of a bulk load.
    pub(super) fn for_load(mut self) -> Self {
        self.is_load = true;
        self
    }

    /// Begins the next file.
    fn begin_table(&mut self) -> Result<Table, Fault> {
        let table = Table::create(
            self.directory.join(format!("{}.sst", self.files.len() + 1)),
            self.is_load,
        )?;
        self.files.push(table.path.clone());
        Ok(table)
    }

    /// Completes the current range.
    fn end_part(&mut self) -> Result<(), Fault> {
        let part = std::mem::take(&mut self.part);
        if let Some(table) = self.streamed.take() {
            return table.finish(&[part]);
        }
        if part.from >= part.to {
            return Ok(());
        }
        let bytes: usize = self.small.iter().map(|part| part.rows.size_bytes()).sum();
        if bytes + part.rows.size_bytes() > self.gathered_bytes_max {
            self.write_small()?;
        }
        self.small.push(part);
        Ok(())
    }

    fn write_small(&mut self) -> Result<(), Fault> {
        let mut small = std::mem::take(&mut self.small);
        small.sort_unstable_by(|one, other| one.from.cmp(&other.from));
        if small.is_empty() {
            return Ok(());
        }
        let mut table = self.begin_table()?;
        small.iter().try_for_each(|part| table.put_all(&part.rows))?;
        table.finish(&small)
    }
}

impl Table {
    fn create(path: PathBuf, is_load: bool) -> Result<Self, Fault> {
        let options = TABLE_OPTIONS.as_ref().map_err(|error| write_fault(&path, error.clone()))?;
        let writer = SstFileWriter::create(options);
        writer.open(&path).map_err(|error| write_fault(&path, error))?;
        Ok(Self { path, writer, row_bytes: 0, is_load })
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), Fault> {
        let before = self.row_bytes;
        self.row_bytes += key.len() + value.len();
        self.writer.put(key, value).map_err(|error| write_fault(&self.path, error))?;
        // A bulk load needs no intermediate syncs, because no Raft log competes for the disk.
        let is_due =
            !self.is_load && self.row_bytes / UNSYNCED_BYTES_MAX > before / UNSYNCED_BYTES_MAX;
        if is_due { self.sync() } else { Ok(()) }
    }

    fn sync(&self) -> Result<(), Fault> {
        let synced = std::fs::File::open(&self.path).and_then(|file| file.sync_data());
        synced.map_err(|error| Fault::io(format!("syncing {}", self.path.display()), error))
    }

    fn put_all(&mut self, rows: &Batch) -> Result<(), Fault> {
        for change in rows.changes() {
            if let Change::Put { key, value } = change {
                self.put(key, value)?;
            }
        }
        Ok(())
    }

    /// Adds a range tombstone for each of `parts`, so that the file replaces all older data in
    /// those ranges. Then finishes and syncs the file.
    fn finish(mut self, parts: &[Part]) -> Result<(), Fault> {
        // A bulk load has nothing to replace, but RocksDB refuses an empty file.
        let parts: &[Part] = if self.is_load && self.row_bytes > 0 { &[] } else { parts };
        let deleted =
            parts.iter().try_for_each(|part| self.writer.delete_range(&part.from, &part.to));
        deleted.and_then(|()| self.writer.finish()).map_err(|error| write_fault(&self.path, error))
    }
}

fn write_fault(path: &Path, error: rocksdb::Error) -> Fault {
    fault(format!("writing {}", path.display()), path, error)
}

impl Stage for RocksStage {
    fn replace(&mut self, from: &[u8], to: &[u8]) -> Result<(), Fault> {
        if !self.ranges.begin(from, to)? {
            self.end_part()?;
        }
        // `part.from` is empty not only for a new range, but also when a range continues after
        // `seal` has written out its rows.
        if self.part.from.is_empty() {
            from.clone_into(&mut self.part.from);
        }
        to.clone_into(&mut self.part.to);
        Ok(())
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), Fault> {
        self.ranges.admit(key)?;
        let bytes = key.len() + value.len();
        if self.streamed.is_none() && self.part.rows.size_bytes() + bytes > self.gathered_bytes_max
        {
            let mut table = self.begin_table()?;
            table.put_all(&std::mem::take(&mut self.part.rows))?;
            self.streamed = Some(table);
        }
        if let Some(full) = self
            .streamed
            .take_if(|table| table.row_bytes > 0 && table.row_bytes + bytes > self.file_bytes_max)
        {
            let from = std::mem::replace(&mut self.part.from, key.to_vec());
            full.finish(&[Part { from, to: key.to_vec(), rows: Batch::new() }])?;
            self.streamed = Some(self.begin_table()?);
        }
        match &mut self.streamed {
            Some(table) => table.put(key, value)?,
            None => self.part.rows.put(key, value),
        }
        Ok(())
    }

    fn seal(&mut self) -> Result<(), Fault> {
        self.end_part()?;
        self.write_small()
    }

    fn install(mut self: Box<Self>) -> Result<(), Fault> {
        self.seal()?;
        let ranges = std::mem::take(&mut self.ranges).finish()?;
        if self.files.is_empty() {
            return Ok(());
        }
        // Ingestion flushes only overlapping memtables. Flushing everything preserves the guarantee
        // that a crash leaves the state after a prefix of all changes.
        let _alone = self.store.horizons.replacing();
        self.store.flush()?;
        self.store.horizons.replace(&ranges);

        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(true);
        let files = std::mem::take(&mut self.files);
        let room = self.store.level0.make_room(&self.store.db, files.len());
        let ingested = self.store.db.ingest_external_file_opts(&options, files);
        drop(room);
        ingested.map_err(|error| self.store.fault("installing staged tables", error))?;
        self.store.set_pace();
        self.store.reach_medium()
    }
}

impl Drop for RocksStage {
    fn drop(&mut self) {
        // Anything that cannot be removed now is removed when the engine is next opened.
        let _ = std::fs::remove_dir_all(&self.directory);
    }
}

#[cfg(test)]
mod tests;
