//! Keeps level 0 from starving the compactions of the other levels.
//!
//! RocksDB compacts the level with the highest score first. The score of level 0 is its number of tables divided by the
//! compaction trigger, which is 4. Under a bulk load, `throttle` lets about 30 tables accumulate, so the level below must grow to
//! many times its target size before RocksDB picks it. That is costly, because every compaction of level 0 rewrites the whole
//! level below. A table of random keys overlaps that whole level. So does a table of sorted keys, because it also holds the
//! record of the applied log position.
//!
//! A higher trigger lowers the score. But it also leaves more tables for every read to search. So the trigger is raised only when
//! compaction falls behind, and restored when compaction has nothing left to do.
//!
//! **Invariant:** only the trigger changes. No data is touched, and a failure costs nothing but speed.

use parking_lot::Mutex;
use rocksdb::DB;

use super::pace::TABLES_USUAL;
use super::throttle::TABLES_MIN;

/// The level 0 compaction trigger while compaction is behind. It is near the number of tables at which a bulk load settles.
const TABLES_BEHIND: u64 = 24;

/// Whether the level 0 compaction trigger is raised.
#[derive(Default)]
pub(super) struct Priority(Mutex<bool>);

impl Priority {
    /// Raises or restores the level 0 compaction trigger, given the number of flushed tables in level 0. Blocks, because RocksDB
    /// writes its options file.
    pub(super) fn adjust(&self, db: &DB, tables: u64) {
        let is = |name: &str| db.property_int_value(name).ok().flatten().unwrap_or(0) > 0;
        let mut is_raised = self.0.lock();
        // Check for a pending compaction first. If it starts in between, the second check counts it.
        let is_behind = match *is_raised {
            true => is("rocksdb.compaction-pending") || is("rocksdb.num-running-compactions"),
            false => tables >= TABLES_MIN && is("rocksdb.num-running-compactions"),
        };
        if is_behind != *is_raised {
            *is_raised = is_behind;
            let trigger = if is_behind { TABLES_BEHIND } else { TABLES_USUAL }.to_string();
            // The option takes effect even if RocksDB cannot write its options file, which is never read.
            let _ = db.set_options(&[("level0_file_num_compaction_trigger", &trigger)]);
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
        let (gate, (began, has_begun)) = (Arc::new(Mutex::new(())), mpsc::channel());
        let mut options = options::database(&RocksOptions::default()).expect("valid options");
        let waited_for = Arc::clone(&gate);
        options.set_compaction_filter("gate", move |_: u32, _: &[u8], _: &[u8]| {
            let _ = began.send(());
            drop(waited_for.lock());
            CompactionDecision::Keep
        });
        let (db, priority) = (DB::open(&options, dir.path()).expect("opens"), Priority::default());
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
        priority.adjust(&db, tables());
        assert!(!*priority.0.lock(), "a compaction of few tables is not behind");
        flush(TABLES_MIN);
        priority.adjust(&db, tables());
        drop(closed);
        assert!(tables_at_rest() >= TABLES_MIN, "the tables that arrived meanwhile wait");
        priority.adjust(&db, tables());
        assert!(tables_at_rest() < TABLES_USUAL, "they are compacted once nothing else is due");
    }
}
