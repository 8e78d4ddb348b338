//! Keeps compactions within the free disk space.
//!
//! A compaction of level 0 rewrites all of that level and the level below it, and frees its input
//! only at the end. No option of RocksDB limits it, and during a burst of writes it can outgrow the
//! node's disk reserve. So writes are slowed down as that input approaches the free space, until
//! compaction has moved the data further down.
//!
//! **Invariant:** a write never measures the disk, which may hang. Between two measurements, the
//! worst case is assumed.

use parking_lot::Mutex;
use rocksdb::DB;

use super::throttle::TABLES_MIN;

/// The strongest slowdown, as a number of level 0 tables (see `throttle`). Writes never stop,
/// because deletes must go on.
const TABLES_MAX: u64 = 48;
/// The most that compactions are expected to make obsolete between two measurements.
const OBSOLETE_BYTES_MAX: u64 = 1 << 30;
/// What a compaction below level 0 usually writes at most: a table, and the ten or so that it
/// overlaps.
const COMPACTION_BYTES: u64 = 1 << 30;

/// The free disk space, and what the next compaction of level 0 needs of it.
#[derive(Clone, Copy)]
struct Measurement {
    free_bytes: u64,
    input_bytes: u64,
    /// The engine's count of written bytes at the time.
    written_bytes: u64,
}

/// The latest measurement.
#[derive(Default)]
pub(super) struct Headroom(Mutex<Option<Measurement>>);

impl Headroom {
    pub(super) fn note(&self, free_bytes: u64, input_bytes: u64, written_bytes: u64) {
        *self.0.lock() = Some(Measurement { free_bytes, input_bytes, written_bytes });
    }

    /// Returns the lack of space as the number of level 0 tables that is equally urgent. The
    /// slowdown begins when the input takes a quarter of the free space, and is strongest at half
    /// of it.
    pub(super) fn as_tables(&self, written_bytes: u64) -> u64 {
        let Some(measured) = *self.0.lock() else { return 0 };
        let added = written_bytes.saturating_sub(measured.written_bytes);
        // Each byte is stored in the Raft log too.
        let quarter = (measured.free_bytes.saturating_sub(2 * added) / 4).max(1);
        let excess = (measured.input_bytes + added).checked_sub(quarter);
        excess.map_or(0, |excess| {
            TABLES_MIN + (TABLES_MAX - TABLES_MIN) * excess.min(quarter) / quarter
        })
    }

    /// Returns whether so many compactions at once fit into half of the free space. `table_bytes`
    /// is the size of all tables.
    pub(super) fn fits_compactions(&self, count: u32, table_bytes: u64) -> bool {
        let output_bytes = table_bytes.min(u64::from(count) * COMPACTION_BYTES);
        self.0.lock().is_none_or(|measured| output_bytes <= measured.free_bytes / 2)
    }
}

/// Returns whether obsolete tables may stay on the disk until the next measurement.
pub(super) fn fits_obsolete_tables(free_bytes: u64, table_bytes: u64) -> bool {
    free_bytes / 2 >= table_bytes.min(OBSOLETE_BYTES_MAX)
}

/// Returns the size of level 0 and of the level below it, to the nearest MiB. A list of the tables
/// would be exact, but RocksDB holds its mutex while it makes one.
pub(super) fn input_bytes(db: &DB) -> Option<u64> {
    let below = db.property_int_value("rocksdb.base-level").ok()??;
    let levels = db.property_value("rocksdb.levelstats").ok()??;
    let mib = |row: &str| match row.split_whitespace().flat_map(str::parse).collect::<Vec<u64>>()[..]
    {
        [level, _tables, mib] if level <= below => mib,
        _ => 0,
    };
    Some(levels.lines().map(mib).sum::<u64>() << 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_slow_down_as_a_compaction_approaches_the_free_space() {
        let tables = |(free, input, added): (u64, u64, u64)| {
            let headroom = Headroom::default();
            headroom.note(free, input, 1000);
            headroom.as_tables(1000 + added)
        };
        assert_eq!(
            [(80, 19, 0), (80, 20, 0), (80, 30, 0), (80, 40, 0), (0, 40, 0)].map(tables),
            [0, 12, 30, 48, 48]
        );
        assert_eq!(
            [(120, 0, 19), (120, 0, 20), (120, 0, 30), (120, 0, 100)].map(tables),
            [0, 12, 48, 48]
        );
    }

    #[test]
    fn the_input_is_level_0_and_the_level_below_it() {
        let folder = tempfile::tempdir().expect("a folder");
        let mut options = rocksdb::Options::default();
        options.create_if_missing(true);
        options.set_compression_type(rocksdb::DBCompressionType::None);
        let db = DB::open(&options, folder.path()).expect("opens");
        db.put("a", vec![0; 3 << 20]).expect("writes");
        db.compact_range::<&str, &str>(None, None);
        db.put("b", vec![0; 1 << 20]).and_then(|()| db.flush()).expect("writes");
        assert_eq!(input_bytes(&db), Some(4 << 20));
        db.set_options(&[("max_bytes_for_level_base", "2000000")]).expect("is set");
        assert_eq!(
            input_bytes(&db),
            Some(1 << 20),
            "an empty level now lies between the two tables"
        );
    }
}
