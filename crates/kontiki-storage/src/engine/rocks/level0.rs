//! Prevents ingested table files from causing a write stall.
//!
//! Tables that replace existing data must be placed above it, often in level 0. Many tables in
//! level 0 slow writes down (see `throttle`) and finally stop them, because they suggest that
//! compaction is not keeping up with flushes. Ingested tables say nothing about the write rate, and
//! do not overlap each other. The slowdown and stop thresholds are therefore raised until
//! compaction has moved the tables down.
//!
//! **Invariant:** only thresholds change. No data is touched, and a failure costs nothing but
//! speed.

use parking_lot::{Mutex, MutexGuard};
use rocksdb::DB;

/// The number of level 0 tables at which RocksDB stops writes.
pub(super) const STOP_TABLES: u32 = 64;
/// With fewer level 0 tables than this, the write stall thresholds need not be raised.
const FEW_TABLES: u64 = 10;

/// The number of level 0 tables by which the write stall thresholds are currently raised.
pub(super) struct Level0 {
    installed: Mutex<u64>,
}

impl Level0 {
    /// Sets the write stall thresholds of a newly opened database. Level 0 may still hold ingested
    /// tables whose compaction a restart interrupted.
    pub(super) fn of(db: &DB) -> Self {
        let extra = Some(tables(db))
            .filter(|tables| *tables >= 2 * FEW_TABLES)
            .inspect(|tables| raise(db, *tables));
        Self { installed: Mutex::new(extra.unwrap_or(0)) }
    }

    /// Raises the write stall thresholds by twice `installed`: once for the tables to be ingested,
    /// and once for the flushes that happen while those tables are compacted. Hold the returned
    /// guard until the tables are ingested.
    pub(super) fn make_room(&self, db: &DB, installed: usize) -> MutexGuard<'_, u64> {
        let mut extra = self.installed.lock();
        if tables(db) + installed as u64 >= FEW_TABLES {
            *extra += 2 * installed as u64;
            raise(db, *extra);
        }
        extra
    }

    /// Returns whether tables are being ingested, which blocks all writes.
    pub(super) fn is_installing(&self) -> bool {
        self.installed.is_locked()
    }

    /// Lowers the thresholds again once compaction has caught up.
    pub(super) fn adjust(&self, db: &DB) {
        let Some(mut installed) = self.installed.try_lock() else { return };
        if *installed > 0 && tables(db) < FEW_TABLES {
            *installed = 0;
            raise(db, 0);
        }
    }

    /// Returns the number of tables by which the write stall thresholds are raised, or `None` while
    /// tables are being ingested.
    pub(super) fn extra(&self) -> Option<u64> {
        self.installed.try_lock().map(|installed| *installed)
    }
}

fn tables(db: &DB) -> u64 {
    db.property_int_value("rocksdb.num-files-at-level0").ok().flatten().unwrap_or(0)
}

fn raise(db: &DB, extra: u64) {
    let stop = (u64::from(STOP_TABLES) + extra).to_string();
    // This fails if RocksDB cannot write its options file, which is never read. The next write
    // reports the disk error.
    let _ = db.set_options(&[
        ("level0_slowdown_writes_trigger", &stop),
        ("level0_stop_writes_trigger", &stop),
    ]);
}
