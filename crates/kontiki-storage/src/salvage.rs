//! Works out which keys are affected when records of the engine or entries of the log are lost, and
//! makes the rest readable.
//!
//! ```text
//!   only data records are lost ─► the replicas replay their logs as usual ─► `Divergence`: which writes may turn out otherwise?
//!   other records are lost too ─► `Redo` repeats the unconditional writes ─► `adopt_records` gives the data new replicas
//! ```
//!
//! **Invariant:** a key that is not reported as affected has its newest acknowledged value. The one
//! exception is a transaction whose locks are lost with the replicas' records.

mod adoption;
mod divergence;
mod redo;

use std::ops::RangeInclusive;

use bytes::Bytes;
use kontiki_types::txn::Spans;
use kontiki_types::{KeyRange, key};

pub use self::adoption::{Namespaces, adopt_records, applied_index, descriptor};
pub use self::divergence::Divergence;
pub use self::redo::Redo;
use crate::schema;

/// The most ranges that are reported for single writes. Beyond that, neighbours are joined, so that
/// the list stays readable.
const WRITTEN_RANGES_MAX: usize = 200;

/// Returns whether a range of engine keys holds nothing but data records.
pub fn is_data(gap: &RangeInclusive<Vec<u8>>) -> bool {
    let (from, to) = schema::data(&KeyRange::all());
    from <= *gap.start() && *gap.end() < to
}

/// Returns the internal keys that may have a data record in a range of engine keys.
pub fn keys_of(gap: &RangeInclusive<Vec<u8>>) -> Option<KeyRange> {
    let (from, to) = schema::data(&KeyRange::all());
    if *gap.end() < from || to <= *gap.start() {
        return None;
    }

    // Any version of the keys at both ends may be among the lost ones.
    let key_at = |bound: &[u8]| schema::data_prefix(bound).and_then(schema::data_key);
    let end = key_at(gap.end()).map_or_else(Bytes::new, |last| key::successor(&last));
    Some(KeyRange::new(key_at(gap.start()).unwrap_or_default(), end))
}

/// Returns the union of some ranges, as disjoint ranges in key order.
pub fn union(ranges: Vec<KeyRange>) -> Vec<KeyRange> {
    Spans::from_iter(ranges).ranges().to_vec()
}

/// Returns a limited number of ranges that cover the given ones.
fn summary(written: Vec<KeyRange>) -> Vec<KeyRange> {
    let written = union(written);
    let runs = written.chunks(written.len().div_ceil(WRITTEN_RANGES_MAX).max(1));
    runs.filter_map(|run| Some(KeyRange::new(run.first()?.start.clone(), run.last()?.end.clone())))
        .collect()
}

#[cfg(test)]
mod tests;
