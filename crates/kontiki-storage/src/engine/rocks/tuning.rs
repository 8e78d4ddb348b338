//! Feeds the state of an open database to its throttles and thresholds.

use super::{Store, headroom};

impl Store {
    /// Adjusts the compaction throttle and the write throttle to the number of level 0 tables, and
    /// to the free disk space.
    pub(super) fn set_pace(&self) {
        let mut tables = self.property("rocksdb.num-files-at-level0");
        let extra = self.level0.extra();
        let is_due = self.property("rocksdb.compaction-pending") > 0;
        let is_running = self.property("rocksdb.num-running-compactions") > 0;
        // Waiting helps only while compaction has work to do. Ingested tables have their own
        // check of the space.
        if (is_due || is_running) && extra == Some(0) {
            tables = tables.max(self.headroom.as_tables(self.pace.written_bytes()));
        }
        self.pace.set(tables);
        if let Some(extra) = extra {
            // A damaged database compacts nothing, so there is nothing for writes to wait for.
            self.throttle.set(if self.damage.lock().is_some() {
                0
            } else {
                tables.saturating_sub(extra)
            });
        }
        self.pace.set_queued(is_due && !is_running);
    }

    /// Adjusts the sizes of level 0 at which it is compacted, and at which writes are slowed down.
    pub(super) fn set_thresholds(&self) {
        self.level0.adjust(&self.db);
        if let Some(extra) = self.level0.extra() {
            let tables = self.property("rocksdb.num-files-at-level0").saturating_sub(extra);
            self.priority.adjust(&self.db, tables, self.may_compact_in_parallel());
        }
    }

    /// Returns whether there are threads and disk space for several compactions at once. One thread
    /// is for flushes.
    fn may_compact_in_parallel(&self) -> bool {
        let compactions = self.background_jobs.saturating_sub(1);
        compactions > 1
            && self
                .headroom
                .fits_compactions(compactions, self.property("rocksdb.live-sst-files-size"))
    }

    /// Measures the space for compactions. Blocks. After an error, the previous measurement stays.
    pub(super) fn measure_headroom(&self) {
        let written_bytes = self.pace.written_bytes();
        let (Ok(Some(free)), Some(input)) =
            (crate::disk::free_bytes(&self.path), headroom::input_bytes(&self.db))
        else {
            return;
        };
        self.headroom.note(
            free,
            input + self.property("rocksdb.cur-size-all-mem-tables"),
            written_bytes,
        );
        self.iterators.set_disabled(!headroom::fits_obsolete_tables(
            free,
            self.property("rocksdb.live-sst-files-size"),
        ));
    }
}
