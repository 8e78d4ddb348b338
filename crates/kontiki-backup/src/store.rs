//! Where backups are kept: in a local directory, or below a prefix of an S3 bucket.
//!
//! **Invariant:** every call to a store may block, so it runs on the blocking pool.

pub(crate) mod local;
#[cfg(feature = "s3")]
pub(crate) mod objects;
#[cfg(feature = "s3")]
pub(crate) mod s3;

use std::fmt;
use std::io::{self, Read};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kontiki_types::Error;

use crate::error::{failed, usage};

/// A file or a folder that a store has listed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Item {
    /// Its path below the listed folder. The path of a folder ends with a slash. Only local stores
    /// list folders.
    pub name: String,
    pub bytes: u64,
    /// When the item was written, according to the store's clock, in ms since the Unix epoch.
    pub modified_ms: u64,
    /// Whether it is a folder whose contents this process may not see.
    pub is_denied: bool,
}

/// A file that is being read, and its length.
pub(crate) type Opened = (Box<dyn Read + Send>, u64);

/// A file that is being written. It appears under its name only once it is finished.
pub(crate) trait Sink: Send {
    /// Appends bytes.
    fn write(&mut self, bytes: &[u8]) -> Result<(), Error>;

    /// Makes the file durable under its name.
    fn finish(self: Box<Self>) -> Result<(), Error>;
}

/// A file system or a bucket.
pub(crate) trait Store: Send + Sync {
    /// The text that precedes a path in the name of a location: `s3://BUCKET/`, or nothing for the
    /// local file system.
    fn root(&self) -> &str;

    /// Returns whether a file exists.
    fn exists(&self, path: &Path) -> io::Result<bool>;

    /// Reads a small file.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;

    /// Opens a file for reading from start to end. A remote file is fetched in ranges of
    /// `range_bytes`.
    fn open(&self, path: &Path, range_bytes: u64) -> io::Result<Opened>;

    /// Visits the files below a folder, at least three levels deep. A folder that does not exist is
    /// empty.
    fn walk(&self, folder: &Path, visit: &mut dyn FnMut(Item) -> ControlFlow<()>)
    -> io::Result<()>;

    /// Starts writing a file, which replaces any file of that name.
    fn create(&self, path: &Path) -> Result<Box<dyn Sink>, Error>;

    /// Writes a small file atomically and durably, unless it exists. Returns whether it was
    /// written. A store without conditional writes also returns `true` if the file already has
    /// these bytes.
    fn create_new(&self, path: &Path, bytes: &[u8]) -> Result<bool, Error>;

    /// Removes files of one folder durably, in any order. Files that do not exist are skipped.
    fn remove(&self, paths: &[PathBuf]) -> io::Result<()>;
}

/// The place of a backup, or of the backups of a schedule: a local directory, or a prefix in an S3
/// bucket.
///
/// Paths and strings convert to local directories. With the feature `s3`, `S3::location` returns a
/// location in a bucket.
#[derive(Clone)]
pub struct Location {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) path: PathBuf,
}

impl Location {
    /// Returns the location of a local directory. If the path is a URL, any use of the location
    /// fails.
    pub fn directory(path: impl Into<PathBuf>) -> Self {
        let path: PathBuf = path.into();
        // Keep only the scheme, because the rest of a URL may contain a password.
        let path = scheme(&path).map_or(path, |scheme| PathBuf::from(format!("{scheme}://...")));
        Self { store: Arc::new(local::Local), path }
    }

    /// Returns the location `name` below this one.
    #[must_use]
    pub fn join(&self, name: impl AsRef<Path>) -> Self {
        self.at(self.path.join(name))
    }

    /// Returns another location in the same store.
    pub(crate) fn at(&self, path: PathBuf) -> Self {
        Self { store: Arc::clone(&self.store), path }
    }

    /// Returns the path, if the location is local.
    pub(crate) fn local(&self) -> Option<&Path> {
        self.store.root().is_empty().then_some(self.path.as_path())
    }

    /// Returns whether both locations are local, or both are in the same bucket.
    pub(crate) fn shares_store(&self, other: &Self) -> bool {
        self.store.root() == other.store.root()
    }

    /// Refuses a URL that was given as a local path, which would otherwise silently become a local
    /// folder.
    pub(crate) fn check(&self) -> Result<(), Error> {
        match self.local().and_then(scheme) {
            Some(_) => Err(usage(format!(
                "`{self}` is a URL, not a local path; for S3, get the location from `S3::location`"
            ))),
            None => Ok(()),
        }
    }

    /// Returns the location without symbolic links and `..`.
    pub(crate) fn resolved(&self) -> Result<Self, Error> {
        match self.local() {
            Some(path) => Ok(self.at(local::resolved(path)?)),
            None => Ok(self.clone()),
        }
    }

    /// See [`Store::exists`].
    pub(crate) fn exists(&self) -> Result<bool, Error> {
        self.store.exists(&self.path).map_err(failed("looking for", self))
    }

    /// Reads a small file. Returns `None` if it does not exist.
    pub(crate) fn read(&self) -> Result<Option<Vec<u8>>, Error> {
        local::unless_missing(self.store.read(&self.path)).map_err(failed("reading", self))
    }

    /// See [`Store::walk`].
    pub(crate) fn walk(&self, mut visit: impl FnMut(Item) -> ControlFlow<()>) -> Result<(), Error> {
        self.store.walk(&self.path, &mut visit).map_err(failed("listing", self))
    }

    /// See [`Store::create_new`].
    pub(crate) fn create_new(&self, bytes: &[u8]) -> Result<bool, Error> {
        self.store.create_new(&self.path, bytes)
    }

    /// Removes a file, if it exists.
    pub(crate) fn remove(&self) -> Result<(), Error> {
        self.store.remove(std::slice::from_ref(&self.path)).map_err(failed("removing", self))
    }
}

/// Returns the scheme, if the path is a URL.
pub(crate) fn scheme(path: &Path) -> Option<String> {
    let text = path.to_string_lossy();
    let (scheme, _) = text.split_once("://")?;
    (!scheme.is_empty() && scheme.chars().all(|c| c.is_ascii_alphanumeric()))
        .then(|| scheme.to_owned())
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.store.root(), self.path.display())
    }
}

impl fmt::Debug for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Location").field(&self.to_string()).finish()
    }
}

/// Compares names only. Symbolic links are not resolved, and the settings of S3 are ignored.
impl PartialEq for Location {
    fn eq(&self, other: &Self) -> bool {
        self.shares_store(other) && self.path == other.path
    }
}

impl Eq for Location {}

impl From<&Location> for Location {
    fn from(location: &Location) -> Self {
        location.clone()
    }
}

impl From<PathBuf> for Location {
    fn from(path: PathBuf) -> Self {
        Self::directory(path)
    }
}

impl From<&PathBuf> for Location {
    fn from(path: &PathBuf) -> Self {
        Self::directory(path)
    }
}

impl From<&Path> for Location {
    fn from(path: &Path) -> Self {
        Self::directory(path)
    }
}

impl From<String> for Location {
    fn from(path: String) -> Self {
        Self::directory(path)
    }
}

impl From<&str> for Location {
    fn from(path: &str) -> Self {
        Self::directory(path)
    }
}
