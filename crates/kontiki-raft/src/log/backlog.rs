//! Tracks the apply backlog, per group and for the whole node: the bytes of entries that are in the
//! log but not yet applied. Flow control (`node/appends.rs`) keeps the backlog short, because a new
//! leader serves nothing until it has applied its own backlog.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The totals over all groups of a node.
#[derive(Default)]
pub(crate) struct NodeBacklog {
    bytes: AtomicU64,
    appended_bytes: AtomicU64,
}

impl NodeBacklog {
    /// Returns the bytes that are appended but not yet applied.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns the bytes appended since the node started.
    pub(crate) fn appended_bytes(&self) -> u64 {
        self.appended_bytes.load(Ordering::Relaxed)
    }
}

/// The backlog of one group. It counts toward the node's backlog until it is dropped.
pub(crate) struct Backlog {
    node: Arc<NodeBacklog>,
    /// The index and size of each entry, in order.
    entries: VecDeque<(u64, u64)>,
    bytes: u64,
}

impl Backlog {
    pub(crate) fn new(node: Arc<NodeBacklog>) -> Self {
        Self { node, entries: VecDeque::new(), bytes: 0 }
    }

    /// Returns the bytes that this group has appended but not yet applied.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Counts an appended entry.
    pub(crate) fn push(&mut self, index: u64, bytes: u64) {
        self.entries.push_back((index, bytes));
        self.bytes += bytes;
        self.node.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.node.appended_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Removes the entries before `next`, which were applied or replaced by a snapshot.
    pub(crate) fn remove_before(&mut self, next: u64) {
        let count = self.entries.partition_point(|(index, _)| *index < next);
        let bytes = self.entries.drain(..count).map(|(_, bytes)| bytes).sum();
        self.release(bytes);
    }

    /// Removes the entries from `first` on, which were truncated.
    pub(crate) fn remove_from(&mut self, first: u64) {
        let count = self.entries.partition_point(|(index, _)| *index < first);
        let bytes = self.entries.drain(count..).map(|(_, bytes)| bytes).sum();
        self.release(bytes);
    }

    fn release(&mut self, bytes: u64) {
        self.bytes -= bytes;
        self.node.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}

impl Drop for Backlog {
    fn drop(&mut self) {
        self.release(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_count_until_they_are_applied_truncated_or_dropped() {
        let node = Arc::new(NodeBacklog::default());
        let mut one = Backlog::new(node.clone());
        let mut other = Backlog::new(node.clone());
        (1..=5).for_each(|index| one.push(index, 10));
        other.push(1, 7);
        one.remove_before(3);
        assert_eq!((one.bytes(), node.bytes()), (30, 37));
        one.remove_from(5);
        assert_eq!((one.bytes(), node.bytes()), (20, 27));
        drop(one);
        assert_eq!((node.bytes(), node.appended_bytes()), (7, 57));
    }
}
