//! The file READMITTED, which turns a former member into a new node. The running node only writes
//! the file. Its next start does the rest, before the log and the engine are opened.
//!
//! ```text
//!   READMITTED ── the log, the data and the small files move to former-node-*, IDENTITY last ── JOINING ── IDENTITY
//!       └ stays until the new IDENTITY is stored, so that every start resumes, and none creates a cluster
//! ```
//!
//! **Invariant:** the former member's data is moved, not deleted. Only a later readmission in the
//! same directory deletes it.

use kontiki_types::{ClusterId, Error, NodeId, StoreId};
use serde::{Deserialize, Serialize};

use crate::base::env::DataDir;
use crate::base::layout::{
    ACCESS_FILE, CLOSED_FILE, DEPARTURE_FILE, FORMER_PREFIX, IDENTITY_FILE, JOINING_FILE,
    LINEAGE_FILE, MEMBERS_FILE, OPENED_FILE, PEERS_FILE, READMITTED_FILE, RESTORED_FILE,
    RIVALS_FILE, STARTS_FILE, new_name,
};
use crate::base::small_file::{self, file_error, io_error};
use crate::directory::identity::Identity;

/// The small files that belong to one node, in the order in which they are moved.
const FILES: [&str; 12] = [
    JOINING_FILE,
    STARTS_FILE,
    LINEAGE_FILE,
    OPENED_FILE,
    ACCESS_FILE,
    CLOSED_FILE,
    MEMBERS_FILE,
    PEERS_FILE,
    RIVALS_FILE,
    RESTORED_FILE,
    DEPARTURE_FILE,
    IDENTITY_FILE,
];

/// A former member that has learned of its readmission or needs none, or a new node at whose
/// address a cluster expects a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Readmitted {
    pub node: NodeId,
    pub store: StoreId,
    pub cluster: ClusterId,
    pub cluster_name: String,
    /// The addresses of the cluster's members. They are stored because the node's options may list
    /// none.
    pub members: Vec<String>,
}

impl Readmitted {
    /// Returns the readmission of the node with this identity. `members` are the addresses through
    /// which it can join.
    pub(crate) fn of(identity: &Identity, members: Vec<String>) -> Self {
        let Identity { node, store, cluster, cluster_name, .. } = identity.clone();
        Self { node, store, cluster, cluster_name, members }
    }

    /// Stores the readmission durably. Blocking.
    pub(crate) fn keep(&self, dir: &dyn DataDir) -> Result<(), Error> {
        small_file::write(dir, READMITTED_FILE, self)
            .map_err(|error| file_error(dir, READMITTED_FILE, "written", error))
    }

    /// If the directory has a pending readmission, sets the former member's data aside and returns
    /// the readmission. Blocking.
    pub(crate) fn resume(dir: &dyn DataDir) -> Result<Option<Self>, Error> {
        let entries = small_file::entries(dir)?;
        let has = |file: &str| entries.iter().any(|name| name == file);
        if !has(READMITTED_FILE) {
            return Ok(None);
        }
        let found: Self = small_file::read(
            dir,
            READMITTED_FILE,
            "empty the directory, and start the node with `join`",
        )?;
        if has(IDENTITY_FILE) && Identity::load(dir)?.store != found.store {
            return Self::finish(dir).map(|()| None);
        }
        if has(IDENTITY_FILE) || !has(JOINING_FILE) {
            let folder = format!("{FORMER_PREFIX}{}-{}", found.node.0, found.store);
            let files: Vec<_> =
                FILES.into_iter().flat_map(|file| [new_name(file), file.to_owned()]).collect();
            let fail = |error| {
                io_error(
                    dir,
                    &format!("has the data of {}, which cannot be set aside", found.node),
                    error,
                )
            };
            dir.set_aside(&folder, &files).map_err(fail)?;
            let kept = dir.path().join(folder);
            tracing::warn!(
                "{} joins as a new node; its former data is in {}, which you may delete",
                found.node,
                kept.display()
            );
        }
        Ok(Some(found))
    }

