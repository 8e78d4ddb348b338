//! A local directory that a backup is written to. A file lock keeps a second backup out, so a run
//! may clear what a killed one has left. A run that fails removes its own files.
//!
//! **Invariant:** only the files of an unfinished backup are ever removed from it.
#![allow(clippy::disallowed_methods, reason = "clears the directory of a backup")]

use std::fs;
use std::path::{Path, PathBuf};

use kontiki_types::Error;

use super::Destination;
use crate::error::{bad_file, failed};
use crate::format::manifest::{Manifest, complete_already};
use crate::format::{PARTS, PROGRESS, part};
use crate::store::Location;
use crate::store::local::{FolderLock, LOST_AND_FOUND, create_dir, names};

/// The files that a killed backup, also one of 0.1.12, may leave beside its parts.
const LEFTOVERS: [&str; 3] = [PROGRESS, "PROGRESS.new", "MANIFEST.new"];

/// A locked directory that is empty, or holds an unfinished backup.
#[derive(Debug)]
pub(crate) struct Locked {
    dir: PathBuf,
    was_created: bool,
    _lock: FolderLock,
}

impl Locked {
    /// Creates the directory if it is missing, and locks it against a second backup.
    pub(crate) fn claim(dir: &Path) -> Result<Self, Error> {
        let shown = dir.display();
        let was_created = !dir.exists();
        // Where the lock has no effect, interference by a second backup is detected when the
        // finished backup is read back.
        let Some(lock) = FolderLock::try_new(dir)? else {
            return Err(bad_file(format!(
                "another backup is writing to {shown}; wait for it, or give a new directory"
            )));
        };
        let location = Location::directory(dir);
        if Manifest::is_in(&location)? {
            return Err(complete_already(&location));
        }
        let found = names(dir).map_err(failed("listing", &shown))?;
        let is_expected =
            |name: &str| [PARTS, LOST_AND_FOUND].contains(&name) || LEFTOVERS.contains(&name);
        if let Some(name) = found.iter().find(|name| !is_expected(name)) {
            return Err(bad_file(format!(
                "{shown} is not empty: it holds `{name}`; give a new directory"
            )));
        }
        Ok(Self { dir: dir.to_path_buf(), was_created, _lock: lock })
    }

    /// Removes the files of an unfinished backup.
    fn clear(&self) -> Result<(), Error> {
        let folder = self.dir.join(PARTS);
        let parts = names(&folder).map_err(failed("listing", folder.display()))?;
        let parts =
            parts.into_iter().filter(|name| part::is_file_name(name)).map(|name| folder.join(name));
        for path in
            parts.chain(LEFTOVERS.map(|name| self.dir.join(name))).filter(|path| path.is_file())
        {
            fs::remove_file(&path).map_err(failed("removing", path.display()))?;
        }
        // This fails if the folder is missing or holds other files, and both are harmless.
        let _ = fs::remove_dir(&folder);
        Ok(())
    }
}

impl Destination for Locked {
    fn begin(&self) -> Result<(), Error> {
        self.clear()?;
        let parts = self.dir.join(PARTS);
        create_dir(&parts).map_err(failed("making", parts.display()))
    }

    fn check(&self) -> Result<(), Error> {
        Ok(())
    }

    fn commit(&self, manifest: &Manifest, _base: Option<&Location>) -> Result<(), Error> {
        manifest.save(&Location::directory(&self.dir))
    }
}

impl Drop for Locked {
    fn drop(&mut self) {
        if matches!(Manifest::is_in(&Location::directory(&self.dir)), Ok(false))
            && let Err(error) = self.clear()
        {
            tracing::warn!(
                %error,
                "the unfinished backup in {} could not be removed",
                self.dir.display()
            );
        }

        // A script could mistake an empty directory for the newest backup.
        if self.was_created {
            let _ = fs::remove_dir(&self.dir);
        }
    }
}
