//! The file PEERS, which holds the store id and the newest known incarnation of each other member.
//! A node starts with a stale map, or with none. Without this file, it would follow a member that
//! was reverted meanwhile, and drop acknowledged entries for it.
//!
//! **Invariant:** the file is only a hint, which older releases ignore. A stale one refuses fewer
//! copies, and never an original.

use std::collections::BTreeMap;
use std::io;

use kontiki_types::{ClusterId, Incarnation, NodeId, StoreId};

use crate::base::env::DataDir;
use crate::base::layout::PEERS_FILE;
use crate::base::small_file;

pub(crate) type Remembered = BTreeMap<NodeId, (StoreId, Incarnation)>;

/// Reads what the directory remembers of this cluster's members. Blocking.
pub(crate) fn read(dir: &dyn DataDir, cluster: ClusterId) -> Remembered {
    let stored = small_file::read::<(ClusterId, Remembered)>(dir, PEERS_FILE, "it is rewritten");
    stored.ok().filter(|(of, _)| *of == cluster).map(|(_, peers)| peers).unwrap_or_default()
}

/// Stores the members durably. Blocking.
pub(crate) fn keep(dir: &dyn DataDir, cluster: ClusterId, peers: &Remembered) -> io::Result<()> {
    small_file::write(dir, PEERS_FILE, &(cluster, peers))
}
