//! The disk space that the nodes use.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use crate::processes::Servers;

/// The disk space that one node uses, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Used {
    pub(super) data: u64,
    pub(super) log: u64,
}

impl Used {
    fn of(directory: &Path) -> Self {
        Self { data: bytes_below(&directory.join("data")), log: bytes_below(&directory.join("log")) }
    }

    pub(super) fn max(self, other: Self) -> Self {
        Self { data: self.data.max(other.data), log: self.log.max(other.log) }
    }
}

/// Returns the size of a directory tree, tolerating files that vanish meanwhile. An old table file has two hard links until the
/// engine frees it, so a file's size is divided among its links.
fn bytes_below(folder: &Path) -> u64 {
    let mut bytes = 0;
    for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
        let Ok(meta) = entry.metadata() else { continue };
        bytes += if meta.is_dir() { bytes_below(&entry.path()) } else { meta.len() / meta.nlink().max(1) };
    }
    bytes
}

/// Returns the maximum disk usage over all nodes.
pub(super) fn most(servers: &Servers) -> Used {
    let nodes = servers.settings().members.all().iter();
    nodes.map(|(node, _)| Used::of(&servers.settings().data_dir(*node))).fold(Used::default(), Used::max)
}
