//! The data directory that a rebuild creates. It counts as complete only once its last file is in
//! place.
//!
//! ```text
//!   DATA/restoring/node    the node's directory while rows are written. No node starts in DATA: it
//!                          has no IDENTITY
//!   DATA/data, DATA/log    moved up once all rows are durable
//!   DATA/IDENTITY          moved up last: it completes the data directory
//! ```
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "clears and moves the files of a data directory"
)]

use std::path::{Path, PathBuf};

use kontiki_types::Error;

use crate::error::{bad_file, io_error, on_path};
use crate::report::Reporter;
use crate::store::local::{self, FolderLock, LOST_AND_FOUND, create_dir, sync_folder};

/// The folder whose presence marks a data directory as incomplete.
const UNFINISHED: &str = "restoring";
/// The directory, inside `UNFINISHED`, of the node being filled.
const NODE: &str = "node";
/// The directory, inside `UNFINISHED`, that holds the copies that `recover` makes of the surviving
/// data directories.
const SOURCES: &str = "sources";
/// The files and folders of a node's directory that are moved into the final data directory before
/// `IDENTITY`.
const NODE_ENTRIES: [&str; 8] =
    ["data", "log", "ACCESS", "LINEAGE", "MEMBERS", "OPENED", "STARTS", RESTORED];
/// The file that is moved into place last.
const IDENTITY: &str = "IDENTITY";
/// The marker file of a restored directory. It lets the node start with the settings of any member
/// of the old cluster.
const RESTORED: &str = "RESTORED";
/// The lock file, which belongs to the process and is not moved with the data.
const LOCK: &str = "LOCK";

/// The data directory that is being built. It is marked as incomplete until the rebuild finishes.
/// Its methods block.
#[derive(Debug)]
pub struct TargetDir {
    pub(super) data: PathBuf,
    /// Tells a rebuild that is under way from one that was interrupted.
    _lock: FolderLock,
}

impl TargetDir {
    /// Claims a directory that is new, empty, or left over from an interrupted rebuild. It must not
    /// contain any of the `sources`, which are the directories that the rows come from.
    pub fn claim(data: &Path, sources: &[PathBuf]) -> Result<Self, Error> {
        if let Ok(target) = data.canonicalize()
            && let Some(source) = sources
                .iter()
                .find(|source| source.canonicalize().is_ok_and(|at| at.starts_with(&target)))
        {
            return Err(not_empty(data, format_args!("the source {}", source.display())));
        }

        let Some(lock) = FolderLock::try_new(data)? else {
            let data = data.display();
            return Err(bad_file(format!(
                "another restore or recovery is writing to {data}; wait for it, or give a new \
                 directory"
            )));
        };
        clear(data)?;
        Ok(Self { data: data.to_path_buf(), _lock: lock })
    }

    /// Returns the path for copies of the sources, which are removed when the rebuild completes.
    pub fn sources(&self) -> PathBuf {
        self.scratch().join(SOURCES)
    }

    /// Returns the folder for temporary files.
    pub(crate) fn scratch(&self) -> PathBuf {
        self.data.join(UNFINISHED)
    }

    /// Returns the directory of the node that is being filled.
    pub(super) fn node(&self) -> PathBuf {
        self.scratch().join(NODE)
    }

    /// Moves the files of the stopped node into place.
    pub(super) fn complete(self, reporter: &Reporter) -> Result<(), Error> {
        let mark = self.node().join(RESTORED);
        let marked = std::fs::File::create(&mark).and_then(|file| file.sync_all());
        marked.map_err(on_path("writing", &mark))?;
        move_up(&self.data, reporter)
    }

    /// Abandons the rebuild, leaving the directory empty.
    pub fn give_up(self) -> Result<(), Error> {
        let path = self.scratch();
        local::remove_all(&path).map_err(on_path("removing", &path))
    }
}

fn names(dir: &Path) -> Result<Vec<String>, Error> {
    local::names(dir).map_err(on_path("listing", dir))
}

fn not_empty(data: &Path, held: impl std::fmt::Display) -> Error {
    bad_file(format!(
        "{} is not empty: it holds {held}; give a new directory for the new cluster",
        data.display()
    ))
}

/// Whether the entry `name` of the data directory was left by an interrupted rebuild. `below` lists
/// the entries of the rebuild's temporary node directory.
fn is_left_over(name: &str, below: &[String]) -> bool {
    let is_below = |name: &str| below.iter().any(|other| other == name);
    // `data` and `log` are common names, so they may be the user's. Treat them as leftovers only if
    // the temporary node directory is complete and they have been moved out of it.
    let is_moving = is_below(IDENTITY);
    let is_moved = is_moving
        && !is_below(name)
        && NODE_ENTRIES.contains(&name.strip_suffix(".new").unwrap_or(name));
    is_moved || [UNFINISHED, LOCK].contains(&name)
}

/// Checks that the directory is empty or holds only an interrupted rebuild, empties it, and marks
/// it as incomplete.
fn clear(data: &Path) -> Result<(), Error> {
    let mut found = names(data)?;
    found.retain(|name| name != LOST_AND_FOUND);
    let mark = data.join(UNFINISHED);
    let is_marked = found.iter().any(|name| name == UNFINISHED);
    let below = names(&mark.join(NODE))?;
    if let Some(name) = found.iter().find(|name| !is_marked || !is_left_over(name, &below)) {
        return Err(not_empty(data, format_args!("`{name}`")));
    }
    if let Some(name) = names(&mark)?.iter().find(|name| ![NODE, SOURCES].contains(&name.as_str()))
    {
        return Err(not_empty(data, format_args!("`{UNFINISHED}/{name}`")));
    }
    // Remove the marker folder last, so that the directory is still recognized as incomplete if
    // this is interrupted.
    found.sort_by_key(|name| name == UNFINISHED);
    for name in found {
        let path = data.join(name);
        local::remove_all(&path).map_err(on_path("removing", &path))?;
    }
    let made = create_dir(&mark);
    made.map_err(on_path("making", data))
}

/// Moves the node's files up into the data directory, `IDENTITY` last.
fn move_up(data: &Path, reporter: &Reporter) -> Result<(), Error> {
    let from = data.join(UNFINISHED).join(NODE);
    let (identity, rest): (Vec<_>, Vec<_>) =
        names(&from)?.into_iter().filter(|name| name != LOCK).partition(|name| name == IDENTITY);
    sync_folder(&from)?;
    for group in [rest, identity] {
        for name in group {
            let moved = std::fs::rename(from.join(&name), data.join(&name));
            moved.map_err(|error| {
                io_error(format!("moving {name} to {}", data.display()), &error)
            })?;
        }
        sync_folder(data)?;
    }
    let mark = data.join(UNFINISHED);
    if let Err(error) = std::fs::remove_dir_all(&mark) {
        // Once `IDENTITY` is in place, the directory is complete despite any leftovers.
        reporter.note(format!(
            "{} is complete; {} can be removed ({error})",
            data.display(),
            mark.display()
        ));
    }
    sync_folder(data)
}

#[cfg(test)]
mod tests;
