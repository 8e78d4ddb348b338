//! The production disk: real files in one directory, accessed with `pwrite`, `pread`, `fdatasync`,
//! and `fsync` of the directory. On macOS, where `fsync` leaves data in the drive's cache, the
//! standard library issues `F_FULLFSYNC` for both kinds of sync.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this is the production half of the disk seam"
)]

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::sys::statvfs::statvfs;

use super::{Disk, DiskFile};

/// The permissions of a new directory, before the umask takes some away.
const USUAL_MODE: u32 = 0o777;
const PRIVATE_MODE: u32 = 0o770;
/// The permissions of a new file. Its directory may have existed, and be open to all.
const FILE_MODE: u32 = 0o660;

/// Creates a directory and any missing parents, and makes their directory entries durable.
/// Otherwise a power failure could lose them together with their contents.
pub fn create_dir(path: &Path) -> io::Result<()> {
    create_dir_with(path, USUAL_MODE)
}

/// Like [`create_dir`], but a new directory gives no access to users outside its group. Its parents
/// get the usual permissions, because they may come to hold other things too.
pub fn create_private_dir(path: &Path) -> io::Result<()> {
    create_dir_with(path, PRIVATE_MODE)
}

fn create_dir_with(path: &Path, mode: u32) -> io::Result<()> {
    let parent = path
        .parent()
        .map(|parent| if parent.as_os_str().is_empty() { Path::new(".") } else { parent });
    let is_there = path.is_dir();
    if !is_there {
        // Create and sync one level at a time. If this call is interrupted, at most the deepest
        // directory that it created is not durable.
        parent.map_or(Ok(()), create_dir)?;
        match DirBuilder::new().mode(mode).create(path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => {}
            made => made?,
        }
    }
    let synced = parent.map_or(Ok(()), |parent| File::open(parent)?.sync_all());
    match synced {
        // Some file systems do not support fsync on directories.
        Err(error)
            if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) =>
        {
            Ok(())
        }
        // This process may lack permission to open the parent of a directory that already existed.
        Err(error) if is_there && error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        synced => synced,
    }
}

/// Returns the free bytes on the file system that contains `path`, excluding blocks reserved for
/// root. Returns `None` if it reports no size, as ramfs and some FUSE file systems do.
#[allow(
    clippy::useless_conversion,
    reason = "the count of blocks has 32 bits on macOS, and 64 on Linux"
)]
pub(crate) fn free_bytes(path: &Path) -> io::Result<Option<u64>> {
    let about = statvfs(path)?;
    Ok((about.blocks() > 0).then(|| {
        u64::from(about.blocks_available()).saturating_mul(u64::from(about.fragment_size()))
    }))
}

/// Returns the size of the file system that contains `path`.
#[allow(
    clippy::useless_conversion,
    reason = "the count of blocks has 32 bits on macOS, and 64 on Linux"
)]
pub(crate) fn total_bytes(path: &Path) -> io::Result<u64> {
    let about = statvfs(path)?;
    Ok(u64::from(about.blocks()).saturating_mul(u64::from(about.fragment_size())))
}

/// Returns whether the file system of `path` is known to free the preallocated space that a file
/// has not used.
#[cfg(all(feature = "rocksdb", target_os = "linux"))]
pub(crate) fn frees_unused_preallocation(path: &Path) -> io::Result<bool> {
    use nix::sys::statfs::{EXT4_SUPER_MAGIC, FsType, statfs};

    // nix lacks this constant on musl.
    const XFS_SUPER_MAGIC: FsType = FsType(0x5846_5342);
    Ok([EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC].contains(&statfs(path)?.filesystem_type()))
}

/// RocksDB preallocates only on Linux.
#[cfg(all(feature = "rocksdb", not(target_os = "linux")))]
pub(crate) fn frees_unused_preallocation(_: &Path) -> io::Result<bool> {
    Ok(false)
}

/// Flushes the write cache of the drive that holds `dir`, on systems whose `fsync` does not.
/// Afterwards, everything previously synced on that drive is durable.
pub(crate) fn flush_drive_cache(dir: &Path) -> io::Result<()> {
    if cfg!(target_vendor = "apple") { File::open(dir)?.sync_all() } else { Ok(()) }
}

/// An exclusive lock on a file, which lasts until it is dropped or the process ends.
#[derive(Debug)]
pub struct FileLock(File);

impl FileLock {
    /// Locks a file without waiting.
    pub fn try_new(file: File) -> Result<Self, TryLockError> {
        file.try_lock()?;
        Ok(Self(file))
    }
}

