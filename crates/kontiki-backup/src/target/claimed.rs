//! A location that one run reserves by creating the file `WRITER`, and the removal of such backups.
//! Backups to S3 and scheduled backups are reserved in this way, because they cannot rely on file
//! locks.
//!
//! A run never takes over the location of another, because the other may only be paused, and could
//! overwrite a part later. A run that fails removes its own files.
//!
//! A schedule does remove what a killed run has left, although that run may likewise only be
//! paused. The writer and the remover each make their change before they check for the other's, so
//! at least one of them notices the other:
//!
//! ```text
//!   writer    creates MANIFEST ── is WRITER still its own? ── yes: success     no: failure
//!   remover   removes WRITER ──── is there a MANIFEST? ────── yes: leaves it   no: removes the parts
//! ```
//!
//! **Invariant:** the parts of a backup that has reported success are removed only after its
//! manifest.

use std::hash::{BuildHasher as _, RandomState};
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use kontiki_types::Error;

use super::Destination;
use crate::error::{bad_file, failed};
use crate::format::manifest::{Manifest, complete_already, create_once};
use crate::format::{MANIFEST, PARTS, WRITER, part};
use crate::report::Reporter;
use crate::store::{Location, local};

/// A location that was empty when this run reserved it.
#[derive(Debug)]
pub(crate) struct Claimed {
    dir: Location,
    /// The contents of this run's `WRITER`.
    token: Vec<u8>,
    /// Set while the manifest exists, or may still appear because a request to write it has failed.
    /// The parts must then be kept.
    may_be_complete: AtomicBool,
}

impl Claimed {
    /// Reserves an empty location.
    pub(crate) fn claim(dir: &Location) -> Result<Self, Error> {
        let mut first = None;
        dir.walk(|item| {
            if item.name.ends_with('/') {
                return ControlFlow::Continue(());
            }
            first = Some(item.name);
            ControlFlow::Break(())
        })?;
        if let Some(name) = first {
            return Err(taken(dir, &name)?);
        }
        let token = format!(
            "{:016x}{:016x}\n",
            RandomState::new().hash_one(0),
            RandomState::new().hash_one(1)
        )
        .into_bytes();
        // From here on, a failure removes what this run has created.
        let claimed = Self { dir: dir.clone(), token, may_be_complete: AtomicBool::new(false) };
        if let Some(path) = dir.local() {
            let made = local::create_dir(path).and_then(|()| local::create_dir(&path.join(PARTS)));
            made.map_err(failed("making", dir))?;
        }
        if create_once(&dir.join(WRITER), &claimed.token)? {
            Ok(claimed)
        } else {
            Err(taken(dir, WRITER)?)
        }
    }

    /// Like `claim`, but for a location that a second backup might try to use at the same time.
    /// Warns if the store cannot lock the second backup out.
    pub(super) fn claim_contested(dir: &Location, reporter: &Reporter) -> Result<Self, Error> {
        let claimed = Self::claim(dir)?;
        if dir.join(WRITER).create_new(&claimed.token)? {
            reporter.note(format!(
                "the server of {dir} does not support If-None-Match, so never let two backups \
                 write to one location"
            ));
        }
        Ok(claimed)
    }

    fn is_own(&self) -> Result<bool, Error> {
        Ok(self.dir.join(WRITER).read()?.is_some_and(|found| found == self.token))
    }

    fn lost(&self) -> Error {
        bad_file(format!(
            "the unfinished backup in {}, or its base, was removed while it was being written",
            self.dir
        ))
    }

    /// Removes this run's files, unless the location may belong to another run by now.
    fn abandon(&self) -> Result<(), Error> {
        if self.is_own()? && !Manifest::is_in(&self.dir)? {
            remove_parts(&self.dir)?;
            remove_rest(&self.dir)?;
        }
        Ok(())
    }
}

/// Returns the error for a location that holds the file `name`.
fn taken(dir: &Location, name: &str) -> Result<Error, Error> {
    Ok(if Manifest::is_in(dir)? {
        complete_already(dir)
    } else if dir.join(WRITER).exists()? {
        bad_file(format!(
            "another backup is writing to {dir}, or was killed there; give a new location, or \
             remove all below this one once you are sure that no backup is running"
        ))
    } else {
        bad_file(format!("{dir} is not empty: it holds `{name}`; give a new location"))
    })
}

