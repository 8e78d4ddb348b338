//! The files of a backup. `docs/formats/backup.md` describes the format, and only this module reads and writes it.
//!
//! ```text
//!   DIR/MANIFEST         describes the backup and each part; written last, it marks the backup as complete
//!   DIR/PROGRESS         lists the finished parts until then, so that the same command can resume
//!   DIR/parts/000001     rows in key order, in blocks with checksums
//!   DIR/parts/000002 ...
//! ```
//!
//! A full backup holds every key at one version. An incremental one holds what was written since its base, deletions
//! included. A base and its increments form a chain, in which each backup identifies its predecessor by checksum.
//!
//! **Invariant:** this module never contacts a cluster. It only reads and writes plain files sequentially.

mod chain;
mod manifest;
mod part;
mod target;
mod tenancy;

use std::io;
use std::path::Path;

pub use chain::{Backup, Chain, resolved};
pub use manifest::{Base, Manifest, Progress};
pub use part::{Entry, Header, Part, PartWriter};
pub use target::Target;

use crate::failure::Failure;

/// The subfolder of a backup that holds its data files, which are called parts.
pub const PARTS: &str = "parts";
/// The size at which a part file is closed and the next is started. Larger parts mean fewer files, but more work lost in an
/// interruption.
pub const PART_BYTES: u64 = 64 * 1024 * 1024;

/// Converts an I/O error into a failure, adding advice if the disk is full.
fn failed(action: &str, path: &Path, error: &io::Error) -> Failure {
    let failure = Failure::file(format!("{action} {}", path.display()), error);
    if error.kind() == io::ErrorKind::StorageFull {
        return failure.with_advice("free space on that disk and run the same command again: it resumes where it stopped");
    }
    failure
}

/// Makes the creations, renames and removals in a folder durable. Does nothing on file systems that cannot sync a folder,
/// such as some network and non-native ones.
pub fn sync_folder(folder: &Path) -> Result<(), Failure> {
    match std::fs::File::open(folder).and_then(|folder| folder.sync_all()) {
        Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => Ok(()),
        synced => synced.map_err(|error| failed("syncing", folder, &error)),
    }
}

/// Replaces a small file atomically and durably.
fn replace(path: &Path, text: &str) -> Result<(), Failure> {
    let beside = path.with_extension("new");
    let written = std::fs::File::create(&beside).and_then(|mut file| {
        io::Write::write_all(&mut file, text.as_bytes())?;
        file.sync_all()
    });
    written.map_err(|error| failed("writing", &beside, &error))?;
    std::fs::rename(&beside, path).map_err(|error| failed("writing", path, &error))?;
    path.parent().map_or(Ok(()), sync_folder)
}

#[cfg(test)]
mod tests;
