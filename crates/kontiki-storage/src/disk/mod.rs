//! The disk abstraction: the few calls through which the Raft log accesses its files. Production
//! uses [`FileDisk`], with real files. Simulations and crash tests use [`SimulatedDisk`], which
//! loses or tears unsynced writes and fails on demand.
//!
//! ```text
//!   log ──► Disk / DiskFile ──┬── FileDisk        pwrite, pread, fdatasync, fsync of the directory
//!                             └── SimulatedDisk   sectors in memory; crash() makes seeded random choices
//! ```
//!
//! The log may rely only on the following, which is also all that the simulated disk provides:
//!
//! - Written bytes are durable once `sync_data` on their file has returned. File names are durable
//!   once `sync_dir` has returned.
//! - Until then, each 512-byte sector and each directory change may or may not survive a crash, in
//!   any order.
//! - If a write overlaps a durable sector, a crash leaves either the old sector or the new one,
//!   never a mixture (SQLite calls this "powersafe overwrite").
//! - After a failed `sync_data`, the state of the unsynced data is unknown, and a successful retry
//!   proves nothing.

use std::io;
use std::sync::Arc;

mod call_ages;
mod file;
mod simulated;

pub use call_ages::{CallAges, CallSlot};
#[cfg(feature = "rocksdb")]
pub(crate) use file::frees_unused_preallocation;
pub use file::{FileDisk, FileLock, create_dir, create_private_dir};
pub(crate) use file::{flush_drive_cache, free_bytes, total_bytes};
pub use simulated::SimulatedDisk;

/// One flat directory of files.
pub trait Disk: Send + Sync + 'static {
    /// Opens a file for reading and writing. With `create`, a missing file is created, and its name
    /// is durable after `sync_dir`.
    fn open(&self, name: &str, create: bool) -> io::Result<Arc<dyn DiskFile>>;

    /// Returns the names of all files, in no particular order. Directories are omitted.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Renames a file atomically, replacing any file that has the new name. The rename is durable
    /// after `sync_dir`.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Unlinks a file. Open handles keep working.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes every earlier creation, renaming and removal durable.
    fn sync_dir(&self) -> io::Result<()>;

    /// Returns the free bytes available to this process on the directory's file system, or `None`
    /// if unknown.
    fn free_bytes(&self) -> io::Result<Option<u64>> {
        Ok(None)
    }

    /// Returns the size of the directory's file system, or `None` if unknown.
    fn total_bytes(&self) -> io::Result<Option<u64>> {
        Ok(None)
    }

    /// Returns the name to use for a file in messages: its full path, if it has one.
    fn place(&self, name: &str) -> String {
        name.to_owned()
    }
}

/// An open file. Reads and writes take an explicit offset, so the file can be read while it is
/// being written.
pub trait DiskFile: Send + Sync {
    /// Writes all of `buf`, extending the file as needed. The write is not yet durable. After an
    /// error, any part of it may have been written.
    fn write_at(&self, offset: u64, buf: &[u8]) -> io::Result<()>;

    /// Reads until `buf` is full or the file ends. Returns the number of bytes read.
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize>;

    /// The file's length in bytes.
    fn len(&self) -> io::Result<u64>;

    /// Whether the file has no bytes.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Makes all earlier writes and the file's length durable.
    fn sync_data(&self) -> io::Result<()>;
}
