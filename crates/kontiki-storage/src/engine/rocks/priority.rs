//! Keeps level 0 from starving the compactions of the other levels.
//!
//! RocksDB compacts the level with the highest score first. The score of level 0 is its number of tables divided by the
//! compaction trigger, which is 4. Under a bulk load, `throttle` lets about 30 tables accumulate, so the level below must grow to
//! many times its target size before RocksDB picks it. That is costly, because every compaction of level 0 rewrites the whole
//! level below. A table of random keys overlaps that whole level. So does a table of sorted keys, because it also holds the
//! record of the applied log position.
//!
//! A higher trigger lowers the score. But it also leaves more tables for every read to search. So the trigger is raised only when
//! compaction falls behind, and restored when compaction has nothing left to do. An import of large values raises it
//! further (see `deferral`).
//!
//! **Invariant:** only thresholds change. No data is touched, and a failure costs nothing but speed.

use parking_lot::Mutex;
use rocksdb::DB;

use super::deferral::Portion;
use super::pace::TABLES_USUAL;
use super::throttle::TABLES_MIN;

/// The level 0 compaction trigger while compaction is behind. It is near the number of tables at which a bulk load settles.
const TABLES_BEHIND: u64 = 24;
/// RocksDB's default for the size of the level below level 0. Level 0 is also compacted when it reaches this size.
const BASE_BYTES: u64 = 256 * 1024 * 1024;

/// When level 0 is compacted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Trigger {
    #[default]
    Usual,
    Behind,
    Deferred(Portion),
}

impl Trigger {
    fn tables_and_bytes(self) -> (u64, u64) {
        match self {
            Self::Usual => (TABLES_USUAL, BASE_BYTES),
            Self::Behind => (TABLES_BEHIND, BASE_BYTES),
            Self::Deferred(Portion { tables, table_bytes }) => (tables.max(TABLES_BEHIND), BASE_BYTES.max(tables * table_bytes)),
        }
    }
}

/// The current level 0 compaction trigger.
#[derive(Default)]
pub(super) struct Priority(Mutex<Trigger>);

impl Priority {
    /// Raises or restores the level 0 compaction trigger, given the number of flushed tables in level 0 and the portion that an
    /// import collects there. Blocks, because RocksDB writes its options file.
    pub(super) fn adjust(&self, db: &DB, tables: u64, portion: Option<Portion>) {
        let is = |name: &str| db.property_int_value(name).ok().flatten().unwrap_or(0) > 0;
        let mut trigger = self.0.lock();
        // Check for a pending compaction first. If it starts in between, the second check counts it.
        let is_behind = match *trigger {
            Trigger::Behind => is("rocksdb.compaction-pending") || is("rocksdb.num-running-compactions"),
            Trigger::Usual | Trigger::Deferred(_) => tables >= TABLES_MIN && is("rocksdb.num-running-compactions"),
        };
        let wanted = portion.map_or(if is_behind { Trigger::Behind } else { Trigger::Usual }, Trigger::Deferred);
        let before = std::mem::replace(&mut *trigger, wanted).tables_and_bytes();
        let now = wanted.tables_and_bytes();
        // Only changes are set, because a small volume, which never defers compactions, has its own size for the level.
        for (name, before, now) in
            [("level0_file_num_compaction_trigger", before.0, now.0), ("max_bytes_for_level_base", before.1, now.1)]
        {
            if before != now {
                // The option takes effect even if RocksDB cannot write its options file, which is never read.
                let _ = db.set_options(&[(name, &now.to_string())]);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};
    use std::time::Duration;

    use rocksdb::{CompactionDecision, WaitForCompactOptions};

    use super::super::options;
    use super::*;
    use crate::engine::RocksOptions;

    #[test]
    fn level_0_waits_longer_only_until_compaction_has_caught_up() {
        let dir = tempfile::tempdir().expect("a directory");
        let gate = Arc::new(Mutex::new(()));
        let (began, has_begun) = mpsc::channel();
        let mut options = options::database(&RocksOptions::default()).expect("valid options");
        let waited_for = Arc::clone(&gate);
        options.set_compaction_filter("gate", move |_: u32, _: &[u8], _: &[u8]| {
            let _ = began.send(());
            drop(waited_for.lock());
            CompactionDecision::Keep
        });
        let db = DB::open(&options, dir.path()).expect("opens");
        let priority = Priority::default();
        let tables = || db.property_int_value("rocksdb.num-files-at-level0").expect("answers").expect("a property");
        // Tables of a single key would not overlap, and RocksDB would move them down without reading them.
        let table = || db.put(b"first", b"").and_then(|()| db.put(b"last", b"")).and_then(|()| db.flush());
        let flush = |count: u64| (0..count).for_each(|_| table().expect("a table"));
        let tables_at_rest = || {
            db.wait_for_compact(&WaitForCompactOptions::default()).expect("compactions end");
            tables()
        };

        let closed = gate.lock();
        flush(TABLES_USUAL);
        has_begun.recv_timeout(Duration::from_secs(60)).expect("a compaction begins");
        priority.adjust(&db, tables(), None);
        assert_eq!(*priority.0.lock(), Trigger::Usual, "a compaction of few tables is not behind");
        flush(TABLES_MIN);
        priority.adjust(&db, tables(), None);
        drop(closed);
        assert!(tables_at_rest() >= TABLES_MIN, "the tables that arrived meanwhile wait");
        priority.adjust(&db, tables(), None);
        assert!(tables_at_rest() < TABLES_USUAL, "they are compacted once nothing else is due");
    }
}
