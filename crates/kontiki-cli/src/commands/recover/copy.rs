//! Copies the surviving data directories, so that `recover` modifies none of them.

use std::fs::{self, DirEntry, File, TryLockError};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use kontiki::error::Fault;
use kontiki_backup::shared::unless_missing;
use nix::errno::Errno;

use crate::failure::Failure;
use crate::log::note;

/// The extension of RocksDB's immutable files, for which a hard link is as good as a copy.
const UNCHANGING: &str = "sst";
/// A folder that is not copied. It holds hard links to live SST files, and obsolete SST files that
/// are being truncated gradually after a compaction.
const LEAVING: &str = "leaving";
/// The lock file, which is not copied either.
const LOCK: &str = "LOCK";
/// The folder at the top of a file system, which only root may read.
const LOST_AND_FOUND: &str = "lost+found";
/// The unit in which a failing disk loses data.
const PAGE_BYTES: usize = 4096;

/// Locks the directory of a stopped node until the result is dropped.
pub fn lock(dir: &Path) -> Result<Option<File>, Failure> {
    if !dir.join("IDENTITY").exists() {
        return Err(Failure::bad_file(format!(
            "{} is not a Kontiki data directory: it has no IDENTITY",
            dir.display()
        )));
    }
    let lock = dir.join(LOCK);
    let opened = unless_missing(File::open(&lock)).map_err(Failure::on_path("opening", &lock))?;
    match opened.as_ref().map(File::try_lock_shared) {
        Some(Err(TryLockError::WouldBlock)) => {
            Err(Failure::bad_file(format!("{} is in use by a node: stop it first", dir.display())))
        }
        Some(Err(TryLockError::Error(error))) => Err(Failure::on_path("locking", &lock)(error)),
        _ => Ok(opened),
    }
}

/// Copies a folder with all that it holds.
pub fn folder(from: &Path, to: &Path) -> Result<(), Failure> {
    fs::create_dir_all(to).map_err(failed(to))?;
    for entry in entries(from)? {
        let path = entry.path();
        let copied = to.join(entry.file_name());
        if path.is_dir() {
            folder(&path, &copied)?;
            continue;
        }

        let linked = path.extension().is_some_and(|extension| extension == UNCHANGING)
            && fs::hard_link(&path, &copied).is_ok();
        if !linked {
            fs::copy(&path, &copied).map_err(failed(&path))?;
        }
    }
    Ok(())
}

/// Copies the files of a folder, without its subfolders, as far as the disk can read them. A
/// missing folder counts as empty.
pub fn files_around_errors(from: &Path, to: &Path) -> Result<(), Failure> {
    fs::create_dir_all(to).map_err(failed(to))?;
    if !from.is_dir() {
        return Ok(());
    }

    for entry in entries(from)?.iter().filter(|entry| entry.path().is_file()) {
        let bytes = read_around_errors(&entry.path())?;
        fs::write(to.join(entry.file_name()), bytes).map_err(failed(&entry.path()))?;
    }
    Ok(())
}

/// Reads a file, with zeros in place of the pages that the disk cannot read.
pub fn read_around_errors(path: &Path) -> Result<Vec<u8>, Failure> {
    // File systems with checksums report bad data as `EBADMSG` or `EIO`.
    let is_bad_page = |error: &io::Error| {
        matches!(error.raw_os_error().map(Errno::from_raw), Some(Errno::EIO | Errno::EBADMSG))
    };
    let by_pages = || {
        let file = File::open(path)?;
        let mut bytes = vec![0; usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?];
        let mut bad_pages = 0;
        for (page, offset) in bytes.chunks_mut(PAGE_BYTES).zip((0..).step_by(PAGE_BYTES)) {
            match file.read_exact_at(page, offset) {
                Err(error) if is_bad_page(&error) => bad_pages += 1,
                read => read?,
            }
        }
        note(&format!("the disk cannot read {bad_pages} pages of {}", path.display()));
        Ok(bytes)
    };

    let read =
        fs::read(path).or_else(|error| if is_bad_page(&error) { by_pages() } else { Err(error) });
    read.map_err(Failure::on_path("reading", path))
}

/// Lists the entries of a folder that belong in a copy.
fn entries(from: &Path) -> Result<Vec<DirEntry>, Failure> {
    let listed = fs::read_dir(from).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let mut entries = listed.map_err(failed(from))?;
    entries.retain(|entry| {
        [LEAVING, LOCK, LOST_AND_FOUND].iter().all(|name| entry.file_name() != *name)
    });
    Ok(entries)
}

fn failed(what: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| {
        let failure = Failure::file(format!("copying {}", what.display()), &error);
        if Fault::is_out_of_space(&error) {
            return failure.with_advice(
            "recovering needs room for a copy of the raft logs and for the new data: free space",
        );
        }
        failure
    }
}
