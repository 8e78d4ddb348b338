//! The tunable options of the on-disk engine. They are part of a node's options, so they exist even
//! in a build without that engine.

use std::sync::LazyLock;

/// Half of the cores that the process may use, from 2 to 16.
static BACKGROUND_JOBS: LazyLock<u32> = LazyLock::new(|| {
    std::thread::available_parallelism().map_or(2, |cores| (cores.get() / 2).clamp(2, 16) as u32)
});

/// Options of the on-disk engine. They affect only memory and speed, never the stored data or the
/// guarantees.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RocksOptions {
    /// Bytes of the block cache, which also holds indexes and filters. Default 128 MiB.
    pub block_cache_bytes: usize,
    /// The size of one memtable, in bytes. A full one is flushed in the background. Default 64 MiB.
    /// Each node uses between 50% and 100% of this value, so that the nodes of a cluster do not all
    /// flush at once.
    pub memtable_bytes: usize,
    /// The maximum number of memtables, including the active one. At the limit, writers wait.
    /// Default 3.
    pub memtables_max: u32,
    /// The number of threads for flushes and compactions. One compaction uses at most half of them.
    /// The default is half of the cores that the process may use, from 2 to 16.
    pub background_jobs_max: u32,
    /// The maximum number of open table files. It is capped at a quarter of the process's open file
    /// limit. The default is so high, 1,048,576, that only this cap counts.
    pub open_files_max: u32,
}

impl Default for RocksOptions {
    fn default() -> Self {
        Self {
            block_cache_bytes: 128 * 1024 * 1024,
            memtable_bytes: 64 * 1024 * 1024,
            memtables_max: 3,
            background_jobs_max: *BACKGROUND_JOBS,
            open_files_max: 1 << 20,
        }
    }
}
