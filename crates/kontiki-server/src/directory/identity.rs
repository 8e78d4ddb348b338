//! The file IDENTITY, which is written when a data directory is created and records the cluster and
//! node that it belongs to. It keeps a node from starting on the data of another node or cluster,
//! or on a disk that lost its data. Either could lose acknowledged writes.
//!
//! ```text
//!   empty ── JOINING (the store's id) ── IDENTITY ── everything else
//!              └ written before the node asks to join: after a crash it asks again as the same store
//!              └ an initial member whose id belongs to another disk, and that holds nothing yet, returns to JOINING
//! ```
//!
//! IDENTITY is written before any other state that matters, so a directory has either a complete
//! identity or nothing to lose.

use std::io;
use std::path::Path;

use kontiki_client::rpc::Joined;
use kontiki_types::{ClusterId, Error, Fault, NodeId, PartitionMap, StoreId};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng};
use serde::{Deserialize, Serialize};

use crate::base::env::DataDir;
use crate::base::layout::{IDENTITY_FILE, JOINING_FILE, RESTORED_FILE, check_ours, storage};
use crate::base::options::NodeOptions;
use crate::base::small_file;
use crate::base::small_file::io_error;
use crate::directory::cluster_ids::cluster_id;

/// The advice for a damaged identity file.
const DAMAGED: &str = "restore it from a backup, or empty the directory and start again: it joins \
                       as a new node; if no other node has this data, save it with \
                       `kontiki recover --from DATA_DIR --to NEW_DIR`";

/// The cluster and node that a data directory belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The cluster.
    pub cluster: ClusterId,
    /// The node.
    pub node: NodeId,
    /// The id of the directory itself. It is random, so that a wiped disk can be distinguished from
    /// the one it replaced.
    pub store: StoreId,
    /// The cluster's name when it was created.
    pub cluster_name: String,
    /// The cluster's founding members, sorted by id, or empty if it was created as this node alone.
    /// For a node that joined later, the other members at that time.
    pub members: Vec<(NodeId, String)>,
    /// Whether the node joined an existing cluster.
    pub joined: bool,
    /// The node's former id, which its options still contain. It is set if the node got a new id
    /// after losing its disk or through a restore.
    pub former: Option<NodeId>,
}

impl Identity {
    /// Reads a directory's identity and checks that the options refer to the same node and cluster.
    /// Returns `None` if the directory is new. Blocking.
    pub fn open(dir: &dyn DataDir, options: &NodeOptions) -> Result<Option<Self>, Error> {
        let entries = small_file::entries(dir)?;
        check_ours(dir.path(), &entries)?;
        if !entries.iter().any(|name| name == IDENTITY_FILE) {
            return Ok(None);
        }
        if entries.iter().any(|name| name == JOINING_FILE) {
            // A crash prevented the removal of JOINING. Remove it now, so that a directory that
            // later loses IDENTITY is not mistaken for a new one.
            end_joining(dir).map_err(|error| io_error(dir, "cannot be opened", error))?;
        }
        let mut found: Self = small_file::read(dir, IDENTITY_FILE, DAMAGED)?;
        if entries.iter().any(|name| name == RESTORED_FILE) {
            // Accept any node id in the options, because a backup may be restored on the machine of
            // any member.
            found.former = Some(options.node_id);
        }
        found.check(dir.path(), options)?;
        Ok(Some(found))
    }

    /// Stores the identity, either in a new directory or to replace the derived cluster id with the
    /// unique one. Blocking.
    pub fn keep(&self, dir: &dyn DataDir) -> Result<(), Error> {
        let fail = |error| io_error(dir, "cannot be given an identity", error);
        small_file::write(dir, IDENTITY_FILE, self).map_err(fail)?;
        end_joining(dir).map_err(fail)
    }

    /// Resets a directory that has never held data, so that it counts as new again. It keeps its
    /// store id. Blocking.
    pub(crate) fn forget(&self, dir: &dyn DataDir) -> Result<(), Error> {
        let forgotten = small_file::write(dir, JOINING_FILE, &self.store)
            .and_then(|()| small_file::remove(dir, IDENTITY_FILE));
        forgotten.map_err(|error| io_error(dir, "cannot be reset for a new node", error))
    }

    /// Reads the identity of an existing directory.
    pub(crate) fn load(dir: &dyn DataDir) -> Result<Self, Error> {
        small_file::read(dir, IDENTITY_FILE, DAMAGED)
    }

    /// Like [`Identity::load`], but returns `None` if the file is damaged. The file of a newer
    /// version is still an error.
    pub(crate) fn load_if_intact(dir: &dyn DataDir) -> Result<Option<Self>, Error> {
        match Self::load(dir) {
            Err(error) if matches!(error.downcast_ref(), Some(Fault::Corrupt { .. })) => Ok(None),
            loaded => loaded.map(Some),
        }
    }

    /// Returns the identity of a founding member of a new cluster. With a list of members, the
    /// cluster's id is provisional until the cluster is created.
    pub(crate) fn founder(options: &NodeOptions, store: StoreId, seed: u64) -> Self {
        let members = sorted(&options.members);
        let cluster = if members.is_empty() {
            // A single node gets a random cluster id, whatever its name, so that it is never
            // mistaken for another cluster.
            let mut random = SmallRng::seed_from_u64(seed ^ CLUSTER_SEED);
            ClusterId(uuid::Builder::from_random_bytes(random.random()).into_uuid().into_bytes())
        } else {
            cluster_id(options.new_cluster_name(), &members)
        };
        let node = options.node_id;
        let cluster_name = options.new_cluster_name().to_owned();
        Self { cluster, node, store, cluster_name, members, joined: false, former: None }
    }

