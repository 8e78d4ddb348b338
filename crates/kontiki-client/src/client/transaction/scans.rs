//! Remembers what one run has scanned: the ranges for its commit, and the rows for its later gets.
//! All keys are internal keys.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use kontiki_types::txn::ReadRange;
use kontiki_types::{KeyRange, PartitionMap, Row, Version, limits};

use crate::client::keys::user;

/// The most memory that a run uses for scanned rows. It reads any further rows again, if it needs
/// them.
const KEPT_BYTES_MAX: usize = 16 * 1024 * 1024;

#[derive(Default)]
pub(super) struct Scans {
    /// The read set, by the start of each piece. The pieces do not overlap.
    pieces: BTreeMap<Bytes, Piece>,
    kept_bytes: usize,
}

/// The part of a page that no earlier page has covered.
struct Piece {
    read: ReadRange,
    rows: usize,
    /// Its stored rows, in ascending order, if they are kept.
    kept: Option<Vec<Row>>,
}

impl Scans {
    pub(super) fn len(&self) -> usize {
        self.pieces.len()
    }

    pub(super) fn reads(&self) -> impl Iterator<Item = &ReadRange> {
        self.pieces.values().map(|piece| &piece.read)
    }

    pub(super) fn versions_mut(&mut self) -> impl Iterator<Item = &mut Version> {
        self.pieces.values_mut().map(|piece| &mut piece.read.since)
    }

    /// Adds a page with its stored rows, which are in either order. What an earlier page has
    /// covered keeps that page's version.
    pub(super) fn add(&mut self, read: &ReadRange, rows: &[Row], has_values: bool) {
        let mut rows = Vec::from_iter(rows);
        rows.sort_by_key(|row| &row.key);

        // The rows share one buffer, so keeping some of them keeps all.
        let size = |row: &&Row| size_of::<Row>() + row.key.len() + row.value.len();
        let kept_bytes = self.kept_bytes + rows.iter().map(size).sum::<usize>();
        let is_kept = has_values && kept_bytes <= KEPT_BYTES_MAX;

        for range in self.gaps(&read.range) {
            let inside = &rows[rows.partition_point(|row| row.key < range.start)..];
            let inside = &inside[..inside.partition_point(|row| range.contains(&row.key))];
            let kept = is_kept.then(|| inside.iter().copied().cloned().collect());
            let read = ReadRange { range, since: read.since };
            self.pieces.insert(read.range.start.clone(), Piece { read, rows: inside.len(), kept });
            if is_kept {
                self.kept_bytes = kept_bytes;
            }
        }
    }

    /// Returns the parts of a range that have not been scanned.
    fn gaps(&self, range: &KeyRange) -> Vec<KeyRange> {
        let first =
            self.piece_at(&range.start).map_or(&range.start, |piece| &piece.read.range.start);
        let following = self.pieces.range::<Bytes, _>(first..).map(|(_, piece)| &piece.read.range);
        let scanned =
            following.take_while(|scanned| range.end.is_empty() || scanned.start < range.end);

        let mut gaps = Vec::new();
        let mut left = range.clone();
        for scanned in scanned.filter(|scanned| scanned.overlaps(range)) {
            if left.start < scanned.start {
                gaps.push(KeyRange::new(left.start.clone(), scanned.start.clone()));
            }
            if scanned.end.is_empty() {
                return gaps;
            }
            left.start = scanned.end.clone();
        }

        gaps.extend((!left.is_empty()).then_some(left));
        gaps
    }

    /// Drops the rows. The read set stays.
    pub(super) fn forget_rows(&mut self) {
        self.pieces.values_mut().for_each(|piece| piece.kept = None);
        self.kept_bytes = 0;
    }

    /// Returns what a get of the key would return, and the version of that read, if the rows around
    /// the key are kept.
    pub(super) fn get(&self, key: &Bytes) -> Option<(Option<Row>, Version)> {
        let Piece { read, kept, .. } = self.piece_at(key)?;
        let rows = kept.as_ref()?;
        let found = rows.binary_search_by(|row| row.key.cmp(key)).ok();
        Some((found.map(|at| Row { key: user(key), ..rows[at].clone() }), read.since))
    }

    /// Returns the version after which the commit's range conditions notice any write to the key.
    pub(super) fn since(&self, key: &[u8]) -> Option<Version> {
        self.piece_at(key).map(|piece| piece.read.since)
    }

    fn piece_at(&self, key: &[u8]) -> Option<&Piece> {
        let mut before = self.pieces.range::<[u8], _>((Bound::Unbounded, Bound::Included(key)));
        before.next_back().map(|(_, piece)| piece).filter(|piece| piece.read.range.contains(key))
    }

    /// Returns the read set as few ranges, each small enough for a condition at any cluster level.
    ///
    /// Joined pieces get the lower version. That causes no conflict by itself, because the run has
    /// either validated the older piece or found the newer one unchanged. The versions of different
    /// partitions have no such relation.
    pub(super) fn joined(&self, map: &PartitionMap) -> Vec<ReadRange> {
        let mut pieces: Vec<_> =
            self.pieces.values().map(|piece| (piece.read.clone(), piece.rows)).collect();
        pieces.dedup_by(|(next, next_rows), (last, rows)| {
            let joins = last.range.end == next.range.start
                && *rows + *next_rows <= limits::CONDITION_RANGE_KEYS_MAX
                && map.index_of(&last.range.start) == map.index_of(&next.range.start);
            if joins {
                last.range.end = next.range.end.clone();
                last.since = last.since.min(next.since);
                *rows += *next_rows;
            }
            joins
        });
        pieces.into_iter().map(|(read, _)| read).collect()
    }
}

#[cfg(test)]
mod tests {
    use kontiki_types::{NamespaceId, key};

    use super::*;

    fn name(number: u8) -> Bytes {
        key::internal(NamespaceId::DEFAULT, &[number])
    }

    /// Every sequence of three scans over five keys, of which the even ones exist.
    #[test]
    fn each_scanned_key_is_known_with_its_first_version_and_counted_once() {
        let spans: Vec<_> =
            (0..5).flat_map(|start| (start + 1..=5).map(move |end| start..end)).collect();
        for choice in 0..spans.len().pow(3) {
            let chosen =
                [0, 1, 2].map(|at| spans[choice / spans.len().pow(at) % spans.len()].clone());
            let mut scans = Scans::default();
            for (version, span) in (1..).zip(chosen.clone()) {
                let range = KeyRange::new(name(span.start), name(span.end));
                let stored = span.rev().filter(|number| number % 2 == 0);
                let rows: Vec<_> = stored
                    .map(|number| Row { key: name(number), value: "".into(), version: Version(1) })
                    .collect();
                scans.add(&ReadRange { range, since: Version(version) }, &rows, true);
            }

            let mut rows = 0;
            for number in 0..6 {
                let first = chosen.iter().position(|span| span.contains(&number));
                let expected = first.map(|at| (number % 2 == 0, Version(at as u64 + 1)));
                assert_eq!(
                    scans.get(&name(number)).map(|(row, since)| (row.is_some(), since)),
                    expected,
                    "{chosen:?}"
                );
                assert_eq!(
                    scans.reads().filter(|read| read.range.contains(&name(number))).count(),
                    first.iter().len()
                );
                rows += usize::from(first.is_some() && number % 2 == 0);
            }
            assert_eq!(
                scans.pieces.values().map(|piece| piece.rows).sum::<usize>(),
                rows,
                "{chosen:?}"
            );
        }
    }
}
