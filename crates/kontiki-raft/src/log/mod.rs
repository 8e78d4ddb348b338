//! The Raft log that all groups of a node share, with one queue, one writer and one fsync for all
//! pending requests. Also contains the engine flushes, which determine how much of the log must be
//! kept.

pub(crate) mod backlog;
pub(crate) mod cache_share;
pub(crate) mod disk_speed;
pub(crate) mod disk_watch;
pub(crate) mod exec;
pub(crate) mod flush;
pub(crate) mod preallocation;
pub(crate) mod queue;
pub(crate) mod read_queue;
pub(crate) mod writer;
