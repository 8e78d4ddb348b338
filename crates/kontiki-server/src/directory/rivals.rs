//! The file RIVALS, which holds the addresses of a larger cluster that has claimed the address of a
//! lone founder. That node asks them at each start, before it serves.
//!
//! **Invariant:** the file is only a hint. A node starts even if it is missing or damaged.

use std::io;

use crate::base::env::DataDir;
use crate::base::layout::RIVALS_FILE;
use crate::base::small_file;

/// Reads the addresses. Blocking.
pub(crate) fn read(dir: &dyn DataDir) -> Vec<String> {
    small_file::read(dir, RIVALS_FILE, "it is rewritten").unwrap_or_default()
}

/// Stores the addresses durably. Blocking.
pub(crate) fn keep(dir: &dyn DataDir, addrs: &[String]) -> io::Result<()> {
    small_file::write(dir, RIVALS_FILE, &addrs)
}
