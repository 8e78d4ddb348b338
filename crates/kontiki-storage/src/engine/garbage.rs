//! Measures how much space a compaction would reclaim. A range is divided into parts of some tens
//! of MiB, and the records of a part, or a sample of them, are checked against the garbage
//! collection horizons.

use kontiki_types::Fault;

use super::horizons::Sieve;
use super::sampler::{self, PAGE_BYTES, RECORD_EFFORT_BYTES, Sampler, Unit};
use super::{Cursor, Engine};
use crate::schema;

/// The sizes of the samples that are tried before a part is counted.
const DRAWS: [u64; 2] = [12, 96];
/// A part with at most this many bytes in table files for each draw is counted, because a sample
/// would cost as much.
const DRAW_BYTES: u64 = 64 * 1024;

/// A part of a range: the keys in `[from, to)` and their approximate size on disk. An empty `to`
/// means no upper bound.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    /// The inclusive start.
    pub from: Vec<u8>,
    /// The exclusive end, where the next part starts.
    pub to: Vec<u8>,
    /// Bytes on disk, excluding unflushed data.
    pub bytes: u64,
}

/// The obsolete records of a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Garbage {
    /// Their uncompressed size. It bounds the space that they take, however well the records
    /// between them compress.
    pub dead_bytes: u64,
    /// Whether every record was read.
    pub is_exact: bool,
    /// The cost of the measurement, in bytes read. Each byte takes roughly a nanosecond.
    pub effort_bytes: u64,
}

impl Garbage {
    /// Reads all records of a part, which must have an upper bound. Blocks.
    pub fn count(engine: &dyn Engine, part: &Part) -> Result<Self, Fault> {
        Self::count_with(engine, part, Sampler::new(engine, Unit::Record, 0, &|| false))
    }

    /// Samples a part until it is clear on which side of `threshold_bytes` its garbage lies, and
    /// counts it if that stays unclear. The part must have an upper bound. Each seed samples other
    /// positions. Blocks.
    pub fn estimate(
        engine: &dyn Engine,
        part: &Part,
        threshold_bytes: u64,
        seed: u64,
    ) -> Result<Self, Fault> {
        let table_bytes = engine.table_bytes(&part.from, &part.to)?;
        let mut sampler = Sampler::new(engine, Unit::Record, seed, &|| false);
        for count in DRAWS.into_iter().filter(|count| count * DRAW_BYTES < table_bytes) {
            let draws = sampler.draw(&part.from, &part.to, count)?;
            let mut dead = Vec::new();
            // An index may place a large value's bytes at some distance from its key. Such values
            // may be obsolete too.
            let mut unseen_bytes = 0;
            for draw in &draws {
                let found = sift(engine, &mut sampler, part, &draw.cell.from, &draw.cell.to)?;
                dead.push(draw.scale(found.dead_bytes));
                unseen_bytes +=
                    draw.scale(draw.cell.table_bytes.saturating_sub(2 * found.read_bytes));
            }

            let dead_bytes: u64 = dead.iter().sum();
            let margin = 2 * sampler::standard_error(&draws, &dead);
            if dead_bytes.saturating_sub(margin) >= threshold_bytes
                || dead_bytes + margin + 2 * unseen_bytes < threshold_bytes
            {
                return Ok(Self {
                    dead_bytes,
                    is_exact: false,
                    effort_bytes: sampler.effort_bytes,
                });
            }
            if sampler.effort_bytes > table_bytes / 4 {
                break;
            }
        }
        Self::count_with(engine, part, sampler)
    }

    fn count_with(
        engine: &dyn Engine,
        part: &Part,
        mut sampler: Sampler<'_>,
    ) -> Result<Self, Fault> {
        let found = sift(engine, &mut sampler, part, &part.from, &part.to)?;
        Ok(Self {
            dead_bytes: found.dead_bytes,
            is_exact: true,
            effort_bytes: sampler.effort_bytes,
        })
    }
}

/// Reads the records in `[from, to)`, and judges them as a compaction of the enclosing part would.
fn sift(
    engine: &dyn Engine,
    sampler: &mut Sampler<'_>,
    part: &Part,
    from: &[u8],
    to: &[u8],
) -> Result<Sample, Fault> {
    let mut sieve = engine.horizons().sieve();
    // If `from` lies among the versions of a key, the sieve must first see the version that makes
    // the older ones obsolete.
    if let Some(key) = schema::data_prefix(from).and_then(schema::data_key) {
        let kept = schema::Key::Data { key, version: engine.horizons().in_effect(from) }
            .encode()
            .max(part.from.clone());
        if kept.as_slice() < from {
            sampler.read(&kept, from, |cursor| {
                cursor.seek(&kept).map(|()| sieve.is_dead(cursor.key(), cursor.value()))
            })?;
        }
    }

    let mut found = Sample::default();
    let mut records = 0;
    let mut resume = Some(from.to_vec());
    while let Some(from) = resume {
        let page_end = found.read_bytes + PAGE_BYTES;
        resume = sampler.read(&from, to, |cursor| {
            cursor.seek(&from)?;
            while cursor.valid() && found.read_bytes < page_end {
                found.add(cursor, &mut sieve);
                records += 1;
                cursor.next()?;
            }
            Ok(cursor.valid().then(|| cursor.key().to_vec()))
        })?;
    }
    sampler.effort_bytes += found.read_bytes + records * RECORD_EFFORT_BYTES;
    Ok(found)
}

/// The consecutive records that were read, and how many of them are obsolete.
#[derive(Default)]
struct Sample {
    /// The bytes of the sampled keys and values.
    read_bytes: u64,
    /// How many of those bytes a compaction would drop.
    dead_bytes: u64,
}

impl Sample {
    fn add(&mut self, cursor: &dyn Cursor, sieve: &mut Sieve) {
        let bytes = sampler::record_bytes(cursor);
        self.read_bytes += bytes;
        if sieve.is_dead(cursor.key(), cursor.value()) {
            self.dead_bytes += bytes;
        }
    }
}

/// Divides `[from, to)` into parts at file boundaries. `files` lists the first key and the size of
/// each file, in order.
pub(super) fn divide(
    from: &[u8],
    to: &[u8],
    files: &[(Vec<u8>, u64)],
    part_bytes: u64,
) -> Vec<Part> {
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
        let one = |part: &Part| {
            format!(
                "{}-{}:{}",
                String::from_utf8_lossy(&part.from),
                String::from_utf8_lossy(&part.to),
                part.bytes
            )
        };
        parts.iter().map(one).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn parts_follow_each_other_and_end_where_a_file_begins() {
        assert_eq!(shown(&divide(b"a", b"z", &[], 10)), "a-z:0");
        assert_eq!(shown(&divide(b"a", b"", &files(&[("b", 4)]), 10)), "a-:4");
        assert_eq!(
            shown(&divide(
                b"a",
                b"z",
                &files(&[("b", 9), ("c", 1), ("d", 9), ("d", 5), ("e", 1)]),
                10
            )),
            "a-d:10 d-e:14 e-z:1"
        );
        // Many versions of one key can fill several files that all start with that key. No part may
        // be empty.
        assert_eq!(
            shown(&divide(b"a", b"z", &files(&[("a", 20), ("a", 20), ("b", 1)]), 10)),
            "a-b:40 b-z:1"
        );
    }
}
