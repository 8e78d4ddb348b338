//! Records what a closure has learned through the client, instead of through its transaction. A confirmed replica or a snapshot
//! could otherwise answer the transaction's next read with something older.

use bytes::Bytes;
use kontiki_types::txn::{ReadRange, Spans, Txn};
use kontiki_types::{Condition, KeyRange, Op, Version};

/// The replies that one run has received through the client.
#[derive(Default)]
pub(super) struct Observed {
    /// An upper bound on the writes that they reflect.
    newest: Version,
    /// The version of the run's snapshot.
    snapshot: Option<Version>,
    /// The keys that they may show in a later state than the snapshot does.
    newer: Vec<KeyRange>,
}

impl Observed {
    pub(super) fn new(snapshot: Option<Version>) -> Self {
        Self { snapshot, ..Self::default() }
    }

    /// Records a reply about some keys, which reflects no write above `newest`.
    pub(super) fn add(&mut self, newest: Version, keys: impl Iterator<Item = KeyRange>) {
        self.newest = self.newest.max(newest);
        if self.snapshot.is_some_and(|snapshot| snapshot < newest) {
            self.newer.extend(keys);
        }
    }

    /// Records the outcome of a write. Even one that changes nothing reveals something about its keys.
    pub(super) fn add_write(&mut self, newest: Version, txn: &Txn) {
        let ops = txn.write.ops.iter().chain(txn.otherwise.iter().flatten());
        self.add(newest, txn.write.conditions.iter().map(Condition::span).chain(ops.map(affected)));
    }

    /// Returns an upper bound on the writes that were observed since the last call.
    pub(super) fn take_newest(&mut self) -> Version {
        std::mem::take(&mut self.newest)
    }

    /// Returns the parts of `wanted` that may have been observed in a later state than the snapshot's.
    pub(super) fn doubtful(&self, wanted: impl IntoIterator<Item = KeyRange>) -> Vec<ReadRange> {
        let Some(since) = self.snapshot else { return Vec::new() };

        let mut shared = Vec::new();
        for range in wanted {
            shared.extend(self.newer.iter().filter(|newer| newer.overlaps(&range)).map(|newer| newer.intersect(&range)));
        }
        Spans::from_iter(shared).ranges().iter().map(|range| ReadRange { range: range.clone(), since }).collect()
    }
}

/// Returns the keys that an operation may change. A revoked lease takes its keys with it, wherever they are.
fn affected(op: &Op<Bytes>) -> KeyRange {
    if matches!(op, Op::End { .. }) { KeyRange::all() } else { op.span() }
}
