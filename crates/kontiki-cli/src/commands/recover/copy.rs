//! Copies the surviving data directories, so that `recover` modifies none of them.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::Path;

use crate::failure::Failure;

/// The extension of RocksDB's immutable files, for which a hard link is as good as a copy.
const UNCHANGING: &str = "sst";
/// The name of the one folder that is not copied. It holds hard links to live SST files, and obsolete SST files that are being
/// truncated gradually after a compaction.
const LEAVING: &str = "leaving";

/// Rewrites an error so that it names the user's original directory instead of the copy, and adds advice.
pub fn of_source(failure: Failure, source: &Path, copied: &Path) -> Failure {
    let message = failure.message.replace(&*copied.to_string_lossy(), &source.to_string_lossy());
    let advice =
        format!("what is left of {} cannot be read: leave it out to continue without it, if others are left", source.display());
    Failure { message, ..failure }.with_advice(advice)
}

/// Copies the directory of a stopped node. The directory is locked during the copy, and is not modified.
pub fn copy(from: &Path, to: &Path) -> Result<(), Failure> {
    if !from.join("IDENTITY").exists() {
        return Err(Failure::bad_file(format!("{} is not a Kontiki data directory: it has no IDENTITY", from.display())));
    }
    let lock = from.join("LOCK");
    let _held = match File::open(&lock) {
        Ok(file) => match file.try_lock_shared() {
            Ok(()) => Some(file),
            Err(TryLockError::WouldBlock) => {
                return Err(Failure::bad_file(format!("{} is in use by a node: stop it first", from.display())));
            }
            Err(TryLockError::Error(error)) => return Err(Failure::file(format!("locking {}", lock.display()), &error)),
        },
        // There is no lock file if no node has locked the directory yet, or if the directory was copied without that file.
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => return Err(Failure::file(format!("opening {}", lock.display()), &error)),
    };
    copy_folder(from, to)
}

fn copy_folder(from: &Path, to: &Path) -> Result<(), Failure> {
    let failed = |what: &Path, error: &io::Error| {
        let failure = Failure::file(format!("copying {}", what.display()), error);
        match error.kind() {
            io::ErrorKind::StorageFull => {
                failure.with_advice("recovering needs room for a copy of the raft logs and for the new data: free space")
            }
            _ => failure,
        }
    };
    fs::create_dir_all(to).map_err(|error| failed(to, &error))?;
    let entries = fs::read_dir(from).and_then(Iterator::collect::<Result<Vec<_>, _>>).map_err(|error| failed(from, &error))?;
    for entry in entries {
        let (path, copied) = (entry.path(), to.join(entry.file_name()));
        if path.is_dir() {
            if entry.file_name() != LEAVING {
                copy_folder(&path, &copied)?;
            }
            continue;
        }
        if entry.file_name() == "LOCK" {
            continue;
        }
        let linked = path.extension().is_some_and(|extension| extension == UNCHANGING) && fs::hard_link(&path, &copied).is_ok();
        if !linked {
            fs::copy(&path, &copied).map_err(|error| failed(&path, &error))?;
        }
    }
    Ok(())
}
