//! Compares the number of tables with the number that may stay open. RocksDB reads a table's whole
//! index and filter each time that it opens the table again.

use std::sync::atomic::{AtomicBool, Ordering};

use rocksdb::DB;

use crate::engine::RocksOptions;
use crate::open_files;

const LEVELS: u32 = 7;

/// Returns how many tables a database that is opened now may keep open.
pub(super) fn limit(options: &RocksOptions) -> u32 {
    options.open_files_max.max(64).min(open_files::tables_max())
}

/// The limit of an open database, and whether its tables exceed it.
pub(super) struct OpenTables {
    limit: u32,
    is_exceeded: AtomicBool,
}

impl OpenTables {
    pub(super) fn new(limit: u32) -> Self {
        Self { limit, is_exceeded: AtomicBool::new(false) }
    }

    /// Counts the tables. Their number wavers with each compaction, so it must fall well below the
    /// limit to clear the finding.
    pub(super) fn count(&self, db: &DB) {
        let at = |level| {
            db.property_int_value(format!("rocksdb.num-files-at-level{level}").as_str())
                .ok()
                .flatten()
        };
        let tables: u64 = (0..LEVELS).filter_map(at).sum();
        let threshold =
            if self.exceeded().is_some() { self.limit - self.limit / 4 } else { self.limit };
        self.is_exceeded.store(tables > threshold.into(), Ordering::Relaxed);
    }

    /// Returns the limit if the last count has exceeded it.
    pub(super) fn exceeded(&self) -> Option<u32> {
        self.is_exceeded.load(Ordering::Relaxed).then_some(self.limit)
    }
}
