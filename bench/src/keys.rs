//! The keys of a cluster under load: which exist, and which are new.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};

pub use crate::distribution::{Chooser, Distribution};
use crate::workload::{key, mix};
use bytes::Bytes;

/// All keys that the callers of a cluster share.
pub struct Keyspace {
    loaded: u64,
    value_bytes: usize,
    /// The loaded keys in key order, for scans. The first scan builds this list, because millions
    /// of keys take gigabytes.
    ordered: OnceLock<Vec<Bytes>>,
    taken: AtomicU64,
    written: Mutex<Written>,
}

/// The numbers of the keys that have been written: all numbers less than `below`, and those in
/// `above`.
struct Written {
    below: u64,
    above: BTreeSet<u64>,
}

impl Keyspace {
    /// Creates a keyspace that starts with `loaded` keys, each with a value of `value_bytes` bytes.
    /// The caller must write these keys to the store.
    pub fn new(loaded: u64, value_bytes: usize) -> Self {
        let written = Mutex::new(Written { below: loaded, above: BTreeSet::new() });
        Self {
            loaded,
            value_bytes,
            ordered: OnceLock::new(),
            taken: AtomicU64::new(loaded),
            written,
        }
    }

    /// Returns the number of keys that exist from the start.
    pub fn loaded(&self) -> u64 {
        self.loaded
    }

    /// Returns the size of every value in bytes.
    pub fn value_bytes(&self) -> usize {
        self.value_bytes
    }

    /// Returns the start and end key of a range that holds `rows` loaded keys. `rows` must be less
    /// than the number of loaded keys.
    pub fn range(&self, chosen: u64, rows: usize) -> (Bytes, Bytes) {
        // Hash the choice, so that popular ranges are spread over the key space like popular keys.
        let ordered = self.ordered();
        let from = (mix(chosen) % (ordered.len() - rows) as u64) as usize;
        (ordered[from].clone(), ordered[from + rows].clone())
    }

    fn ordered(&self) -> &[Bytes] {
        self.ordered.get_or_init(|| {
            let mut ordered: Vec<Bytes> = (0..self.loaded).map(key).collect();
            ordered.sort_unstable();
            ordered
        })
    }

    /// Reserves the number of a new key, which the caller then writes.
    pub fn insert(&self) -> u64 {
        self.taken.fetch_add(1, Ordering::Relaxed)
    }

    /// Records that the new key with number `n` has been written.
    pub fn inserted(&self, n: u64) {
        let mut written = self.written.lock().unwrap_or_else(PoisonError::into_inner);
        written.above.insert(n);
        let mut next = written.below;
        while written.above.remove(&next) {
            next += 1;
        }
        written.below = next;
    }

    /// Returns a number below which all keys have been written.
    pub fn below(&self) -> u64 {
        self.written.lock().unwrap_or_else(PoisonError::into_inner).below
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn popular_ranges_are_not_neighbours_and_hold_their_rows() {
        let keyspace = Keyspace::new(5000, 256);
        let starts: Vec<Bytes> = (0..4).map(|chosen| keyspace.range(chosen, 100).0).collect();
        let first_bytes: BTreeSet<u8> = starts.iter().map(|start| start[0]).collect();
        assert_eq!(first_bytes.len(), starts.len(), "{first_bytes:?}");
        let (from, end) = keyspace.range(7, 100);
        assert_eq!(
            keyspace.ordered().iter().filter(|key| **key >= from && **key < end).count(),
            100
        );
    }

    #[test]
    fn an_inserted_key_is_read_only_when_all_before_it_are_there() {
        let keyspace = Keyspace::new(10, 256);
        assert_eq!([keyspace.insert(), keyspace.insert(), keyspace.insert()], [10, 11, 12]);
        keyspace.inserted(11);
        assert_eq!(keyspace.below(), 10, "10 is still under way");
        keyspace.inserted(10);
        assert_eq!(keyspace.below(), 12);
    }
}
