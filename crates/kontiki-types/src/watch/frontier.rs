//! The progress of a watch: for each key, the version up to which its writes were delivered.
//!
//! Each partition advances its closed version (up to which its history is final) independently, and
//! history is read key by key, so progress varies across the key space. A frontier represents it as
//! a step function over keys. It refers to no partition, so splits and merges do not affect it.

use std::iter;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{KeyRange, Version};

/// For each internal key, the version up to which a watch has delivered its writes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Frontier {
    /// The version for the keys below the first entry of `steps`.
    first: Version,
    /// The keys at which the version changes, in order, each with the new version.
    steps: Vec<(Bytes, Version)>,
}

impl Frontier {
    /// Creates a frontier with the same version for all keys.
    pub fn even(version: Version) -> Self {
        Self { first: version, steps: Vec::new() }
    }

    /// Builds a frontier from consecutive ranges. The first range's version also applies to all
    /// keys before it, and the last range's version to all keys after it.
    pub fn of(pieces: impl IntoIterator<Item = (KeyRange, Version)>) -> Self {
        let mut pieces = pieces.into_iter().filter(|(range, _)| !range.is_empty());
        let mut joined = Self::even(pieces.next().map(|(_, version)| version).unwrap_or_default());
        for (range, version) in pieces {
            if version != joined.steps.last().map_or(joined.first, |(_, last)| *last) {
                joined.steps.push((range.start, version));
            }
        }
        joined
    }

    /// The version, if it is the same for all keys.
    pub fn as_even(&self) -> Option<Version> {
        self.steps.is_empty().then_some(self.first)
    }

    /// Returns the key of the first entry of `steps`.
    pub(super) fn first_step(&self) -> Option<&Bytes> {
        self.steps.first().map(|(start, _)| start)
    }

    /// If `steps` is empty, adds an entry at `key` that changes no version. The frontier then
    /// contains an internal key, whose prefix identifies the watched namespace.
    pub(super) fn anchor_at(&mut self, key: Bytes) {
        if self.steps.is_empty() {
            self.steps.push((key, self.first));
        }
    }

    /// Undoes [`Frontier::anchor_at`].
    pub(super) fn without_anchor(mut self) -> Self {
        if matches!(&self.steps[..], [(_, version)] if *version == self.first) {
            self.steps.clear();
        }
        self
    }

    /// The version up to which the writes of `key` were delivered.
    pub fn at(&self, key: &[u8]) -> Version {
        let after = self.steps.partition_point(|(start, _)| start.as_ref() <= key);
        after.checked_sub(1).map_or(self.first, |step| self.steps[step].1)
    }

    /// Returns the lowest version of any key.
    pub fn lowest(&self) -> Version {
        self.steps.iter().fold(self.first, |lowest, (_, version)| lowest.min(*version))
    }

    /// Returns the highest version of any key.
    pub fn highest(&self) -> Version {
        self.steps.iter().fold(self.first, |highest, (_, version)| highest.max(*version))
    }

    /// Divides a range at the keys where the frontier's version changes, and returns each piece
    /// with its version.
    pub fn pieces<'a>(
        &'a self,
        range: &'a KeyRange,
    ) -> impl Iterator<Item = (KeyRange, Version)> + 'a {
        let inside = &self.steps[self.steps.partition_point(|(start, _)| *start <= range.start)..];
        let inside = inside.iter().take_while(|(start, _)| range.contains(start));
        let starts = iter::once((&range.start, self.at(&range.start)))
            .chain(inside.clone().map(|(start, to)| (start, *to)));
        let ends = inside.map(|(start, _)| start).chain([&range.end]);
        starts
            .zip(ends)
            .map(|((start, version), end)| (KeyRange::new(start.clone(), end.clone()), version))
    }

    /// Returns a frontier with the same versions inside `range`, and no changes of version outside
    /// it.
    pub fn within(&self, range: &KeyRange) -> Self {
        Self::of(self.pieces(range))
    }

    /// Returns the frontier within `range` after the subrange `part` has advanced to `reached`.
    pub fn with(&self, range: &KeyRange, part: &KeyRange, reached: &Self) -> Self {
        let before = KeyRange::new(range.start.clone(), part.start.clone());
        let after = KeyRange::new(part.end.clone(), range.end.clone());
        // An empty end means no upper bound, so `is_empty` cannot tell whether `before` and `after`
        // are empty.
        let has_before = part.start != range.start;
        let has_after = part.end != range.end;
        let before = self.pieces(&before).filter(|_| has_before);
        Self::of(
            before.chain(reached.pieces(part)).chain(self.pieces(&after).filter(|_| has_after)),
        )
    }

    /// Returns the frontier within `range`, with every version capped at `most`.
    pub fn at_most(&self, range: &KeyRange, most: Version) -> Self {
        Self::of(self.pieces(range).map(|(piece, version)| (piece, version.min(most))))
    }

    /// Returns the frontier within `range` that has, for each key, the higher of its versions in
    /// `self` and in `least`.
    pub fn at_least(&self, range: &KeyRange, least: &Self) -> Self {
        let mut raised = Vec::new();
        for (part, least) in least.pieces(range) {
            raised.extend(self.pieces(&part).map(|(piece, version)| (piece, version.max(least))));
        }
        Self::of(raised)
    }

    /// Returns whether `steps` is sorted by key, which may not hold for a frontier decoded from
    /// external bytes.
    pub(super) fn is_in_order(&self) -> bool {
        self.steps.is_sorted_by(|(one, _), (next, _)| one < next)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const KEYS: u8 = 8;

    /// Builds a range of one-byte keys. `to == KEYS` means no upper bound.
    fn range(from: u8, to: u8) -> KeyRange {
        KeyRange::new(vec![from], if to == KEYS { vec![] } else { vec![to] })
    }

    proptest! {
        #[test]
        fn it_is_a_table_of_versions_by_key(
            changes in prop::collection::vec((0..KEYS, 0..KEYS, 0..4_u64), 0..12),
            most in 0..4_u64
        ) {
            let whole = range(0, KEYS);
            let mut table = [Version::ZERO; KEYS as usize];
            let mut frontier = Frontier::default();
            for (one, other, version) in changes {
                let (from, to) = (one.min(other), one.max(other) + 1);
                frontier =
                    frontier.with(&whole, &range(from, to), &Frontier::even(Version(version)));
                table[from as usize..to as usize].fill(Version(version));
                let inside = frontier.within(&range(from, to));
                prop_assert_eq!(inside.as_even(), Some(Version(version)));
            }
            let capped = frontier.at_most(&whole, Version(most));
            let upper_half = Frontier::of([
                (range(0, KEYS / 2), Version::ZERO),
                (range(KEYS / 2, KEYS), Version(most)),
            ]);
            let raised = frontier.at_least(&whole, &upper_half);
            for (key, version) in (0..).zip(table) {
                prop_assert_eq!(raised.at(&[key]), version.max(upper_half.at(&[key])));
                prop_assert_eq!(
                    (frontier.at(&[key]), capped.at(&[key, 7])),
                    (version, version.min(Version(most)))
                );
            }
            prop_assert_eq!(
                (Some(&frontier.lowest()), Some(&frontier.highest())),
                (table.iter().min(), table.iter().max())
            );
            prop_assert_eq!(
                frontier.steps.len(),
                table.windows(2).filter(|two| two[0] != two[1]).count()
            );
        }
    }
}
