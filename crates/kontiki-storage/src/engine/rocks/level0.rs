//! Prevents the installation of staged tables from causing a write stall.
//!
//! Tables that replace existing data must be placed above it, often in level 0. Many tables in level 0 slow writes down
//! (see `throttle`) and finally stop them, because they suggest that compaction is not keeping up with flushes. Installed
//! tables say nothing about the write rate, and do not overlap each other. Both thresholds are therefore raised until
//! compaction has moved the tables down.
//!
//! **Invariant:** only thresholds change. No data is touched, and a failure costs nothing but speed.

use parking_lot::{Mutex, MutexGuard};
use rocksdb::DB;

/// The number of tables at which RocksDB stops writes.
pub(super) const STOP_TABLES: u32 = 64;
/// With fewer tables than this, the default thresholds leave writers enough room.
const FEW_TABLES: u64 = 10;

/// The number of tables by which the thresholds are currently raised.
#[derive(Default)]
pub(super) struct Level0(Mutex<u64>);

impl Level0 {
    /// Sets the thresholds of a newly opened database. A restart may have interrupted the compaction of installed tables.
    pub(super) fn of(db: &DB) -> Self {
        let extra = Some(tables(db)).filter(|tables| *tables >= 2 * FEW_TABLES).inspect(|tables| raise(db, *tables));
        Self(Mutex::new(extra.unwrap_or(0)))
    }

    /// Raises the thresholds by enough for `installed` tables, plus as many flushes while those are compacted. Hold the
    /// returned guard until the tables are installed.
    pub(super) fn make_room(&self, db: &DB, installed: usize) -> MutexGuard<'_, u64> {
        let mut extra = self.0.lock();
        if tables(db) + installed as u64 >= FEW_TABLES {
            *extra += 2 * installed as u64;
            raise(db, *extra);
        }
        extra
    }

    /// Returns whether tables are being installed, which blocks all writes.
    pub(super) fn is_installing(&self) -> bool {
        self.0.is_locked()
    }

    /// Restores the default thresholds once compaction has caught up.
    pub(super) fn restore(&self, db: &DB) {
        if let Some(mut extra) = self.0.try_lock().filter(|extra| **extra > 0 && tables(db) < FEW_TABLES) {
            *extra = 0;
            raise(db, 0);
        }
    }

    /// Returns the number of tables by which the thresholds are raised, or `None` during an installation.
    pub(super) fn extra(&self) -> Option<u64> {
        self.0.try_lock().map(|extra| *extra)
    }
}

fn tables(db: &DB) -> u64 {
    db.property_int_value("rocksdb.num-files-at-level0").ok().flatten().unwrap_or(0)
}

fn raise(db: &DB, extra: u64) {
    let stop = (u64::from(STOP_TABLES) + extra).to_string();
    // This fails if RocksDB cannot write its options file, which is never read. The next write reports the disk error.
    let _ = db.set_options(&[("level0_slowdown_writes_trigger", &stop), ("level0_stop_writes_trigger", &stop)]);
}
