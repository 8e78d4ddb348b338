//! A copy of the numbers that were last stored for some partitions, which threads read without
//! writing to shared memory.
//!
//! Even a read lock writes to its cache line, and so makes all threads take turns. Each slot here
//! is a sequence lock instead.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use kontiki_types::PartitionId;

/// Partitions whose ids differ by a multiple of this displace each other.
const SLOTS: usize = 128;

/// A cache in front of a locked map from partitions to numbers. Change it only while that lock is
/// held exclusively.
#[derive(Debug)]
pub(crate) struct Recent(Box<[Slot]>);

#[derive(Debug, Default)]
struct Slot {
    /// Odd while the slot is being changed.
    changes: AtomicU64,
    partition: AtomicU64,
    /// 0 stands for no number.
    number: AtomicU64,
}

impl Default for Recent {
    fn default() -> Self {
        Self((0..SLOTS).map(|_| Slot::default()).collect())
    }
}

impl Recent {
    /// Returns `None` if the map must be asked.
    #[inline]
    pub(crate) fn get(&self, partition: PartitionId) -> Option<u64> {
        let slot = self.slot(partition);
        let changes = slot.changes.load(Acquire);
        let (found, number) = (slot.partition.load(Acquire), slot.number.load(Acquire));
        let is_whole = changes.is_multiple_of(2) && slot.changes.load(Relaxed) == changes;
        (is_whole && found == partition.0 && number != 0).then_some(number)
    }

    pub(crate) fn set(&self, partition: PartitionId, number: u64) {
        let slot = self.slot(partition);
        let changes = slot.changes.load(Relaxed);
        slot.changes.store(changes + 1, Relaxed);
        slot.partition.store(partition.0, Release);
        slot.number.store(number, Release);
        slot.changes.store(changes + 2, Release);
    }

    pub(crate) fn remove(&self, partition: PartitionId) {
        self.set(partition, 0);
    }

    #[inline]
    fn slot(&self, partition: PartitionId) -> &Slot {
        &self.0[partition.0 as usize % SLOTS]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_displaced_or_removed_partition_has_no_number() {
        let recent = Recent::default();
        let [first, second] = [2, 2 + SLOTS as u64].map(PartitionId);
        recent.set(first, 7);
        assert_eq!((recent.get(first), recent.get(second)), (Some(7), None));
        recent.set(second, 8);
        assert_eq!((recent.get(first), recent.get(second)), (None, Some(8)));
        recent.remove(second);
        assert_eq!(recent.get(second), None);
    }
}
