//! Learns which transactions only read. They take no turns, because writers would wait for their
//! closures. A transaction does not declare this, so the type of its closure stands for it.
//!
//! **Invariant:** a writer that is taken for a reader takes turns again once a run has reached a
//! write. If conflicts keep interrupting it earlier, a read barrier lets it get that far.

use std::any::TypeId;
use std::collections::BTreeMap;

use parking_lot::Mutex;

/// A closure counts as a reader after this many transactions in a row without a write.
const STREAK: u8 = 3;

/// For each closure of the program, the number of its latest transactions that have only read.
#[derive(Default)]
pub(crate) struct Readers(Mutex<BTreeMap<TypeId, u8>>);

impl Readers {
    /// Returns whether a closure counts as a reader. `at_first` decides that for a new one.
    pub(crate) fn contains(&self, closure: TypeId, at_first: bool) -> bool {
        *self.0.lock().entry(closure).or_insert(if at_first { STREAK } else { 0 }) == STREAK
    }

    /// Records a transaction that has ended.
    pub(crate) fn learn(&self, closure: TypeId, has_written: bool) {
        let mut streaks = self.0.lock();
        let streak = streaks.entry(closure).or_default();
        *streak = if has_written { 0 } else { STREAK.min(*streak + 1) };
    }
}