    /// Returns the identity of a node that has joined a cluster.
    pub fn member(joined: Joined, store: StoreId, former: Option<NodeId>) -> Self {
        let Joined { cluster, cluster_name, node, nodes } = joined;
        let others = nodes.into_iter().filter(|info| info.id != node && info.state.is_member());
        let members = others.map(|info| (info.id, info.addr)).collect();
        Self { cluster, node, store, cluster_name, members, joined: true, former }
    }

    /// Checks that the options refer to the same node and cluster as this identity.
    pub(crate) fn check(&self, path: &Path, options: &NodeOptions) -> Result<(), Error> {
        let path = path.display();
        // A node that joined was assigned its id, and the options may still give its former one.
        // The directory remembers the id, so the options may also omit it.
        let says_nothing = options.node_id == NodeOptions::default().node_id;
        let may_be_silent = options.members.is_empty() && (self.joined || says_nothing);
        if self.node != options.node_id && self.former != Some(options.node_id) && !may_be_silent {
            return Err(storage(format!(
                "data directory {path} belongs to node {}, this is node {}; give each node its own \
                 directory",
                self.node, options.node_id
            )));
        }
        if !options.cluster_name.is_empty() && self.cluster_name != options.cluster_name {
            return Err(storage(format!(
                "data directory {path} belongs to cluster `{}` ({}), the options name `{}`; \
                 correct the name (or leave it out: the directory has it) or the directory",
                self.cluster_name, self.cluster, options.cluster_name
            )));
        }
        Ok(())
    }

    /// Checks that the members in the options belong to this cluster according to `map`, because
    /// the list is used for their current addresses. Without this check, a node started with
    /// another cluster's member list would silently continue in its own cluster.
    pub(crate) fn check_members(
        &self,
        options: &NodeOptions,
        map: &PartitionMap,
    ) -> Result<(), Error> {
        if self.is_restored() && map.nodes.len() <= 1 {
            // The map cannot be compared with the options yet, because the other members have not
            // joined the restored node.
            return Ok(());
        }
        let mut known: Vec<NodeId> = map.nodes.iter().map(|node| node.id).collect();
        if known.is_empty() {
            // The identity of a node that joined lists only the members that existed at that time,
            // so trust the options instead.
            let all = if self.joined { options.members.clone() } else { self.members_or("") };
            known = all.into_iter().map(|(id, _)| id).collect();
        }
        let stated = options.members.iter().map(|(id, _)| *id);
        let Some(strange) =
            stated.filter(|id| Some(*id) != self.former).find(|id| !known.contains(id))
        else {
            return Ok(());
        };
        let known: Vec<_> = known.iter().map(NodeId::to_string).collect();
        Err(storage(format!(
            "data directory {} belongs to the cluster {} of {}, the options list {strange} as a \
             member; start with members that it has, or with none (they are remembered); a new \
             node joins with `join`",
            options.data_dir.display(),
            self.cluster,
            known.join(", ")
        )))
    }

    /// Like [`Identity::members_or`], but with the addresses from the options where they are given.
    pub(crate) fn members_now(&self, own: &str, options: &NodeOptions) -> Vec<(NodeId, String)> {
        let mut members = self.members_or(own);
        for (id, addr) in &mut members {
            if let Some((_, now)) = options.members.iter().find(|(stated, _)| stated == id) {
                addr.clone_from(now);
            }
        }
        members
    }

    /// Returns the nodes recorded in this identity, including this node. `own` is used as its
    /// address if it is not listed.
    pub(crate) fn members_or(&self, own: &str) -> Vec<(NodeId, String)> {
        let mut members = self.members.clone();
        if members.iter().all(|(id, _)| *id != self.node) {
            members.push((self.node, own.to_owned()));
        }
        sorted(&members)
    }

    /// Returns whether `restore` or `recover` built the directory. Only such a node has a former id
    /// without having joined a cluster.
    pub(crate) fn is_restored(&self) -> bool {
        self.former.is_some() && !self.joined
    }
}

/// Removes JOINING, because the directory is no longer new.
fn end_joining(dir: &dyn DataDir) -> io::Result<()> {
    if dir.root()?.list()?.iter().any(|name| name == JOINING_FILE) {
        small_file::remove(dir, JOINING_FILE)?;
    }
    Ok(())
}

/// Makes the seed of the cluster id differ from that of the store id.
const CLUSTER_SEED: u64 = 0x0063_6c75_7374_6572;

/// Returns the store id (the unique id) of a new data directory. It is random and written to disk
/// immediately, so that a repeated join request does not create a second node. Blocking.
pub(crate) fn new_store(dir: &dyn DataDir, seed: u64) -> Result<StoreId, Error> {
    let fail = |error| io_error(dir, "cannot be given an identity", error);
    if dir.entries().map_err(fail)?.iter().any(|name| name == JOINING_FILE) {
        return small_file::read(dir, JOINING_FILE, "remove that file");
    }
    let mut random = SmallRng::seed_from_u64(seed);
    let store = StoreId(uuid::Builder::from_random_bytes(random.random()).into_uuid().into_bytes());
    small_file::write(dir, JOINING_FILE, &store).map_err(fail)?;
    Ok(store)
}

fn sorted(members: &[(NodeId, String)]) -> Vec<(NodeId, String)> {
    let mut members = members.to_vec();
    members.sort();
    members
}

#[cfg(test)]
mod tests;
