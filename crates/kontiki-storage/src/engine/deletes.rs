//! Finds the ranges that have many tombstones even if no scan has come across them.
//!
//! ```text
//!   apply ─ one deleted key in 256 ─► DeleteSample ─ the GC horizon has passed it ─► probe its neighbours ─► TombstoneRanges
//! ```
//!
//! Deleted keys are sampled by their hash, so the order of the deletes cannot cause a range to be
//! missed. When the sample is full, it keeps the keys with the lowest hashes, and so stays uniform.
//! A *probe* iterates from a sampled key in both directions for as long as tombstones are dense.
//! Scattered deletes therefore cost a few reads in the background, and no compaction.

use std::collections::BTreeMap;

use kontiki_types::limits::SWEEP_TOMBSTONES_MIN;
use kontiki_types::{Fault, Version};
use parking_lot::Mutex;

use super::Cursor;
use super::tombstones::TombstoneRanges;
use crate::{record, schema};

/// One deleted key in this many is sampled. A range with just enough tombstones to be worth
/// removing then has four sampled keys on average.
const SAMPLE_ONE_IN: u64 = SWEEP_TOMBSTONES_MIN as u64 / 4;
/// The maximum size of the sample, which is a few thousand short keys.
const SAMPLE_BYTES_MAX: usize = 256 * 1024;
/// The bytes charged in addition to the length of each sampled key, and of each record that a probe
/// reads.
const OVERHEAD_BYTES: usize = 64;
/// A probe (a scan around a sampled deleted key) may step over this many live keys for each
/// tombstone that it finds. Sparser tombstones add too little to the cost of a scan to be worth a
/// compaction.
const LIVE_KEYS_PER_TOMBSTONE: usize = 4;
/// The number of live keys that a probe may step over before it finds its first tombstone.
const CREDIT_AT_START: usize = 32;
/// The maximum number of consecutive live keys that a probe steps over.
const CREDIT_MAX: usize = 1024;
/// The maximum bytes that a probe reads in each direction: a fraction of a second's work. The
/// probes of other sampled keys cover the rest of the range.
pub(super) const PROBE_BYTES_MAX: usize = 32 * 1024 * 1024;
/// The cost of a probe's seeks, as the number of bytes that could be read in the same time.
const SEEKS_BYTES: usize = 64 * 1024;

/// The hash and the key prefix of a sampled key.
pub(super) type Sampled = (u64, Vec<u8>);

/// A sample of the deleted keys whose neighbourhood has not been checked for tombstones yet. It is
/// kept only in memory.
#[derive(Debug, Default)]
pub(crate) struct DeleteSample(Mutex<Keys>);

#[derive(Debug, Default)]
struct Keys {
    /// The version of each key's newest tombstone.
    versions: BTreeMap<Sampled, Version>,
    bytes: usize,
}

fn size_of_key((_, part): &Sampled) -> usize {
    part.len() + OVERHEAD_BYTES
}

