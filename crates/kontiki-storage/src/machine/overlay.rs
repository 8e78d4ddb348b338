//! The overlay holds the writes of the entries being applied, which are not in the engine yet.
//! Conditions, deletes and range deletes consult the overlay before the engine. The overlay borrows
//! from the entries where possible, and stays empty if the entries hold only blind puts.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use kontiki_types::{KeyRange, Version};

use crate::mvcc::{Flags, Kind};

/// The newest state of a key that was written in the current batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Pending<'e> {
    pub(super) version: Version,
    /// `None` for a delete.
    pub(super) value: Option<Cow<'e, [u8]>>,
    pub(super) flags: Flags,
}

/// The writes of the current apply that are not in the engine yet.
#[derive(Debug)]
pub(super) struct Overlay<'e> {
    /// Keys are borrowed from entries, or owned where a range delete found them in the engine.
    keys: BTreeMap<Cow<'e, [u8]>, Pending<'e>>,
    kept: bool,
}

impl<'e> Overlay<'e> {
    /// Creates an empty overlay. If `kept` is `false`, the overlay stores nothing, which suffices
    /// if no command will read it.
    pub(super) fn new(kept: bool) -> Self {
        Self { keys: BTreeMap::new(), kept }
    }

    pub(super) fn insert(&mut self, key: Cow<'e, [u8]>, pending: Pending<'e>) {
        if self.kept {
            self.keys.insert(key, pending);
        }
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&Pending<'e>> {
        self.keys.get(key)
    }

    /// The keys of a range, in order, with their records.
    pub(super) fn range(
        &self,
        range: &KeyRange,
    ) -> impl Iterator<Item = (Bytes, Version, Kind)> + use<'_, 'e> {
        let end = if range.end.is_empty() {
            Bound::Unbounded
        } else {
            Bound::Excluded(range.end.to_vec())
        };
        let bounds = (Bound::Included(range.start.to_vec()), end);
        // `BTreeMap::range` panics on a range whose ends are out of order.
        let entries = (!range.is_empty()).then(|| {
            self.keys.range::<[u8], _>((
                bounds.0.as_ref().map(Vec::as_slice),
                bounds.1.as_ref().map(Vec::as_slice),
            ))
        });
        entries.into_iter().flatten().map(|(key, pending)| {
            (
                Bytes::copy_from_slice(key),
                pending.version,
                if pending.value.is_some() { Kind::Put } else { Kind::Delete },
            )
        })
    }
}
