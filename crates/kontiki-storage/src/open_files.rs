//! The process's limit on open files, which includes connections. A process that has reached the
//! limit can create neither a log segment nor a table file.

use std::io;

use nix::errno::Errno;
use nix::sys::resource::{Resource, getrlimit};

/// The limit to assume if the system does not report one.
const MOST_USUAL: u64 = 1024;

/// How many files and connections the process may have open.
pub fn limit() -> u64 {
    getrlimit(Resource::RLIMIT_NOFILE).map_or(MOST_USUAL, |(soft, _)| soft)
}

/// Returns how many table files the engine may keep open: a quarter of the limit. The rest is for
/// connections, the log, and whatever else the process does.
pub(crate) fn tables_max() -> u32 {
    u32::try_from(limit() / 4).unwrap_or(u32::MAX)
}

/// Returns whether an error means that the process or the system has run out of file descriptors.
pub(crate) fn are_exhausted(error: &io::Error) -> bool {
    error
        .raw_os_error()
        .is_some_and(|code| [Errno::EMFILE, Errno::ENFILE].contains(&Errno::from_raw(code)))
}
