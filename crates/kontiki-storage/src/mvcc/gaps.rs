//! Caches *gaps*: key ranges of a replica in which all keys are deleted. Scans that run while entries are applied skip a gap with
//! one seek.
//!
//! A replica learns its gaps from pre-scans (`Survey`), and from the ranges that applied commands have scanned or emptied. A long
//! run of deleted keys is stored as a chain of adjacent gaps, each with an upper bound on its tombstones' versions. A condition
//! that a range is unchanged since some version must find the first key deleted after that version. Thanks to the upper bounds,
//! that search skips the gaps with only older tombstones, and iterates over just one gap of the chain.
//!
//! **Invariant:** every key in a gap is absent at version [`Gap::newest`], and has no newer record in the engine. So no result
//! depends on which gaps a replica knows, and any of them may be forgotten.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound;

use kontiki_types::Version;
use kontiki_types::limits::GAPS_MAX;
use parking_lot::Mutex;

use crate::engine::{Batch, Change};
use crate::{record, schema};

/// The minimum number of tombstones for a gap (a range of deleted keys) to be worth a seek and its bookkeeping.
const TOMBSTONES_MIN: usize = 16;
/// A gap with at least this many tombstones is never evicted to save space. The gap's start and end keys take little memory
/// compared with those tombstones.
const TOMBSTONES_KEPT: usize = 256;
/// The number of tombstones at which a gap (a range of deleted keys) stops growing. Iterating over them takes about a
/// millisecond.
const TOMBSTONES_MAX: usize = 2048;

/// A range `[from, to)` of engine keys in which all keys are deleted. Neither bound falls between two versions of a key.
#[derive(Clone, Debug)]
pub(crate) struct Gap {
    pub(crate) from: Vec<u8>,
    pub(crate) to: Vec<u8>,
    /// An upper bound on the versions of its tombstones.
    pub(crate) newest: Version,
    /// The estimated number of tombstones. The gap with the fewest is forgotten first.
    pub(crate) tombstones: usize,
}

impl Gap {
    /// Returns an empty gap that starts at `bound`. A scan extends it as it passes deleted keys.
    pub(super) fn empty_at(bound: Vec<u8>) -> Self {
        Self { from: bound.clone(), to: bound, newest: Version::ZERO, tombstones: 0 }
    }

    pub(super) fn is_full(&self) -> bool {
        self.tombstones >= TOMBSTONES_MAX
    }
}

/// One replica's cache of gaps: key ranges in which all keys are deleted.
#[derive(Debug, Default)]
pub(crate) struct Gaps {
    /// The gaps, indexed by their end keys. They do not overlap.
    known: Mutex<BTreeMap<Vec<u8>, Gap>>,
    /// The ranges that the entries being applied have emptied. They become gaps when the batch is written.
    emptied: Vec<Gap>,
    /// The number of gaps that remained after the last check for surplus gaps.
    trimmed_len: usize,
}

impl Gaps {
    /// Returns the start of the gap that contains the key prefix `part`, and the end of the chain of adjacent gaps that continues
    /// from there. Considers only the gaps that have no tombstone newer than `upto`.
    pub(super) fn around(&self, part: &[u8], upto: Version) -> Option<(Vec<u8>, Vec<u8>)> {
        let known = self.known.lock();
        let later = known.range::<[u8], _>((Bound::Excluded(part), Bound::Unbounded));
        let mut chain = later.map(|(_, gap)| gap).take_while(|gap| gap.newest <= upto);
        let first = chain.next().filter(|gap| gap.from.as_slice() <= part)?;
        let mut end = &first.to;
        while let Some(next) = chain.next().filter(|next| next.from == *end) {
            end = &next.to;
        }
        Some((first.from.clone(), end.clone()))
    }

    /// Caches a run of deleted keys that a scan has found in the engine, if it is long enough or starts where a cached run ends.
    pub(super) fn add(&self, gap: Gap) {
        let mut known = self.known.lock();
        if gap.tombstones >= TOMBSTONES_MIN || known.contains_key(&gap.from) {
            insert(&mut known, gap);
        }
    }