impl Destination for Claimed {
    fn begin(&self) -> Result<(), Error> {
        self.check()?;
        remove_parts(&self.dir)
    }

    fn check(&self) -> Result<(), Error> {
        self.is_own()?.ok_or_else(|| self.lost())
    }

    fn commit(&self, manifest: &Manifest, base: Option<&Location>) -> Result<(), Error> {
        // A chain is pruned starting with its newest backup, so the chain is whole as long as the
        // base exists.
        let has_base = || base.map_or(Ok(true), Manifest::is_in);
        if !self.is_own()? || !has_base()? {
            return Err(self.lost());
        }
        self.may_be_complete.store(true, SeqCst);
        manifest.save(&self.dir)?;
        let is_own = self.is_own()?;
        let has_base = has_base()?;
        if is_own && has_base {
            return Ok(());
        }
        // Withdraw the manifest only if the backup is certainly lost. If the schedule that is
        // removing this backup has seen the manifest, it leaves the backup whole, and another
        // backup may already build on this one.
        let parts = parts(&self.dir)?;
        if !has_base || manifest.parts.iter().any(|part| parts.binary_search(&part.file).is_err()) {
            self.dir.join(MANIFEST).remove()?;
            self.may_be_complete.store(false, SeqCst);
        }
        Err(self.lost())
    }
}

impl Drop for Claimed {
    fn drop(&mut self) {
        if !*self.may_be_complete.get_mut()
            && let Err(error) = self.abandon()
        {
            tracing::warn!(%error, "the unfinished backup in {} could not be removed", self.dir);
        }
    }
}

/// Returns the names of a backup's part files, sorted.
fn parts(dir: &Location) -> Result<Vec<String>, Error> {
    let mut names = Vec::new();
    dir.join(PARTS).walk(|item| {
        names.extend(part::is_file_name(&item.name).then_some(item.name));
        ControlFlow::Continue(())
    })?;
    names.sort();
    Ok(names)
}

fn remove_parts(dir: &Location) -> Result<(), Error> {
    let folder = dir.join(PARTS);
    let paths: Vec<_> = parts(dir)?.iter().map(|name| folder.path.join(name)).collect();
    folder.store.remove(&paths).map_err(failed("removing the files in", &folder))
}

/// Removes what is left of a backup once its manifest and parts are gone.
fn remove_rest(dir: &Location) -> Result<(), Error> {
    dir.join(WRITER).remove()?;
    remove_folders(dir)
}

/// Removes the empty folders of a local backup. Other files, and the folders that hold them, stay.
pub(crate) fn remove_folders(dir: &Location) -> Result<(), Error> {
    if let Some(path) = dir.local() {
        for name in [MANIFEST, WRITER] {
            dir.join(format!("{name}.new")).remove()?;
        }
        local::remove_if_empty(&path.join(PARTS));
        local::remove_if_empty(path);
    }
    Ok(())
}

/// Removes a complete backup. An interrupted removal leaves an unfinished backup behind.
pub(crate) fn remove_complete(dir: &Location) -> Result<(), Error> {
    dir.join(MANIFEST).remove()?;
    remove_parts(dir)?;
    remove_rest(dir)
}

/// Removes an unfinished backup, whose writer may still be alive. If the backup has been completed
/// meanwhile, keeps it and returns `false`.
///
/// The caller must have seen a file of the backup. Otherwise the writer could reserve the location
/// after the checks below.
pub(crate) fn remove_unfinished(dir: &Location) -> Result<bool, Error> {
    if Manifest::is_in(dir)? {
        return Ok(false);
    }
    dir.join(WRITER).remove()?;
    if Manifest::is_in(dir)? {
        return Ok(false);
    }
    remove_parts(dir)?;
    // The writer may have created a manifest since the last check, and kept it because all parts
    // still existed. In that case, the writer has reported a failure.
    dir.join(MANIFEST).remove()?;
    remove_folders(dir).map(|()| true)
}
