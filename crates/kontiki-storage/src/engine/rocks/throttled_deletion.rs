//! Throttles the deletion of compacted tables. When a compaction ends, RocksDB deletes all its
//! input files, up to a gigabyte at once. A file system mounted with `discard` trims the freed
//! blocks during the deletion, which delays the Raft log's syncs by a third of a second or more.
//! This module frees the space in small pieces instead.
//!
//! ```text
//!   a compaction runs ─► each table gets a second hard link in `leaving/`, which takes no space
//!   it ends ───────────► RocksDB removes the original link: nothing is freed
//!   piece by piece ────► a file that has lost its original link is truncated until it is gone
//! ```
//!
//! The extra links are temporary, and are removed when no compaction is running or the database
//! closes. If hard links are unsupported or disk space is low, RocksDB frees everything at once, as
//! it normally would.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use kontiki_types::Fault;
use parking_lot::Mutex;

/// The directory of the extra hard links. It lies inside the database, because a hard link cannot
/// cross file systems.
const DIRECTORY: &str = "leaving";
/// The bytes freed at once: a few milliseconds of disk time.
const PIECE_BYTES: u64 = 8 * 1024 * 1024;
/// Each step frees one piece (`PIECE_BYTES`) per group of this many tables that await deletion.
const TABLES_PER_PIECE: usize = 16;
/// With less free space than this, everything is freed at once. The threshold is larger than the
/// input of one compaction.
const ROOM_BYTES_MIN: u64 = 4 * 1024 * 1024 * 1024;

/// Manages the extra hard links to a database's tables.
pub(super) struct ThrottledDeletion {
    tables: PathBuf,
    directory: PathBuf,
    names: Mutex<BTreeSet<OsString>>,
}

impl ThrottledDeletion {
    /// Resumes the deletion of the extra hard links that an earlier process left behind.
    pub(super) fn open(tables: &Path) -> Result<Self, Fault> {
        let directory = tables.join(DIRECTORY);
        let names = match names_in(&directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => BTreeSet::new(),
            names => names.map_err(|error| {
                Fault::io(format!("reading the directory {}", directory.display()), error)
            })?,
        };
        Ok(Self { tables: tables.to_owned(), directory, names: Mutex::new(names) })
    }

    /// Does one step of the deletion, and returns whether there is more to do now. `compacting`
    /// says that RocksDB is about to delete tables.
    pub(super) fn step(&self, compacting: bool) -> Result<bool, Fault> {
        let mut names = self.names.lock();
        if !compacting && names.is_empty() {
            return Ok(false);
        }
        let done =
            self.has_room().and_then(|has_room| self.try_step(&mut names, compacting, has_room));
        done.map_err(|error| {
            Fault::io(format!("removing old tables in {}", self.directory.display()), error)
        })
    }

    fn has_room(&self) -> io::Result<bool> {
        Ok(crate::disk::free_bytes(&self.tables)?.is_none_or(|free| free >= ROOM_BYTES_MIN))
    }

    fn try_step(
        &self,
        names: &mut BTreeSet<OsString>,
        compacting: bool,
        has_room: bool,
    ) -> io::Result<bool> {
        let tables = names_in(&self.tables)?;
        if has_room {
            if compacting && fs::create_dir_all(&self.directory).is_ok() {
                // A table that has been deleted meanwhile, or that cannot be linked, is freed
                // without throttling.
                let new = tables
                    .difference(names)
                    .filter(|name| self.lend(name))
                    .cloned()
                    .collect::<Vec<_>>();
                names.extend(new);
            }

            // The more files are waiting, the more are truncated in one step.
            let gone: Vec<_> =
                names.difference(&tables).step_by(TABLES_PER_PIECE).cloned().collect();
            for name in &gone {
                if shorten(&self.directory.join(name))? {
                    names.remove(name);
                }
            }

            if compacting || !gone.is_empty() {
                return Ok(!gone.is_empty());
            }
        }

        self.remove_all(names).map(|()| false)
    }

