//! The local file system as a store. A file is written under a temporary name, synced and renamed,
//! and then its folder is synced.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate's interface to the disk"
)]

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, BufReader, BufWriter, Read, Seek as _, SeekFrom, Write as _};
use std::ops::ControlFlow;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use kontiki_types::{Error, Fault};

use super::{Item, Opened, Sink, Store};
use crate::error::{ErrorExt as _, failed, io_error, on_path};
use crate::report::millis;

/// The buffer size of an open file. Blocks of rows are larger, and bypass the buffer.
const BUFFER_BYTES: usize = 16 * 1024;
/// The number of directory levels that are listed: the backups of a schedule, their files, and
/// their parts.
const LEVELS: u32 = 3;

/// The folder that the root of a new ext4 volume already contains.
pub(crate) const LOST_AND_FOUND: &str = "lost+found";

/// The permissions of a new folder, before the umask takes some away.
const USUAL_MODE: u32 = 0o777;
const PRIVATE_MODE: u32 = 0o770;
/// The permissions of a new file. Its folder may have existed, and be open to all.
const FILE_MODE: u32 = 0o660;

/// The local file system.
pub(super) struct Local;

impl Store for Local {
    fn root(&self) -> &str {
        ""
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        match fs::exists(path) {
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => Ok(false),
            exists => exists,
        }
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        fs::read(path)
    }

    fn open(&self, path: &Path, _range_bytes: u64) -> io::Result<Opened> {
        let file = File::open(path)?;
        let length = file.metadata()?.len();
        Ok((Box::new(BufReader::with_capacity(BUFFER_BYTES, file)), length))
    }

    fn walk(
        &self,
        folder: &Path,
        visit: &mut dyn FnMut(Item) -> ControlFlow<()>,
    ) -> io::Result<()> {
        walk(folder, "", LEVELS, visit).map(|_| ())
    }

    fn create(&self, path: &Path) -> Result<Box<dyn Sink>, Error> {
        let temporary = path.with_extension("new");
        let file = create_private(&temporary).map_err(failed("writing", temporary.display()))?;
        Ok(Box::new(NewFile {
            file: BufWriter::with_capacity(BUFFER_BYTES, file),
            temporary,
            path: path.to_path_buf(),
        }))
    }

    fn create_new(&self, path: &Path, bytes: &[u8]) -> Result<bool, Error> {
        let beside = path.with_extension("new");
        // A leftover temporary file may be a hard link to the final file, so it must be removed
        // rather than truncated.
        let _ = fs::remove_file(&beside);
        write_durably(&beside, bytes)?;
        // Unlike a rename, a hard link fails if the name exists. Some file systems have no hard
        // links, so fall back to a rename.
        let is_written = match fs::hard_link(&beside, path) {
            Ok(()) => true,
            Err(_) if path.exists() => false,
            Err(_) => fs::rename(&beside, path)
                .map(|()| true)
                .map_err(failed("writing", path.display()))?,
        };
        let _ = fs::remove_file(&beside);
        path.parent().map_or(Ok(()), sync_folder)?;
        Ok(is_written)
    }

    fn remove(&self, paths: &[PathBuf]) -> io::Result<()> {
        for path in paths {
            unless_missing(fs::remove_file(path))?;
        }
        paths
            .first()
            .and_then(|path| path.parent())
            .map_or(Ok(()), |folder| unless_missing(sync(folder)).map(drop))
    }
}

/// Turns the error that a file or folder does not exist into `None`.
pub fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Removes a file, or a folder with its contents, if it exists.
pub fn remove_all(path: &Path) -> io::Result<()> {
    let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    unless_missing(removed).map(drop)
}

/// Visits what is below `folder`, with `prefix` before each name. Symbolic links to folders are
/// skipped, and so is whatever disappears meanwhile.
fn walk(
    folder: &Path,
    prefix: &str,
    levels: u32,
    visit: &mut dyn FnMut(Item) -> ControlFlow<()>,
) -> io::Result<ControlFlow<()>> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(ControlFlow::Continue(()));
        }
        // The item of this subfolder has said so.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied && levels < LEVELS => {
            return Ok(ControlFlow::Continue(()));
        }
        entries => entries?.collect::<io::Result<Vec<_>>>()?,
    };

    for entry in entries {
        let path = entry.path();
        let name = format!("{prefix}{}", entry.file_name().to_string_lossy());
        let Ok(about) = fs::metadata(&path) else { continue };
        let since_epoch =
            about.modified().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        let modified_ms = since_epoch.map_or(0, millis);
        let ends = if about.is_file() {
            visit(Item { name, bytes: about.len(), modified_ms, is_denied: false }).is_break()
        } else if about.is_dir() && levels > 1 && !path.is_symlink() {
            let name = name + "/";
            visit(Item { name: name.clone(), bytes: 0, modified_ms, is_denied: is_denied(&path) })
                .is_break()
                || walk(&path, &name, levels - 1, visit)?.is_break()
        } else {
            false
        };
        if ends {
            return Ok(ControlFlow::Break(()));
        }
    }

    Ok(ControlFlow::Continue(()))
}

/// Returns whether this process may not list a folder, or not enter it.
fn is_denied(folder: &Path) -> bool {
    fs::read_dir(folder.join("."))
        .is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
}

struct NewFile {
    file: BufWriter<File>,
    temporary: PathBuf,
    path: PathBuf,
}

impl Sink for NewFile {
    fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.file.write_all(bytes).map_err(failed("writing", self.temporary.display()))
    }

    fn finish(mut self: Box<Self>) -> Result<(), Error> {
        let synced = self.file.flush().and_then(|()| self.file.get_ref().sync_all());
        synced.map_err(failed("writing", self.temporary.display()))?;
        rename(&self.temporary, &self.path)
    }
}

