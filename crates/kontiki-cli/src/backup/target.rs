//! The directory that a backup is written to.
//!
//! **Invariant:** only the files of an unfinished backup are ever removed from it.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use kontiki::env::create_dir;

use super::manifest::PROGRESS;
use super::{Manifest, PARTS, Progress, failed, part};
use crate::failure::Failure;
use crate::log::say;

/// Temporary files that a killed backup may leave behind.
const TEMPORARY: [&str; 2] = ["PROGRESS.new", "MANIFEST.new"];
/// A folder that the root of a new ext4 volume contains, and that is therefore tolerated in the backup directory.
const LOST_AND_FOUND: &str = "lost+found";

/// A locked directory that is empty, or holds an unfinished backup.
#[derive(Debug)]
pub struct Target {
    dir: PathBuf,
    was_created: bool,
    _lock: File,
}

impl Target {
    /// Creates the directory if it is missing, and locks it against a second backup.
    pub fn claim(dir: &Path) -> Result<Self, Failure> {
        let (shown, was_created) = (dir.display(), !dir.exists());
        let opened = create_dir(dir).and_then(|()| File::open(dir));
        let lock = opened.map_err(|error| Failure::file(format!("making {shown}"), &error))?;
        // Some network file systems cannot lock a directory. On those, interference by a second backup is detected when the
        // finished backup is read back.
        if let Err(TryLockError::WouldBlock) = lock.try_lock() {
            return Err(Failure::bad_file(format!("another backup is writing to {shown}; wait for it, or give a new directory")));
        }
        if Manifest::is_in(dir) {
            return Err(Failure::bad_file(format!("{shown} holds a complete backup already; give a new directory")));
        }
        let found = names(dir).map_err(|error| failed("listing", dir, &error))?;
        let is_begun = [PROGRESS, PARTS].iter().all(|own| found.iter().any(|name| name == own));
        let is_expected = |name: &str| [PARTS, PROGRESS, LOST_AND_FOUND].contains(&name) || TEMPORARY.contains(&name);
        if let Some(name) = found.iter().find(|name| !is_begun && !is_expected(name)) {
            return Err(Failure::bad_file(format!("{shown} is not empty: it holds `{name}`; give a new directory")));
        }
        Ok(Self { dir: dir.to_path_buf(), was_created, _lock: lock })
    }

    /// The directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the progress of an interrupted backup in the directory, if there is one and it is readable.
    pub fn progress(&self) -> Result<Option<Progress>, Failure> {
        match Progress::load(&self.dir) {
            Err(failure) if failure.is_bad_file() && self.dir.join(PARTS).is_dir() => {
                say(&format!("kontiki: the interrupted backup in {} cannot be read; starting over", self.dir.display()));
                Ok(None)
            }
            loaded => loaded,
        }
    }

    /// Starts a new backup, discarding any unfinished one.
    pub fn begin(&self, manifest: Manifest) -> Result<Progress, Failure> {
        self.clear()?;
        let parts = self.dir.join(PARTS);
        create_dir(&parts).map_err(|error| failed("making", &parts, &error))?;
        let progress = Progress::start(manifest);
        progress.save(&self.dir)?;
        Ok(progress)
    }

    /// Removes an unfinished backup. The progress file is removed first, so that a later run cannot resume a backup whose part
    /// files are gone.
    pub fn clear(&self) -> Result<(), Failure> {
        Progress::remove(&self.dir)?;
        let folder = self.dir.join(PARTS);
        let parts = names(&folder).map_err(|error| failed("listing", &folder, &error))?;
        let parts = parts.into_iter().filter(|name| part::is_file_name(name)).map(|name| folder.join(name));
        for path in parts.chain(TEMPORARY.map(|name| self.dir.join(name))).filter(|path| path.is_file()) {
            fs::remove_file(&path).map_err(|error| failed("removing", &path, &error))?;
        }
        // This fails if the folder is missing or holds other files, and both are harmless.
        let _ = fs::remove_dir(&folder);
        Ok(())
    }
}

impl Drop for Target {
    /// Removes the directory if this run created it and it is empty, so that a script cannot mistake it for the newest
    /// backup.
    fn drop(&mut self) {
        if self.was_created {
            let _ = fs::remove_dir(&self.dir);
        }
    }
}

/// Returns the file names in a folder, or an empty list if the folder is missing.
fn names(folder: &Path) -> io::Result<Vec<String>> {
    match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect(),
    }
}