impl DeleteSample {
    /// Records that an internal key was deleted at a version.
    pub(crate) fn deleted(&self, key: &[u8], version: Version) {
        // A CRC is linear, so similar keys may agree in any few of its bits. The multiplication
        // mixes all of them.
        let hash = u64::from(crc32fast::hash(key)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        if hash > u64::MAX / SAMPLE_ONE_IN {
            return;
        }
        let sampled = (hash, schema::data_prefix_of(key));
        let bytes = size_of_key(&sampled);
        let mut keys = self.0.lock();
        // A key of a pinned (etcd-compatible) namespace can be large enough to displace all other
        // keys from the sample.
        if bytes <= SAMPLE_BYTES_MAX / 8 && keys.versions.insert(sampled, version).is_none() {
            keys.bytes += bytes;
        }
        while keys.bytes > SAMPLE_BYTES_MAX
            && let Some((highest, _)) = keys.versions.pop_last()
        {
            keys.bytes -= size_of_key(&highest);
        }
    }

    /// Returns the sampled keys whose tombstones are at or below the GC horizon, each with the
    /// version of its tombstone.
    pub(super) fn due(&self, horizon_at: impl Fn(&[u8]) -> Version) -> Vec<(Sampled, Version)> {
        let keys = self.0.lock();
        let due = keys.versions.iter().filter(|((_, part), version)| **version <= horizon_at(part));
        due.map(|(sampled, version)| (sampled.clone(), *version)).collect()
    }

    /// Removes a key from the sample after its probe, unless the key has been deleted again since
    /// `version`.
    pub(super) fn probed(&self, sampled: &Sampled, version: Version) {
        let mut keys = self.0.lock();
        if keys.versions.get(sampled) == Some(&version) {
            keys.versions.remove(sampled);
            keys.bytes -= size_of_key(sampled);
        }
    }

    /// Forgets the keys in `[from, to)`.
    pub(super) fn forget(&self, from: &[u8], to: &[u8]) {
        let mut keys = self.0.lock();
        keys.versions.retain(|(_, part), _| !(from..to).contains(&part.as_slice()));
        keys.bytes = keys.versions.keys().map(size_of_key).sum();
    }
}

/// What a probe has found in one direction.
#[derive(Default)]
struct Run {
    /// The key prefix of the farthest deleted key.
    end: Option<Vec<u8>>,
    tombstones: usize,
    read_bytes: usize,
}

/// Walks backwards and forwards from the encoded key `part`, and counts the neighbouring keys that
/// were deleted at or below the GC horizon. If there are many, adds the range that they span to
/// `ranges`. Returns whether it added the range, and the cost of the probe in bytes.
pub(super) fn probe(
    cursor: &mut dyn Cursor,
    part: &[u8],
    horizon: Version,
    ranges: &TombstoneRanges,
) -> Result<(bool, usize), Fault> {
    // Every record's key has a version after its key prefix, so this lands on the previous key.
    cursor.seek_for_prev(part)?;
    let before = follow(cursor, horizon, |cursor| cursor.prev())?;
    cursor.seek(part)?;
    let after = follow(cursor, horizon, |cursor| cursor.next())?;
    let tombstones = before.tombstones + after.tombstones;
    let is_many = tombstones >= SWEEP_TOMBSTONES_MIN;
    if is_many {
        let first = before.end.as_deref().unwrap_or(part);
        let last = after.end.as_deref().unwrap_or(part);
        ranges.report(first, &schema::past(last), horizon, tombstones);
    }
    Ok((is_many, SEEKS_BYTES + before.read_bytes + after.read_bytes))
}

/// Moves the cursor with `step`, key by key, for as long as tombstones are dense.
fn follow(
    cursor: &mut dyn Cursor,
    horizon: Version,
    step: fn(&mut dyn Cursor) -> Result<(), Fault>,
) -> Result<Run, Fault> {
    let mut run = Run::default();
    let mut credit = CREDIT_AT_START;
    let mut part = Vec::new();
    while credit > 0
        && let Some((next, _)) = schema::split_data(cursor.key())
    {
        next.clone_into(&mut part);

        // The version of the key's newest record, and whether that is a tombstone.
        let mut newest = (Version::ZERO, false);
        while let Some((_, version)) =
            schema::split_data(cursor.key()).filter(|(here, _)| *here == part)
        {
            if run.read_bytes >= PROBE_BYTES_MAX {
                return Ok(run);
            }
            newest = newest.max((version, record::is_tombstone(cursor.value())));
            run.read_bytes += cursor.key().len() + cursor.value().len() + OVERHEAD_BYTES;
            step(cursor)?;
        }

        if matches!(newest, (version, true) if version <= horizon) {
            run.end.get_or_insert_default().clone_from(&part);
            run.tombstones += 1;
            credit = CREDIT_MAX.min(credit + LIVE_KEYS_PER_TOMBSTONE);
        } else {
            credit -= 1;
        }
    }

    Ok(run)
}

#[cfg(test)]
mod tests {
    use kontiki_types::{NamespaceId, key};

    use super::*;

    #[test]
    fn a_full_sample_stays_bounded_and_keeps_old_and_new_deletes_alike() {
        let sample = DeleteSample::default();
        let deletes = 200_000;
        for number in 1..=deletes {
            sample.deleted(
                &key::internal(NamespaceId::DEFAULT, format!("{number:0600}").as_bytes()),
                Version(number),
            );
        }
        let older = sample.due(|_| Version(deletes / 2));
        let all = sample.due(|_| Version::MAX);
        let bytes: usize = all.iter().map(|(sampled, _)| size_of_key(sampled)).sum();
        assert!((SAMPLE_BYTES_MAX - 1000..=SAMPLE_BYTES_MAX).contains(&bytes), "{bytes}");
        assert!(
            (40..=60).contains(&(100 * older.len() / all.len())),
            "{} of {}",
            older.len(),
            all.len()
        );

        older.iter().for_each(|(sampled, version)| sample.probed(sampled, *version));
        assert_eq!(sample.due(|_| Version::MAX).len(), all.len() - older.len());
        sample.forget(b"\x10", b"\x11");
        assert_eq!(sample.0.lock().bytes, 0);
    }
}
