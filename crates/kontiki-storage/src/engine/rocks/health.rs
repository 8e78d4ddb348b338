//! Determines whether the database accepts writes, and if not, whether reopening it would help.
//!
//! RocksDB stops all writes after an error in a background thread. It recovers from some errors,
//! such as a full disk once space is free. It treats others as fatal even though they may be
//! transient: I/O errors in a flush without a write-ahead log or in a compaction, such as running
//! out of file descriptors. The database then rejects writes until it is reopened. This module
//! therefore tests the disk directly.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use kontiki_types::Fault;
use rocksdb::ErrorKind;

use super::{Store, stage};
use crate::disk;
use crate::engine::{Batch, Health};

/// The size of the file that is written to test whether the disk accepts writes.
const PROBE_BYTES: usize = 64 * 1024;

impl Store {
    pub(super) fn health(&self) -> Health {
        let Some(fault) = self.refusal() else { return Health::Well };
        match self.try_disk() {
            Ok(()) => Health::Stuck(fault),
            Err(error) => {
                Health::Ill(Fault::io(format!("writing to {}", self.path.display()), error))
            }
        }
    }

    /// See `Engine::flush_progress`. Compactions count as progress too, because they may be using
    /// the disk bandwidth that the flush needs.
    pub(super) fn flush_progress(&self) -> Option<u64> {
        let is = |name| self.property(name) > 0;
        let waits_for_compaction = || {
            (is("rocksdb.is-write-stopped") || self.throttle.is_severe())
                && is("rocksdb.num-running-compactions")
        };
        if !(is("rocksdb.num-running-flushes")
            || waits_for_compaction()
            || self.level0.is_installing())
        {
            return None;
        }
        let files = fs::read_dir(&self.path).ok()?.flatten();
        let tables = files
            .filter(|file| file.path().extension().is_some_and(|extension| extension == "sst"));
        Some(tables.filter_map(|table| Some(table.metadata().ok()?.len() + 1)).sum())
    }

    /// Returns the error with which the database rejects all writes, or `None` if writes are
    /// accepted or merely stalled.
    pub(super) fn refusal(&self) -> Option<Fault> {
        let refused = self.write(&Batch::new(), &self.write_now_options).err()?;
        let only_waits =
            refused.kind() == ErrorKind::Incomplete && refused.as_ref().ends_with("Write stall");
        (!only_waits).then(|| self.fault("writing", refused))
    }

    /// Checks that the disk has room to flush a memtable, and writes a test file similar to the
    /// database's own files.
    fn try_disk(&self) -> io::Result<()> {
        if let Some(free_bytes) =
            disk::free_bytes(&self.path)?.filter(|free| *free < self.memtable_bytes)
        {
            let why = format!(
                "{free_bytes} bytes are free, and {} are needed for what is in memory",
                self.memtable_bytes
            );
            return Err(io::Error::new(io::ErrorKind::StorageFull, why));
        }
        let path = stage::directory(&self.path).join("probe.sst");
        let tried = try_file(&path);
        let removed = fs::remove_file(&path);
        tried.and(removed)
    }
}

fn try_file(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    let mut file = File::create(path)?;
    file.write_all(&[0; PROBE_BYTES])?;
    file.sync_all()
}

/// Exercises every disk operation that the database needs: create, write, sync and read.
pub(super) fn probe(database: &Path) {
    let directory = stage::directory(database);
    let path = directory.join("canary.sst");
    // Do not create the parents: a deleted data directory must stay deleted.
    let _ = fs::create_dir(directory);
    // An error is a response too. The caller only wants to know whether the disk hangs.
    let _ =
        File::options().read(true).write(true).create(true).truncate(true).open(&path).and_then(
            |mut file| {
                file.write_all(&[0])?;
                file.sync_data()?;
                file.read_exact_at(&mut [0], 0)
            },
        );
    let _ = fs::remove_file(path);
}