fn create_private(path: &Path) -> io::Result<File> {
    File::options().write(true).create(true).truncate(true).mode(FILE_MODE).open(path)
}

fn write_durably(path: &Path, bytes: &[u8]) -> Result<(), Error> {
    let written = create_private(path).and_then(|mut file| {
        file.write_all(bytes)?;
        file.sync_all()
    });
    written.map_err(failed("writing", path.display()))
}

fn rename(from: &Path, to: &Path) -> Result<(), Error> {
    fs::rename(from, to).map_err(failed("writing", to.display()))?;
    to.parent().map_or(Ok(()), sync_folder)
}

/// Syncs a folder. Does nothing on file systems that cannot do that, such as some network and
/// non-native ones.
fn sync(folder: &Path) -> io::Result<()> {
    let folder = if folder.as_os_str().is_empty() { Path::new(".") } else { folder };
    match File::open(folder).and_then(|folder| folder.sync_all()) {
        Err(error)
            if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) =>
        {
            Ok(())
        }
        synced => synced,
    }
}

/// Makes the creations, renames and removals in a folder durable.
pub(crate) fn sync_folder(folder: &Path) -> Result<(), Error> {
    sync(folder).map_err(failed("syncing", folder.display()))
}

/// Creates a folder and any missing parents durably. A new folder gives no access to users outside
/// its group. Its parents get the usual permissions, because they may come to hold other things
/// too.
pub(crate) fn create_dir(path: &Path) -> io::Result<()> {
    create_dir_with(path, PRIVATE_MODE)
}

fn create_dir_with(path: &Path, mode: u32) -> io::Result<()> {
    let parent = path.parent();
    let is_there = path.is_dir();
    if !is_there {
        parent
            .filter(|parent| !parent.as_os_str().is_empty())
            .map_or(Ok(()), |parent| create_dir_with(parent, USUAL_MODE))?;
        match DirBuilder::new().mode(mode).create(path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => {}
            made => made?,
        }
    }
    match parent.map_or(Ok(()), sync) {
        // This process may lack permission to open the parent of a folder that already existed.
        Err(error) if is_there && error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        synced => synced,
    }
}

/// An exclusive lock on a folder, which lasts until it is dropped or the process ends.
#[derive(Debug)]
pub(crate) struct FolderLock(File);

impl FolderLock {
    /// Creates the folder if it is missing, and locks it. Returns `None` if it is locked already.
    /// Some network file systems cannot lock a folder, and the result is then no lock at all.
    pub(crate) fn try_new(folder: &Path) -> Result<Option<Self>, Error> {
        let opened = create_dir(folder).and_then(|()| File::open(folder));
        let opened = opened.map_err(on_path("making", folder))?;
        Ok(match opened.try_lock() {
            Err(TryLockError::WouldBlock) => None,
            Ok(()) | Err(TryLockError::Error(_)) => Some(Self(opened)),
        })
    }
}

impl Drop for FolderLock {
    /// Closing the folder is not enough, because a child process shares it from its fork until it
    /// executes its program.
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

/// Returns the length of a file, or `None` if the path names no file.
pub(crate) fn file_bytes(path: &Path) -> Option<u64> {
    fs::metadata(path).ok().filter(fs::Metadata::is_file).map(|about| about.len())
}

/// Opens a file for reading at most `bytes` bytes, from the offset `start` on.
pub(crate) fn open_range(path: &Path, start: u64, bytes: u64) -> io::Result<Box<dyn Read + Send>> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(start))?;
    Ok(Box::new(BufReader::with_capacity(BUFFER_BYTES, file.take(bytes))))
}

/// Returns the file names in a folder, or an empty list if the folder is missing.
pub fn names(folder: &Path) -> io::Result<Vec<String>> {
    let entries = unless_missing(fs::read_dir(folder))?.into_iter().flatten();
    entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

/// Removes a folder if it is empty.
pub(crate) fn remove_if_empty(folder: &Path) {
    let _ = fs::remove_dir(folder);
}

/// Returns the canonical path, without symbolic links and `..`.
pub(crate) fn resolved(path: &Path) -> Result<PathBuf, Error> {
    fs::canonicalize(path).map_err(on_path("looking for", path))
}

/// If `link` is a symbolic link, returns the entries of the folder that holds its `target`.
pub(crate) fn beside_target(link: &Path, target: &Path) -> Option<Vec<PathBuf>> {
    let folder = target.parent().filter(|_| link.is_symlink())?;
    Some(fs::read_dir(folder).ok()?.flatten().map(|entry| entry.path()).collect())
}

/// Creates a temporary file in `folder`, or else in the system's temporary folder.
pub(crate) fn spill(folder: Option<&Path>) -> Result<(Unnamed, impl Read + use<>), Error> {
    let file =
        folder.map_or_else(tempfile::tempfile, tempfile::tempfile_in).map_err(spill_failed)?;
    let reader = BufReader::with_capacity(BUFFER_BYTES, file.try_clone().map_err(spill_failed)?);
    Ok((Unnamed(file), reader))
}

fn spill_failed(error: io::Error) -> Error {
    let failure = io_error("writing a temporary file", &error);
    if Fault::is_out_of_space(&error) {
        failure.with_advice("free space on that disk")
    } else {
        failure
    }
}

pub(crate) struct Unnamed(File);

impl Sink for Unnamed {
    fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.0.write_all(bytes).map_err(spill_failed)
    }

    fn finish(mut self: Box<Self>) -> Result<(), Error> {
        // Rewind for the reader, which shares this handle's file offset.
        self.0.rewind().map_err(spill_failed)
    }
}
