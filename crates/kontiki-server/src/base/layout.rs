//! The names of the top-level files in a data directory, and the check that a directory belongs to
//! Kontiki.

use std::path::Path;

use kontiki_types::{Error, ErrorKind};

/// Identifies the cluster and node that the directory belongs to. Written before any other state
/// that matters.
pub const IDENTITY_FILE: &str = "IDENTITY";
/// Holds the store id (the directory's unique id) from the first join request until IDENTITY is
/// written, so that a repeated request uses the same id.
pub(crate) const JOINING_FILE: &str = "JOINING";
/// Counts the starts of the node.
pub(crate) const STARTS_FILE: &str = "STARTS";
/// The node's copy of the access rules, so that a restarted node is not briefly unauthenticated.
pub(crate) const ACCESS_FILE: &str = "ACCESS";
/// Records that the node's credentials have closed it, although its cluster's rules are open.
pub(crate) const CLOSED_FILE: &str = "CLOSED";
/// The last known addresses of the other members.
pub(crate) const MEMBERS_FILE: &str = "MEMBERS";
/// The last known data directory and incarnation of each other member.
pub(crate) const PEERS_FILE: &str = "PEERS";
/// The members of a larger cluster that has claimed the address of this lone founder.
pub(crate) const RIVALS_FILE: &str = "RIVALS";
/// An empty file that marks a directory built by `restore` or `recover`.
pub(crate) const RESTORED_FILE: &str = "RESTORED";
/// Lists the earlier starts (ancestors) that led to the node's incarnation.
pub(crate) const LINEAGE_FILE: &str = "LINEAGE";
/// Records that the directory has had a log.
pub(crate) const OPENED_FILE: &str = "OPENED";
/// Exists from the moment that a former member learns of its readmission until it has a new
/// identity.
pub(crate) const READMITTED_FILE: &str = "READMITTED";
/// Records that the node leaves its cluster of its own accord, or has left it.
pub(crate) const DEPARTURE_FILE: &str = "DEPARTURE";
/// The name prefix of the subdirectory to which a readmitted node has moved its former data.
pub(crate) const FORMER_PREFIX: &str = "former-node-";
/// Exists while a directory is being restored or recovered, until it has an identity. Such a
/// directory is incomplete, and no node may start on it.
const UNFINISHED: &str = "restoring";
/// Entries that a fresh file system may already contain.
const NOT_OURS_BUT_HARMLESS: [&str; 1] = ["lost+found"];

/// Returns the temporary name under which a file is written before it is renamed.
pub(crate) fn new_name(name: &str) -> String {
    format!("{name}.new")
}

/// Builds an error about a data directory.
pub(crate) fn storage(message: String) -> Error {
    Error::new(ErrorKind::Storage, message)
}

/// Checks, by the names of its entries, that a directory is new or belongs to Kontiki. Call it
/// before writing anything there.
pub(crate) fn check_ours(path: &Path, entries: &[String]) -> Result<(), Error> {
    if entries
        .iter()
        .any(|name| [IDENTITY_FILE, JOINING_FILE, READMITTED_FILE].contains(&name.as_str()))
    {
        return Ok(());
    }
    if entries.iter().any(|name| name == UNFINISHED) {
        return Err(storage(format!(
            "{} is not complete: a `kontiki restore` or `recover` into it was interrupted; run it \
             again, it starts over",
            path.display()
        )));
    }
    let ours = [JOINING_FILE, STARTS_FILE, IDENTITY_FILE];
    let left_over = |name: &str| {
        ours.contains(&name)
            || name.starts_with(FORMER_PREFIX)
            || ours.iter().any(|file| new_name(file) == name)
    };
    match entries
        .iter()
        .find(|name| !left_over(name) && !NOT_OURS_BUT_HARMLESS.contains(&name.as_str()))
    {
        None => Ok(()),
        Some(name) => Err(storage(format!(
            "{} holds `{name}` but no {IDENTITY_FILE}: it is not a Kontiki data directory, or it \
             lost that file; give an empty directory, or restore the file",
            path.display()
        ))),
    }
}
