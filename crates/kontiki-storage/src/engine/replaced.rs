//! Keeps the records of a replaced range from deciding what a compaction drops.
//!
//! An installation replaces a range with a range tombstone, which hides the old records from reads
//! but leaves them on disk. RocksDB shows them to the compaction filter, mixed with the live ones.
//! If they belong to another history, such as that of a diverged replica, one of them can pass for
//! a newer version of a live key. Conversely, a live record can pass for a newer version of one
//! that an older view still reads.
//!
//! ```text
//!   open ─────── all data ────────┐
//!   install ──── its ranges ──────┴─► Replaced ─► the filter ignores these spans
//!   the tables' range tombstones ──── narrow ───┘
//! ```
//!
//! So the filter drops nothing where a range tombstone may exist. RocksDB keeps a range tombstone
//! for as long as a record that it covers exists, or a view that is older than it. A compaction
//! that removes the tombstone thus leaves the obsolete versions to the next one.
//!
//! **Invariant:** the spans cover every range tombstone in the data. They are derived from the
//! tables and not stored, so this holds after a crash, and for the tables of every release.

use std::sync::Arc;

use kontiki_types::KeyRange;
use parking_lot::Mutex;

use super::stage::Bounds;
use crate::schema;

/// A set of engine keys: ranges in ascending order, which are not empty and do not touch.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Spans(Vec<Bounds>);

impl FromIterator<Bounds> for Spans {
    fn from_iter<I: IntoIterator<Item = Bounds>>(ranges: I) -> Self {
        let mut ranges: Vec<_> = ranges.into_iter().filter(|(from, to)| from < to).collect();
        ranges.sort_unstable();

        let mut spans: Vec<Bounds> = Vec::new();
        for (from, to) in ranges {
            match spans.last_mut() {
                Some((_, end)) if to <= *end => {}
                Some((_, end)) if from <= *end => *end = to,
                _ => spans.push((from, to)),
            }
        }
        Self(spans)
    }
}

impl Spans {
    fn all_data() -> Self {
        Self(vec![schema::data(&KeyRange::all())])
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        let next = self.0.partition_point(|(_, end)| end.as_slice() <= key);
        self.0.get(next).is_some_and(|(start, _)| start.as_slice() <= key)
    }

    /// Returns the parts that lie in `[from, to)`. An empty `to` means no upper bound.
    pub(super) fn within(&self, from: &[u8], to: &[u8]) -> Self {
        let first = self.0.partition_point(|(_, end)| end.as_slice() <= from);
        let overlapping =
            self.0[first..].iter().take_while(|(start, _)| to.is_empty() || start.as_slice() < to);
        let clip = |(start, end): &Bounds| {
            let end = if to.is_empty() { end.as_slice() } else { end.as_slice().min(to) };
            (start.as_slice().max(from).to_vec(), end.to_vec())
        };
        overlapping.map(clip).collect()
    }

    #[cfg(feature = "rocksdb")]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn intersection(&self, other: &Self) -> Self {
        other.0.iter().flat_map(|(from, to)| self.within(from, to).0).collect()
    }
}

/// The spans of an engine's data that may hold replaced records. Until the tables have been
/// examined, that is all data.
#[derive(Debug)]
pub(super) struct Replaced(Mutex<Arc<Spans>>);

impl Default for Replaced {
    fn default() -> Self {
        Self(Mutex::new(Arc::new(Spans::all_data())))
    }
}

impl Replaced {
    pub(super) fn spans(&self) -> Arc<Spans> {
        Arc::clone(&self.0.lock())
    }

    /// Adds the ranges that are about to be replaced.
    pub(super) fn add(&self, ranges: &[Bounds]) {
        let mut spans = self.0.lock();
        let joint: Spans = spans.0.iter().chain(ranges).cloned().collect();
        *spans = Arc::new(joint.intersection(&Spans::all_data()));
    }

    /// Forgets what is known about the tables.
    pub(super) fn reset(&self) {
        *self.0.lock() = Arc::new(Spans::all_data());
    }

    /// Keeps only the spans in which range tombstones `remain`. The caller has read `before` and
    /// listed the tables while no installation was in progress. If one has begun since, the list
    /// lacks its tables, and nothing changes.
    pub(super) fn narrow(&self, before: &Arc<Spans>, remain: &Spans) {
        let narrowed = before.intersection(remain);
        let mut spans = self.0.lock();
        if Arc::ptr_eq(&spans, before) && narrowed != **before {
            *spans = Arc::new(narrowed);
        }
    }

    /// Compacts `[from, to)` with `pass`, and once more if that has removed range tombstones there.
    /// `narrow` examines the tables.
    pub(super) fn compact(&self, from: &[u8], to: &[u8], narrow: impl Fn(), pass: impl Fn()) {
        narrow();
        let before = self.spans().within(from, to);
        pass();

        narrow();
        if self.spans().within(from, to) != before {
            pass();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ranges(bounds: &[(u8, u8)]) -> Vec<Bounds> {
        bounds.iter().map(|(from, to)| (vec![0x10, *from], vec![0x10, *to])).collect()
    }

    fn spans(bounds: &[(u8, u8)]) -> Spans {
        ranges(bounds).into_iter().collect()
    }

    #[test]
    fn spans_are_a_set_of_keys() {
        let set = spans(&[(6, 8), (1, 3), (3, 4), (2, 3), (5, 5)]);
        assert_eq!(set.0, ranges(&[(1, 4), (6, 8)]));
        assert_eq!(
            Vec::from_iter((0..9).filter(|key| set.contains(&[0x10, *key]))),
            [1, 2, 3, 6, 7]
        );
        assert_eq!(set.within(&[0x10, 2], b""), spans(&[(2, 4), (6, 8)]));
        assert_eq!(set.intersection(&spans(&[(0, 1), (3, 7)])), spans(&[(3, 4), (6, 7)]));
    }

    #[test]
    fn a_list_of_tables_from_before_an_installation_narrows_nothing() {
        let replaced = Replaced::default();
        replaced.narrow(&replaced.spans(), &spans(&[(1, 5)]));

        let before = replaced.spans();
        replaced.add(&ranges(&[(2, 3)]));
        replaced.narrow(&before, &Spans::default());
        assert_eq!(*replaced.spans(), spans(&[(1, 5)]));
    }
}
