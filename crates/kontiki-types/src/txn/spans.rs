//! Sets of keys, for locks.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{Condition, KeyRange, Op};

/// A set of keys, as sorted, non-empty ranges that neither overlap nor adjoin.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spans(Vec<KeyRange>);

impl FromIterator<KeyRange> for Spans {
    fn from_iter<I: IntoIterator<Item = KeyRange>>(ranges: I) -> Self {
        let mut ranges: Vec<_> = ranges.into_iter().filter(|range| !range.is_empty()).collect();
        ranges.sort_unstable_by(|a, b| a.start.cmp(&b.start));
        ranges.dedup_by(|next, last| {
            let touches = last.end.is_empty() || next.start <= last.end;
            if touches && !last.contains_range(next) {
                last.end = next.end.clone();
            }
            touches
        });
        Self(ranges)
    }
}

impl Spans {
    /// The ranges, in order.
    pub fn ranges(&self) -> &[KeyRange] {
        &self.0
    }

    /// Returns whether the two sets have a key in common. Takes one binary search per range of the
    /// smaller set.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.first_common(other).is_some()
    }

    /// Returns the lowest key that the two sets have in common.
    pub fn first_common<'a>(&'a self, other: &'a Self) -> Option<&'a Bytes> {
        let (few, many) =
            if self.0.len() <= other.0.len() { (&self.0, &other.0) } else { (&other.0, &self.0) };
        few.iter().find_map(|range| {
            let first =
                many.partition_point(|other| !other.end.is_empty() && other.end <= range.start);
            let other =
                many.get(first).filter(|other| range.end.is_empty() || other.start < range.end)?;
            Some(Ord::max(&range.start, &other.start))
        })
    }
}

/// Returns the keys that a write changes whatever versions and values they have. Writes that
/// compete for such a key all succeed, one after another, whereas the first of them fails the
/// conditions of all those that compare it.
pub fn blind_writes<'a>(
    conditions: impl Iterator<Item = &'a Condition<Bytes>>,
    ops: impl Iterator<Item = &'a Op<Bytes>>,
) -> Vec<KeyRange> {
    let compared: Spans = conditions
        .filter(|condition| !matches!(condition, Condition::Exists { .. }))
        .map(Condition::span)
        .collect();
    ops.map(Op::span).filter(|span| !compared.overlaps(&Spans(vec![span.clone()]))).collect()
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn ranges() -> impl Strategy<Value = Vec<KeyRange>> {
        vec(
            (vec(0..6_u8, 0..3), vec(0..6_u8, 0..3))
                .prop_map(|(start, end)| KeyRange::new(start, end)),
            0..5,
        )
    }

    proptest! {
        #[test]
        fn sets_overlap_if_any_two_of_their_ranges_do(a in ranges(), b in ranges()) {
            let expected = a.iter().any(|a| b.iter().any(|b| a.overlaps(b)));
            let common = a
                .iter()
                .flat_map(|a| b.iter().filter(|b| a.overlaps(b)).map(|b| a.intersect(b).start))
                .min();
            let (a, b) = (Spans::from_iter(a), Spans::from_iter(b));
            prop_assert_eq!(a.overlaps(&b), expected);
            prop_assert_eq!(a.first_common(&b), common.as_ref());
        }
    }
}
