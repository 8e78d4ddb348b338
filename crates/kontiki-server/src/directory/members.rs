//! The file MEMBERS, which holds the id and last known address of each other member. A node without
//! a replica of the system partition starts without a map, and the members in IDENTITY may all have
//! left since.
//!
//! **Invariant:** the file is only a hint. A node starts even if it is missing or damaged.

use std::io;

use kontiki_types::NodeId;

use crate::base::env::DataDir;
use crate::base::layout::MEMBERS_FILE;
use crate::base::small_file;

/// Reads the most recently stored members. Blocking.
pub(crate) fn read(dir: &dyn DataDir) -> Vec<(NodeId, String)> {
    small_file::read(dir, MEMBERS_FILE, "it is rewritten").unwrap_or_default()
}

/// Stores the members durably. Blocking.
pub(crate) fn keep(dir: &dyn DataDir, members: &[(NodeId, String)]) -> io::Result<()> {
    small_file::write(dir, MEMBERS_FILE, &members)
}