impl Drop for FileLock {
    /// Closing the file is not enough, because a child process shares it from its fork until it
    /// executes its program.
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

/// A `Disk` backed by a directory of the file system.
#[derive(Clone, Debug)]
pub struct FileDisk {
    dir: PathBuf,
    /// The directory is kept open so that syncing it still works when the process has run out of
    /// file descriptors.
    opened: Arc<File>,
    /// The lock that reserves the directory for this process as long as the disk is open.
    _lock: Option<Arc<FileLock>>,
}

impl FileDisk {
    /// Opens a directory, and creates it durably if it does not exist.
    pub fn open(dir: &Path) -> io::Result<Self> {
        if !dir.is_dir() {
            create_private_dir(dir)?;
        }
        Ok(Self { dir: dir.to_owned(), opened: Arc::new(File::open(dir)?), _lock: None })
    }

    /// Holds a lock until the last user of the disk has dropped it.
    #[must_use]
    pub fn locked_by(self, lock: Arc<FileLock>) -> Self {
        Self { _lock: Some(lock), ..self }
    }
}

impl Disk for FileDisk {
    fn open(&self, name: &str, create: bool) -> io::Result<Arc<dyn DiskFile>> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(create)
            .truncate(false)
            .mode(FILE_MODE)
            .open(self.dir.join(name))?;
        Ok(Arc::new(OpenFile(file)))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                names.push(entry.file_name().to_string_lossy().into_owned());
            }
        }
        Ok(names)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.dir.join(from), self.dir.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.dir.join(name))
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.opened.sync_all()
    }

    fn free_bytes(&self) -> io::Result<Option<u64>> {
        free_bytes(&self.dir)
    }

    fn total_bytes(&self) -> io::Result<Option<u64>> {
        total_bytes(&self.dir).map(Some)
    }

    fn place(&self, name: &str) -> String {
        self.dir.join(name).display().to_string()
    }
}

struct OpenFile(File);

impl DiskFile for OpenFile {
    fn write_at(&self, offset: u64, buf: &[u8]) -> io::Result<()> {
        self.0.write_all_at(buf, offset)
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        let mut done = 0;
        while done < buf.len() {
            match self.0.read_at(&mut buf[done..], offset + done as u64) {
                Ok(0) => break,
                Ok(count) => done += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(done)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_os = "linux")]
    fn a_file_system_without_a_size_is_not_full() {
        assert_eq!(free_bytes(Path::new("/proc")).expect("answers"), None);
        assert!(free_bytes(&std::env::temp_dir()).expect("answers").is_some());
    }

    #[test]
    fn directories_are_created_with_those_above_them() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("a/b/c");
        for _ in 0..2 {
            create_dir(&path).expect("creates, or finds");
            assert!(path.is_dir());
        }
        fs::write(dir.path().join("file"), "").expect("writes");
        let error = create_dir(&dir.path().join("file/d")).expect_err("a file is no directory");
        assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);
        create_dir(Path::new(".")).expect("is there");
        create_dir(Path::new("/")).expect("has nothing above it");
    }

    #[test]
    fn a_lock_ends_although_a_child_shares_its_file() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let open = || File::create(dir.path().join("lock")).expect("opens");
        let file = open();
        let _inherited = file.try_clone().expect("duplicates");

        let lock = FileLock::try_new(file).expect("is free");
        FileLock::try_new(open()).expect_err("is held");
        drop(lock);
        FileLock::try_new(open()).expect("is free again");
    }

    #[test]
    fn a_file_disk_does_what_the_trait_says() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let disk = FileDisk::open(&dir.path().join("a/b")).expect("opens and creates");
        assert_eq!(
            disk.open("x", false).err().map(|error| error.kind()),
            Some(io::ErrorKind::NotFound)
        );
        let file = disk.open("x", true).expect("creates");
        assert!(file.is_empty().expect("length"));
        file.write_at(3, b"abc").expect("writes");
        file.sync_data().expect("syncs");
        disk.rename("x", "y").expect("renames");
        disk.sync_dir().expect("syncs the directory");
        assert_eq!(disk.list().expect("lists"), ["y"]);
        let mut buf = [9; 8];
        assert_eq!(file.read_at(1, &mut buf).expect("reads up to the end"), 5);
        assert_eq!(&buf, b"\0\0abc\x09\x09\x09");
        assert_eq!(disk.open("y", true).expect("does not truncate").len().expect("length"), 6);
        disk.remove("y").expect("removes");
        assert!(disk.list().expect("lists").is_empty());
        assert_eq!(file.len().expect("an open handle keeps working"), 6);
        assert!(disk.place("y").ends_with("a/b/y"));
    }
}
