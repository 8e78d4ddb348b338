//! The total size of a pinned (etcd-compatible) namespace: the data records that the engine must
//! keep, before compression. These records are the newest key-value pairs and their history since
//! the compacted revision.
//!
//! ```text
//!   total = the size that the last count (a scan of all records) found + the bytes written since
//! ```
//!
//! Only a compaction frees records, so the sum is exact until the next compaction. The sum is then
//! too high until the records are counted again. The figure is neither stored nor replicated, and
//! is never read while log entries are applied.

use kontiki_types::{Fault, KeyRange, Version};

use crate::engine::sampler::record_bytes;
use crate::engine::{Cursor, Engine};
use crate::record::is_tombstone;
use crate::schema;

/// The bytes that one step of a count reads, which takes a few milliseconds.
const STEP_BYTES: u64 = 8 * 1024 * 1024;
/// The fixed cost of reading a record, expressed as the number of bytes that take as long to read.
const RECORD_EFFORT_BYTES: u64 = 256;
/// The number of a key's compacted versions that are stepped over before a seek skips the rest.
const STEPS_BEFORE_SEEK: usize = 8;

/// The parts of a replica's state, at one moment, that affect its total size.
#[derive(Clone, Copy, Debug, Default)]
struct Mark {
    clock: Version,
    horizon: Version,
    /// The bytes of the data records that were written since the replica was opened.
    written_bytes: u64,
    /// How many times a Raft snapshot or an import has changed the records since the replica was
    /// opened.
    replacements: u64,
}

/// What a replica knows about its total size.
#[derive(Debug)]
pub(crate) struct Total {
    now: Mark,
    /// The size that the last count found, and the state of the replica when that count began.
    counted: Option<(u64, Mark)>,
}

impl Total {
    pub(crate) fn new(clock: Version, horizon: Version) -> Self {
        Self { now: Mark { clock, horizon, ..Mark::default() }, counted: None }
    }

    /// Records a batch that the engine has accepted.
    pub(crate) fn follow(&mut self, clock: Version, horizon: Version, written_bytes: usize) {
        self.now = Mark {
            clock,
            horizon,
            written_bytes: self.now.written_bytes + written_bytes as u64,
            ..self.now
        };
    }

    /// Notes that something other than new revisions, such as a Raft snapshot or an import, has
    /// changed the records.
    pub(crate) fn replace(&mut self, clock: Version, horizon: Version) {
        self.now = Mark { clock, horizon, replacements: self.now.replacements + 1, ..self.now };
    }

    /// Returns the namespace's total size in bytes, or `None` until the first scan of its records
    /// has finished.
    pub(crate) fn bytes(&self) -> Option<u64> {
        self.counted.map(|(bytes, at)| bytes + self.now.written_bytes - at.written_bytes)
    }

    /// Returns whether counting the records again could yield a different size.
    pub(crate) fn is_stale(&self) -> bool {
        self.counted.is_none_or(|(_, at)| {
            (at.horizon, at.replacements) != (self.now.horizon, self.now.replacements)
        })
    }

    /// Begins a count of the partition's records as they are now.
    pub(crate) fn begin(&self, range: &KeyRange) -> Recount {
        let (next, to) = schema::data(range);
        Recount { at: self.now, next, to, bytes: 0 }
    }

    /// Stores the result of a finished scan of the records.
    pub(crate) fn finish(&mut self, recount: &Recount) {
        self.counted = Some((recount.bytes, recount.at));
    }
}

/// A scan in progress that measures the size of a pinned (etcd-compatible) namespace's records. It
/// holds no engine snapshot between its steps.
#[derive(Debug)]
pub struct Recount {
    at: Mark,
    /// The engine keys that remain to be counted.
    next: Vec<u8>,
    to: Vec<u8>,
    bytes: u64,
}

impl Recount {
    /// Counts the next records, bypassing the block cache. Returns whether the count is finished.
    pub(crate) fn step(&mut self, engine: &dyn Engine) -> Result<bool, Fault> {
        let view = engine.view();
        let mut cursor = view.cursor(&self.next, &self.to)?;
        let mut effort = 0;
        let mut key = Vec::new();
        cursor.seek(&self.next)?;

        while cursor.valid() {
            if effort >= STEP_BYTES {
                self.next = cursor.key().to_vec();
                return Ok(false);
            }

            let no_data = || {
                schema::corrupt(cursor.key(), "it is stored among the data records, but is not one")
            };
            let (part, version) = schema::split_data(cursor.key()).ok_or_else(no_data)?;
            let bytes = record_bytes(cursor.as_ref());
            effort += bytes + RECORD_EFFORT_BYTES;
            if version > self.at.horizon {
                self.bytes += if version <= self.at.clock { bytes } else { 0 };
                cursor.next()?;
                continue;
            }

            // This is the key's state at the compacted revision. Its older versions are garbage.
            self.bytes += if is_tombstone(cursor.value()) { 0 } else { bytes };
            key.clear();
            key.extend_from_slice(part);
            effort += pass_versions(cursor.as_mut(), &mut key)?;
        }

        Ok(true)
    }
}

/// Moves the cursor past the versions of the key with the prefix `part`. Returns the cost of doing
/// so, expressed in bytes.
fn pass_versions(cursor: &mut dyn Cursor, part: &mut Vec<u8>) -> Result<u64, Fault> {
    let mut effort = 0;
    for _ in 0..STEPS_BEFORE_SEEK {
        cursor.next()?;
        if !cursor.valid() || !cursor.key().starts_with(part) {
            return Ok(effort);
        }
        effort += record_bytes(cursor) + RECORD_EFFORT_BYTES;
    }
    part.extend([0xff; schema::VERSION_BYTES + 1]);
    cursor.seek(part).map(|()| effort)
}
