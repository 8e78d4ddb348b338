//! Keeps level 0 from starving the compactions of the other levels.
//!
//! RocksDB compacts the level with the highest score first. The score of level 0 is its number of
//! tables divided by the compaction trigger, which is 4. Under a bulk load, `throttle` lets about
//! 30 tables accumulate, so the level below must grow to many times its target size before RocksDB
//! picks it. That is costly, because every compaction of level 0 rewrites the whole level below. A
//! table of random keys overlaps that whole level. So does a table of sorted keys, because it also
//! holds the record of the applied log position.
//!
//! A higher trigger lowers the score. But it also leaves more tables for every read to search. So
//! the trigger is raised only when compaction falls behind, and restored when compaction has
//! nothing left to do.
//!
//! RocksDB runs one compaction at a time until level 0 is well above the trigger: 8 tables for the
//! usual one, but 34 for a trigger of 24, where writes have long been throttled. So while the
//! trigger is raised, RocksDB is told to use all its threads.
//!
//! **Invariant:** only thresholds change. No data is touched, and a failure costs nothing but
//! speed.

use parking_lot::Mutex;
use rocksdb::DB;

use super::options::DEBT_BYTES_MAX;
use super::pace::TABLES_USUAL;
use super::throttle::TABLES_MIN;

/// The level 0 compaction trigger while compaction is behind. It is near the number of tables at
/// which a bulk load settles.
const TABLES_BEHIND: u64 = 24;

#[derive(Clone, Copy, Default)]
struct Thresholds {
    is_behind: bool,
    is_parallel: bool,
}

impl Thresholds {
    fn options(self) -> [(&'static str, u64); 2] {
        let tables = if self.is_behind { TABLES_BEHIND } else { TABLES_USUAL };
        // Without a soft limit, RocksDB always compacts in parallel. It accepts that value only
        // once the database is open.
        let debt_bytes = if self.is_parallel { 0 } else { DEBT_BYTES_MAX };
        [
            ("level0_file_num_compaction_trigger", tables),
            ("soft_pending_compaction_bytes_limit", debt_bytes),
        ]
    }
}

/// The current thresholds of compaction.
#[derive(Default)]
pub(super) struct Priority(Mutex<Thresholds>);

impl Priority {
    /// Raises or restores the level 0 compaction trigger, given the number of flushed tables in
    /// level 0. Blocks, because RocksDB writes its options file.
    pub(super) fn adjust(&self, db: &DB, tables: u64, may_be_parallel: bool) {
        let is = |name: &str| db.property_int_value(name).ok().flatten().unwrap_or(0) > 0;
        let mut thresholds = self.0.lock();
        // Check for a pending compaction first. If it starts in between, the second check counts
        // it.
        let is_behind = if thresholds.is_behind {
            is("rocksdb.compaction-pending") || is("rocksdb.num-running-compactions")
        } else {
            tables >= TABLES_MIN && is("rocksdb.num-running-compactions")
        };
        let wanted = Thresholds { is_behind, is_parallel: may_be_parallel && is_behind };
        let before = std::mem::replace(&mut *thresholds, wanted);

        for ((name, before), (_, now)) in before.options().into_iter().zip(wanted.options()) {
            if before != now {
                // The option takes effect even if RocksDB cannot write its options file, which is
                // never read.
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

    /// Opens a database whose compactions send a message for each record, and then wait while
    /// `gate` is locked.
    fn gated(
        dir: &tempfile::TempDir,
        gate: &Arc<Mutex<()>>,
        background_jobs_max: u32,
    ) -> (DB, mpsc::Receiver<()>) {
        let (began, has_begun) = mpsc::channel();
        let mut options =
            options::database(&RocksOptions { background_jobs_max, ..RocksOptions::default() })
                .expect("valid");
        options.set_max_subcompactions(1);
        let gate = Arc::clone(gate);
        options.set_compaction_filter("gate", move |_: u32, _: &[u8], _: &[u8]| {
            let _ = began.send(());
            drop(gate.lock());
            CompactionDecision::Keep
        });
        (DB::open(&options, dir.path()).expect("opens"), has_begun)
    }

    /// Adds tables to level 0. Tables of a single key would not overlap, and RocksDB would move
    /// them down without reading them.
    fn flush(db: &DB, tables: u64) {
        for _ in 0..tables {
            db.put(b"first", b"")
                .and_then(|()| db.put(b"last", b""))
                .and_then(|()| db.flush())
                .expect("a table");
        }
    }

    #[test]
    fn level_0_waits_longer_only_until_compaction_has_caught_up() {
        let dir = tempfile::tempdir().expect("a directory");
        let gate = Arc::new(Mutex::new(()));
        let (db, has_begun) = gated(&dir, &gate, 2);
        let priority = Priority::default();
        let tables = || {
            db.property_int_value("rocksdb.num-files-at-level0")
                .expect("answers")
                .expect("a property")
        };
        let tables_at_rest = || {
            db.wait_for_compact(&WaitForCompactOptions::default()).expect("compactions end");
            tables()
        };

        let closed = gate.lock();
        flush(&db, TABLES_USUAL);
        has_begun.recv_timeout(Duration::from_secs(60)).expect("a compaction begins");
        priority.adjust(&db, tables(), false);
        assert!(!priority.0.lock().is_behind, "a compaction of few tables is not behind");
        flush(&db, TABLES_MIN);
        priority.adjust(&db, tables(), false);
        drop(closed);
        assert!(tables_at_rest() >= TABLES_MIN, "the tables that arrived meanwhile wait");
        priority.adjust(&db, tables(), false);
        assert!(tables_at_rest() < TABLES_USUAL, "they are compacted once nothing else is due");
    }

    #[test]
    fn compactions_run_in_parallel_while_they_are_behind() {
        let dir = tempfile::tempdir().expect("a directory");
        let gate = Arc::new(Mutex::new(()));
        let (db, has_begun) = gated(&dir, &gate, 4);

        let _closed = gate.lock();
        flush(&db, TABLES_USUAL);
        has_begun.recv_timeout(Duration::from_secs(60)).expect("a compaction begins");
        Priority::default().adjust(&db, TABLES_MIN, true);

        // These are enough for a second compaction, but too few for RocksDB to give it a thread by
        // itself.
        flush(&db, TABLES_BEHIND + 2);
        has_begun.recv_timeout(Duration::from_secs(60)).expect("another one begins");
    }
}
