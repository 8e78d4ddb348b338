//! A local directory that a backup is written to. A file lock keeps a second backup out, and the progress file lets a later run
//! resume.
//!
//! **Invariant:** only the files of an unfinished backup are ever removed from it.
#![allow(clippy::disallowed_methods, reason = "clears the directory of a backup")]

use std::path::{Path, PathBuf};
use std::{fs, io};

use kontiki_types::Error;

use super::Destination;
use crate::error::{ErrorExt as _, bad_file, failed};
use crate::format::manifest::{Manifest, Progress, complete_already};
use crate::format::{PARTS, PROGRESS, part};
use crate::report::Reporter;
use crate::store::Location;
use crate::store::local::{FolderLock, create_dir};

/// Temporary files that a killed backup may leave behind.
const TEMPORARY: [&str; 2] = ["PROGRESS.new", "MANIFEST.new"];
/// A folder that the root of a new ext4 volume contains, and that is therefore tolerated in the backup directory.
const LOST_AND_FOUND: &str = "lost+found";

/// A locked directory that is empty, or holds an unfinished backup.
#[derive(Debug)]
pub(crate) struct Resumable {
    dir: PathBuf,
    reporter: Reporter,
    was_created: bool,
    _lock: FolderLock,
}

impl Resumable {
    /// Creates the directory if it is missing, and locks it against a second backup.
    pub(crate) fn claim(dir: &Path, reporter: Reporter) -> Result<Self, Error> {
        let shown = dir.display();
        let was_created = !dir.exists();
        // Where the lock has no effect, interference by a second backup is detected when the finished backup is read back.
        let Some(lock) = FolderLock::try_new(dir)? else {
            return Err(bad_file(format!("another backup is writing to {shown}; wait for it, or give a new directory")));
        };
        let location = Location::directory(dir);
        if Manifest::is_in(&location)? {
            return Err(complete_already(&location));
        }
        let found = names(dir).map_err(|error| failed("listing", &shown, &error))?;
        let is_begun = [PROGRESS, PARTS].iter().all(|own| found.iter().any(|name| name == own));
        let is_expected = |name: &str| [PARTS, PROGRESS, LOST_AND_FOUND].contains(&name) || TEMPORARY.contains(&name);
        if let Some(name) = found.iter().find(|name| !is_begun && !is_expected(name)) {
            return Err(bad_file(format!("{shown} is not empty: it holds `{name}`; give a new directory")));
        }
        Ok(Self { dir: dir.to_path_buf(), reporter, was_created, _lock: lock })
    }
}

impl Destination for Resumable {
    fn progress(&self) -> Result<Option<Progress>, Error> {
        match Progress::load(&self.dir) {
            Err(failure) if failure.is_bad_file() && self.dir.join(PARTS).is_dir() => {
                self.reporter.note(format!("the interrupted backup in {} cannot be read; starting over", self.dir.display()));
                Ok(None)
            }
            loaded => loaded,
        }
    }

    fn begin(&self, manifest: Manifest) -> Result<Progress, Error> {
        self.clear()?;
        let parts = self.dir.join(PARTS);
        create_dir(&parts).map_err(|error| failed("making", parts.display(), &error))?;
        let progress = Progress::start(manifest);
        progress.save(&self.dir)?;
        Ok(progress)
    }

    fn record(&self, progress: &Progress) -> Result<(), Error> {
        progress.save(&self.dir)
    }

    fn commit(&self, manifest: &Manifest, _base: Option<&Location>) -> Result<(), Error> {
        manifest.save(&Location::directory(&self.dir))?;
        if let Err(failure) = Progress::remove(&self.dir) {
            self.reporter.note(format!("the backup is complete, but {failure}"));
        }
        Ok(())
    }

    /// The progress file is removed first, so that a later run cannot resume a backup whose part files are gone.
    fn clear(&self) -> Result<(), Error> {
        Progress::remove(&self.dir)?;
        let folder = self.dir.join(PARTS);
        let parts = names(&folder).map_err(|error| failed("listing", folder.display(), &error))?;
        let parts = parts.into_iter().filter(|name| part::is_file_name(name)).map(|name| folder.join(name));
        for path in parts.chain(TEMPORARY.map(|name| self.dir.join(name))).filter(|path| path.is_file()) {
            fs::remove_file(&path).map_err(|error| failed("removing", path.display(), &error))?;
        }
        // This fails if the folder is missing or holds other files, and both are harmless.
        let _ = fs::remove_dir(&folder);
        Ok(())
    }
}

impl Drop for Resumable {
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
