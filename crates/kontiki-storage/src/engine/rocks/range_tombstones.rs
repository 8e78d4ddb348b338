//! Finds the tables that hold range tombstones, for the engine's `replaced` module.
//!
//! RocksDB reports only their total number, and may read files under its mutex to do so. So this
//! module reads each table's metaindex, the list of its metadata blocks. A table that cannot be
//! read counts as one with range tombstones.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use parking_lot::Mutex;
use rocksdb::{DB, LiveFile};

use crate::engine::Horizons;
use crate::engine::stage::Bounds;

/// The size of a table's footer, which directly follows the metaindex and its trailer.
const FOOTER_BYTES: usize = 53;
const BLOCK_TRAILER_BYTES: usize = 5;
/// From format version 6 on, the footer has this marker in its second byte, and the size of the
/// metaindex at this offset.
const FOOTER_MARKER: [u8; 4] = [0x3e, 0x00, 0x7a, 0x00];
const METAINDEX_SIZE_AT: usize = 13;
/// How much of a table's end is read. A metaindex takes about 200 bytes.
const TAIL_BYTES: u64 = 4096;
/// Two names in a metaindex, which stores them uncompressed. Every table has the first.
const PROPERTIES: &[u8] = b"rocksdb.properties";
const RANGE_TOMBSTONES: &[u8] = b"rocksdb.range_del";

/// What is known about the tables of one database.
#[derive(Default)]
pub(super) struct RangeTombstones(Mutex<Examined>);

#[derive(Default)]
struct Examined {
    /// RocksDB's number for the set of tables that was examined last.
    version: Option<u64>,
    /// Whether a table holds range tombstones, by its name.
    tables: BTreeMap<String, bool>,
}

impl RangeTombstones {
    /// Lets compactions drop old versions again where no range tombstone is left. Blocks. A failure
    /// only postpones that.
    pub(super) fn narrow(&self, db: &DB, horizons: &Horizons) {
        let mut examined = self.0.lock();
        let Some(no_installation) = horizons.try_replacing() else { return };
        let spans = horizons.replaced().spans();
        let version = db.property_int_value("rocksdb.current-super-version-number").ok().flatten();
        if spans.is_empty() || (version.is_some() && version == examined.version) {
            return;
        }
        let Ok(tables) = db.live_files() else { return };
        drop(no_installation);

        let known =
            std::mem::replace(&mut *examined, Examined { version, tables: BTreeMap::new() }).tables;
        let mut remain = Vec::new();
        for table in tables {
            let (from, to) = bounds(&table);
            if spans.within(&from, &to).is_empty() {
                continue;
            }

            let read = || has_range_tombstones(&db.path().join(table.name.trim_start_matches('/')));
            let found = known.get(&table.name).copied().or_else(read);
            match found {
                Some(found) => drop(examined.tables.insert(table.name, found)),
                None => examined.version = None,
            }
            if found != Some(false) {
                remain.push((from, to));
            }
        }
        horizons.replaced().narrow(&spans, &remain.into_iter().collect());
    }
}

/// Returns the range of a table, which includes its range tombstones.
fn bounds(table: &LiveFile) -> Bounds {
    let last = table.end_key.as_deref().unwrap_or(&[u8::MAX]);
    (table.start_key.clone().unwrap_or_default(), [last, &[0]].concat())
}

/// Returns `None` if the table cannot be read, or has an unknown format.
fn has_range_tombstones(path: &Path) -> Option<bool> {
    let file = File::open(path).ok()?;
    let size = file.metadata().ok()?.len();
    let mut tail = vec![0; size.min(TAIL_BYTES) as usize];
    file.read_exact_at(&mut tail, size.saturating_sub(TAIL_BYTES)).ok()?;

    let (blocks, footer) = tail
        .split_last_chunk::<FOOTER_BYTES>()
        .filter(|(_, footer)| footer[1..].starts_with(&FOOTER_MARKER))?;
    let metaindex_bytes = u32::from_le_bytes(*footer[METAINDEX_SIZE_AT..].first_chunk()?) as usize;
    let metaindex = &blocks[blocks.len().checked_sub(metaindex_bytes + BLOCK_TRAILER_BYTES)?..];

    let lists = |name: &[u8]| metaindex.windows(name.len()).any(|bytes| bytes == name);
    lists(PROPERTIES).then(|| lists(RANGE_TOMBSTONES))
}