    fn remove_all(&self, names: &mut BTreeSet<OsString>) -> io::Result<()> {
        while let Some(name) = names.first() {
            remove(&self.directory.join(name))?;
            names.pop_first();
        }
        Ok(())
    }

    /// Creates the extra hard link to a table, and returns whether that succeeded.
    fn lend(&self, name: &OsString) -> bool {
        fs::hard_link(self.tables.join(name), self.directory.join(name)).is_ok()
    }
}

/// A closing database has no log syncs to protect, and the next process may end before its first
/// step.
impl Drop for ThrottledDeletion {
    fn drop(&mut self) {
        // The next process takes over the links that cannot be removed, and reports the error.
        let _ = self.remove_all(&mut self.names.lock());
    }
}

/// The names of the tables in a directory.
fn names_in(directory: &Path) -> io::Result<BTreeSet<OsString>> {
    let names = fs::read_dir(directory)?.map(|entry| entry.map(|entry| entry.file_name()));
    let is_table =
        |name: &OsString| Path::new(name).extension().is_some_and(|extension| extension == "sst");
    names.filter(|name| name.as_ref().map_or(true, is_table)).collect()
}

/// Truncates a file by `PIECE_BYTES`, and returns whether this link is now gone. If the file has
/// another link, its contents are left intact and only this link is removed.
fn shorten(path: &Path) -> io::Result<bool> {
    let file = match File::options().write(true).open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(true),
        file => file?,
    };
    let about = file.metadata()?;
    if about.nlink() > 1 || about.len() <= PIECE_BYTES {
        return remove(path).map(|()| true);
    }
    file.set_len(about.len() - PIECE_BYTES).map(|()| false)
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::{RocksEngine, RocksOptions};
    use super::*;
    use crate::engine::{Batch, Engine as _};

    const MIB: u64 = 1024 * 1024;

    /// Simulates a compaction: creates two table files, and then removes the first as RocksDB
    /// would.
    fn compacted() -> (tempfile::TempDir, ThrottledDeletion) {
        let dir = tempfile::tempdir().expect("a directory");
        for (name, bytes) in [("1.sst", 20 * MIB), ("2.sst", MIB), ("CURRENT", 1)] {
            File::create(dir.path().join(name))
                .and_then(|file| file.set_len(bytes))
                .expect("a file");
        }
        let deletion = ThrottledDeletion::open(dir.path()).expect("opens");
        assert!(!step(&deletion, true, true), "nothing has left yet");
        assert_eq!(second_names(&deletion), ["1.sst", "2.sst"]);
        fs::remove_file(dir.path().join("1.sst")).expect("removed");
        (dir, deletion)
    }

    fn step(deletion: &ThrottledDeletion, compacting: bool, has_room: bool) -> bool {
        deletion.try_step(&mut deletion.names.lock(), compacting, has_room).expect("does a step")
    }

    fn second_names(deletion: &ThrottledDeletion) -> Vec<OsString> {
        names_in(&deletion.directory).expect("a directory").into_iter().collect()
    }

    #[test]
    fn what_has_left_goes_piece_by_piece_and_the_rest_stays() {
        let (dir, deletion) = compacted();
        let size =
            || fs::metadata(deletion.directory.join("1.sst")).map(|about| about.len() / MIB).ok();
        let sizes: Vec<_> = (0..3)
            .map(|_| step(&deletion, true, true).then(size).expect("there is more to do"))
            .collect();
        assert_eq!(sizes, [Some(12), Some(4), None]);
        assert!(!step(&deletion, true, true));
        assert_eq!(second_names(&deletion), ["2.sst"]);
        assert!(!step(&deletion, false, true), "no compaction, nothing to do");
        assert!(second_names(&deletion).is_empty());
        assert_eq!(fs::metadata(dir.path().join("2.sst")).expect("still there").len(), MIB);
    }

    #[test]
    fn where_room_is_scarce_all_is_freed_at_once() {
        let (dir, deletion) = compacted();
        assert!(!step(&deletion, true, false));
        assert!(second_names(&deletion).is_empty());
        assert_eq!(
            names_in(dir.path()).expect("a directory").into_iter().collect::<Vec<_>>(),
            ["2.sst"]
        );
    }

    #[test]
    fn closing_frees_the_obsolete_tables_and_keeps_the_live_ones() {
        let (dir, deletion) = compacted();
        drop(deletion);
        assert!(names_in(&dir.path().join(DIRECTORY)).expect("a directory").is_empty());
        assert_eq!(fs::metadata(dir.path().join("2.sst")).expect("still there").len(), MIB);
    }

    #[test]
    fn what_a_killed_process_has_left_is_taken_over() {
        let (dir, deletion) = compacted();
        std::mem::forget(deletion);
        let deletion = ThrottledDeletion::open(dir.path()).expect("opens");
        while step(&deletion, false, true) {}
        assert!(second_names(&deletion).is_empty());
    }

    #[test]
    fn beside_real_compactions_nothing_is_lost() {
        let dir = tempfile::tempdir().expect("a directory");
        let options = RocksOptions { memtable_bytes: 64 * 1024, ..RocksOptions::default() };
        let engine = RocksEngine::open(dir.path(), options).expect("opens");
        let second_names = dir.path().join(DIRECTORY);
        let has_room = engine.store().deletion.has_room().expect("a file system");
        let mut rounds = 0_u32;
        let mut compacted = 0;
        while compacted < 20 && rounds < 20_000 {
            let mut batch = Batch::new();
            (0..64_u32).for_each(|key| {
                batch.put(&key.to_be_bytes(), &[rounds.to_be_bytes(); 64].concat())
            });
            engine.write(&batch).expect("writes");
            engine.free_obsolete().expect("frees");
            rounds += 1;
            compacted += u32::from(names_in(&second_names).is_ok_and(|names| !names.is_empty()));
        }
        assert!(compacted == 20 || !has_room, "no compaction was met in {rounds} rounds");
        engine.compact(b"", b"").expect("compacts");
        while engine.free_obsolete().expect("frees") {}
        let last = [(rounds - 1).to_be_bytes(); 64].concat();
        assert!((0..64_u32).all(|key| {
            engine.get(&key.to_be_bytes()).expect("reads").is_some_and(|value| value == last)
        }));
        assert!(names_in(&second_names).map_or(true, |names| names.is_empty()));
    }

    #[test]
    fn tables_with_readers_are_deleted_piece_by_piece_too() {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = RocksEngine::open(dir.path(), RocksOptions::default()).expect("opens");
        let mut batch = Batch::new();
        batch.put(b"key", b"value");
        engine.write(&batch).and_then(|()| engine.flush()).expect("a table");
        let old = names_in(dir.path()).expect("a directory");
        let reader = engine.cursor(b"", b"").expect("a cursor");
        engine.compact(b"", b"").expect("compacts");
        while engine.store().property("rocksdb.num-running-compactions") > 0 {
            std::thread::yield_now();
        }
        engine.free_obsolete().expect("frees");
        let second_names = names_in(&dir.path().join(DIRECTORY)).unwrap_or_default();
        assert!(
            second_names.is_superset(&old)
                || !engine.store().deletion.has_room().expect("a file system"),
            "{second_names:?}"
        );
        drop(reader);
        while engine.free_obsolete().expect("frees") {}
        assert!(names_in(&dir.path().join(DIRECTORY)).map_or(true, |names| names.is_empty()));
    }

    /// A third hard link to a table may belong to a backup, so the file must not be truncated.
    #[test]
    fn a_file_with_a_third_name_is_not_cut() {
        let (dir, deletion) = compacted();
        let kept = dir.path().join("kept");
        fs::hard_link(deletion.directory.join("1.sst"), &kept).expect("a link");
        while step(&deletion, true, true) {}
        assert_eq!(fs::metadata(&kept).expect("still there").len(), 20 * MIB);
    }
}
