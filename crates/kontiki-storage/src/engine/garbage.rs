//! Estimates how much space a compaction would reclaim, without reading all data and without keeping state. A range is divided
//! into parts of some tens of MiB. The first few hundred records of each part are checked against the garbage collection
//! horizons. A part with many obsolete records is worth compacting.

use kontiki_types::Fault;

use super::Cursor;
use super::horizons::Sieve;

/// A sample ends once it has this many bytes and at least [`RECORDS_MIN`] records. Without this limit, sampling a range of large
/// values would read all of its data.
const SAMPLE_BYTES: u64 = 256 * 1024;
const RECORDS_MIN: usize = 16;

/// A part of a range: the keys in `[from, to)` and their approximate size on disk. An empty `to` means no upper bound.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    /// The inclusive start.
    pub from: Vec<u8>,
    /// The exclusive end, where the next part starts.
    pub to: Vec<u8>,
    /// Bytes on disk, excluding unflushed data.
    pub bytes: u64,
}

/// The result of sampling consecutive records to see how many are obsolete.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sample {
    /// The bytes of the sampled keys and values.
    pub read_bytes: u64,
    /// How many of those bytes a compaction would drop.
    pub dead_bytes: u64,
}

impl Sample {
    /// Samples up to `records_max` records, starting at `from`. Takes fewer if they are large.
    pub(super) fn take(cursor: &mut dyn Cursor, from: &[u8], sieve: &mut Sieve, records_max: usize) -> Result<Self, Fault> {
        let mut sample = Self::default();
        cursor.seek(from)?;
        for records in 0..records_max {
            if !cursor.valid() || (records >= RECORDS_MIN && sample.read_bytes >= SAMPLE_BYTES) {
                break;
            }
            let bytes = (cursor.key().len() + cursor.value().len()) as u64;
            sample.read_bytes += bytes;
            if sieve.is_dead(cursor.key(), cursor.value()) {
                sample.dead_bytes += bytes;
            }
            cursor.next()?;
        }
        Ok(sample)
    }

    /// Extrapolates from the sample how many bytes of a part are obsolete.
    pub fn dead_of(&self, part_bytes: u64) -> u64 {
        let share = u128::from(self.dead_bytes) * u128::from(part_bytes) / u128::from(self.read_bytes.max(1));
        u64::try_from(share).unwrap_or(part_bytes)
    }
}

/// Divides `[from, to)` into parts at file boundaries. `files` lists the first key and the size of each file, in order.
pub(super) fn cut(from: &[u8], to: &[u8], files: &[(Vec<u8>, u64)], part_bytes: u64) -> Vec<Part> {
    let mut parts = Vec::new();
    let mut open = Part { from: from.to_vec(), to: to.to_vec(), bytes: 0 };
    for (start, bytes) in files {
        if open.bytes >= part_bytes && *start > open.from {
            let next = Part { from: start.clone(), to: to.to_vec(), bytes: 0 };
            open.to.clone_from(start);
            parts.push(std::mem::replace(&mut open, next));
        }
        open.bytes += bytes;
    }
    parts.push(open);
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(sizes: &[(&str, u64)]) -> Vec<(Vec<u8>, u64)> {
        sizes.iter().map(|(start, bytes)| (start.as_bytes().to_vec(), *bytes)).collect()
    }

    fn shown(parts: &[Part]) -> String {
        let one =
            |part: &Part| format!("{}-{}:{}", String::from_utf8_lossy(&part.from), String::from_utf8_lossy(&part.to), part.bytes);
        parts.iter().map(one).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn parts_follow_each_other_and_end_where_a_file_begins() {
        assert_eq!(shown(&cut(b"a", b"z", &[], 10)), "a-z:0");
        assert_eq!(shown(&cut(b"a", b"", &files(&[("b", 4)]), 10)), "a-:4");
        assert_eq!(
            shown(&cut(b"a", b"z", &files(&[("b", 9), ("c", 1), ("d", 9), ("d", 5), ("e", 1)]), 10)),
            "a-d:10 d-e:14 e-z:1"
        );
        // Many versions of one key can fill several files that all start with that key. No part may be empty.
        assert_eq!(shown(&cut(b"a", b"z", &files(&[("a", 20), ("a", 20), ("b", 1)]), 10)), "a-b:40 b-z:1");
    }

    #[test]
    fn a_sample_of_large_values_takes_few_of_them() {
        use crate::engine::{Batch, Engine as _, MemoryEngine};
        let (engine, mut batch) = (MemoryEngine::new(), Batch::new());
        (0..=u8::MAX).for_each(|number| batch.put(&[b'k', number], &[0; 32 * 1024]));
        engine.write(&batch).expect("writes");
        assert_eq!(engine.sample(b"k", b"l", 512).expect("reads").read_bytes, RECORDS_MIN as u64 * (2 + 32 * 1024));
    }

    #[test]
    fn a_share_of_nothing_is_nothing() {
        assert_eq!(Sample::default().dead_of(1000), 0);
        assert_eq!(Sample { read_bytes: 400, dead_bytes: 300 }.dead_of(1000), 750);
        assert_eq!(Sample { read_bytes: 1, dead_bytes: 1 }.dead_of(u64::MAX), u64::MAX);
    }
}