    /// Removes the file, once the directory has its new identity. Blocking.
    pub(crate) fn finish(dir: &dyn DataDir) -> Result<(), Error> {
        small_file::remove(dir, READMITTED_FILE)
            .map_err(|error| file_error(dir, READMITTED_FILE, "removed", error))
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "the tests arrange and inspect a real directory")]
mod tests {
    use std::fs;
    use std::path::{Path, PathBuf};
    use std::sync::Arc;

    use super::*;
    use crate::base::env::Env;
    use crate::base::options::NodeOptions;
    use crate::directory::identity::new_store;

    /// Gives the directory an identity, data and a readmission. Returns the folder that the data is
    /// meant to move to.
    fn readmit(dir: &dyn DataDir, seed: u64) -> PathBuf {
        let identity = Identity::founder(
            &NodeOptions::default(),
            new_store(dir, seed).expect("a store"),
            seed,
        );
        identity.keep(dir).expect("kept");
        for part in ["log", "data"] {
            fs::create_dir(dir.path().join(part)).expect("it is new");
            fs::write(dir.path().join(part).join("file"), part).expect("written");
        }
        fs::write(dir.path().join(STARTS_FILE), "").expect("written");
        fs::write(dir.path().join(RIVALS_FILE), "").expect("written");
        let Identity { node, store, cluster, cluster_name, .. } = identity;
        Readmitted { node, store, cluster, cluster_name, members: vec!["a:1".to_owned()] }
            .keep(dir)
            .expect("kept");
        dir.path().join(format!("former-node-1-{store}"))
    }

    fn open(path: &Path) -> Arc<dyn DataDir> {
        Env::production().data_dirs.open(path).expect("it is Kontiki's")
    }

    #[test]
    fn a_start_resumes_wherever_the_move_was_interrupted() {
        let order = ["log", "data", STARTS_FILE, RIVALS_FILE, IDENTITY_FILE];
        for moved in 0..=order.len() {
            let folder = tempfile::tempdir().expect("a folder");
            let aside = readmit(open(folder.path()).as_ref(), 1);
            fs::write(folder.path().join("notes"), "the operator's").expect("written");
            fs::create_dir(&aside).expect("it is new");
            order[..moved].iter().for_each(|name| {
                fs::rename(folder.path().join(name), aside.join(name)).expect("moved")
            });

            let dir = open(folder.path());
            assert!(Readmitted::resume(dir.as_ref()).expect("resumes").is_some());
            assert_eq!(
                Identity::open(dir.as_ref(), &NodeOptions::default()).expect("it is Kontiki's"),
                None
            );
            assert!(
                order
                    .iter()
                    .all(|name| aside.join(name).exists() && !folder.path().join(name).exists()),
                "after {moved}"
            );
            assert_eq!(fs::read_to_string(aside.join("data/file")).expect("it is kept"), "data");
            assert!(folder.path().join("notes").exists());
        }
    }

    #[test]
    fn a_readmission_is_used_once_and_only_the_last_data_is_kept() {
        let folder = tempfile::tempdir().expect("a folder");
        let dir = open(folder.path());
        let resumes = || Readmitted::resume(dir.as_ref()).expect("resumes").is_some();
        let first = readmit(dir.as_ref(), 1);
        assert!(resumes());
        let store = new_store(dir.as_ref(), 2).expect("a store");
        assert!(
            resumes() && new_store(dir.as_ref(), 3).expect("a store") == store,
            "a repeated join asks as the same store"
        );
        Identity::founder(&NodeOptions::default(), store, 2).keep(dir.as_ref()).expect("kept");
        assert!(
            !resumes()
                && folder.path().join(IDENTITY_FILE).exists()
                && !folder.path().join(READMITTED_FILE).exists()
        );
        assert!(first.exists());

        let copy = first.with_extension("keep");
        let archive = first.with_extension("tar");
        fs::create_dir(&copy).and_then(|()| fs::write(&archive, "")).expect("they are new");
        let second = readmit(dir.as_ref(), 4);
        assert!(resumes() && second.join("log/file").exists() && !first.exists());
        assert!(copy.exists() && archive.exists(), "the operator's copies are kept");
    }
}