    /// Remembers a range that the entries being applied have emptied.
    pub(crate) fn add_emptied(&mut self, gap: Gap) {
        if gap.tombstones >= TOMBSTONES_MIN {
            self.emptied.push(gap);
        }
    }

    /// Updates the cached ranges of deleted keys with the writes of a batch. Call it after the last scan that the batch's entries
    /// make.
    pub(crate) fn follow(&mut self, batch: &Batch) {
        let known = self.known.get_mut();
        self.emptied.drain(..).for_each(|gap| insert(known, gap));
        if known.is_empty() {
            return;
        }
        for change in batch.changes() {
            let (key, is_tombstone) = match change {
                Change::Put { key, value } => (key, record::is_tombstone(value)),
                Change::Delete { key } => (key, false),
            };
            let Some((part, version)) = schema::split_data(key) else { continue };
            let Some(gap) = holder(known, part) else { continue };
            if is_tombstone {
                gap.newest = gap.newest.max(version);
                continue;
            }
            gap.tombstones /= 2;
            let before = Gap { to: part.to_vec(), ..gap.clone() };
            gap.from = schema::past(part);
            if gap.from >= gap.to {
                let end = gap.to.clone();
                known.remove(&end);
            }
            if before.from < before.to {
                known.insert(before.to.clone(), before);
            }
        }
        // Evict surplus gaps only after the entries are applied, so that the entries can use every gap that their pre-scan has
        // found.
        if known.len() > self.trimmed_len.max(GAPS_MAX) {
            trim(known);
        }
        self.trimmed_len = known.len();
    }

    /// Forgets the gaps whose tombstones are all at or below a version.
    pub(crate) fn forget_upto(&mut self, version: Version) {
        self.known.get_mut().retain(|_, gap| gap.newest > version);
    }
}

fn holder<'g>(known: &'g mut BTreeMap<Vec<u8>, Gap>, part: &[u8]) -> Option<&'g mut Gap> {
    let (_, gap) = known.range_mut::<[u8], _>((Bound::Excluded(part), Bound::Unbounded)).next()?;
    (gap.from.as_slice() <= part).then_some(gap)
}

/// Inserts a gap. Where the new gap overlaps cached gaps, it replaces them, because its upper bound on the versions of the
/// tombstones may be tighter.
fn insert(known: &mut BTreeMap<Vec<u8>, Gap>, mut gap: Gap) {
    if gap.from >= gap.to {
        return;
    }
    let later = known.range::<[u8], _>((Bound::Included(gap.from.as_slice()), Bound::Unbounded));
    let touched: Vec<_> = later.take_while(|(_, other)| other.from <= gap.to).map(|(end, _)| end.clone()).collect();
    let mut neighbours = Vec::new();
    for other in touched.iter().filter_map(|end| known.remove(end)) {
        let (starts_before, ends_after) = (other.from < gap.from, other.to > gap.to);
        let tombstones = other.tombstones / if starts_before && ends_after { 2 } else { 1 };
        neighbours.extend(starts_before.then(|| Gap { to: gap.from.clone(), tombstones, ..other.clone() }));
        neighbours.extend(ends_after.then(|| Gap { from: gap.to.clone(), tombstones, ..other }));
    }
    for other in neighbours {
        let tombstones = gap.tombstones.saturating_add(other.tombstones);
        if tombstones > TOMBSTONES_MAX {
            known.insert(other.to.clone(), other);
        } else {
            gap = Gap {
                from: gap.from.min(other.from),
                to: gap.to.max(other.to),
                newest: gap.newest.max(other.newest),
                tombstones,
            };
        }
    }
    known.insert(gap.to.clone(), gap);
}

/// Evicts the gaps with the fewest tombstones, until at most `GAPS_MAX` gaps with fewer than `TOMBSTONES_KEPT` remain.
fn trim(known: &mut BTreeMap<Vec<u8>, Gap>) {
    let mut small: Vec<_> = known.values().filter(|gap| gap.tombstones < TOMBSTONES_KEPT).collect();
    small.sort_by_key(|gap| Reverse(gap.tombstones));
    let surplus: Vec<_> = small.into_iter().skip(GAPS_MAX).map(|gap| gap.to.clone()).collect();
    surplus.iter().for_each(|end| drop(known.remove(end)));
}
