//! Divides the memory for cached log entries among the groups of a node. A group may cache up to
//! its own limit while the node's total has room, and an equal share of the total otherwise.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use kontiki_types::limits::LOG_CACHE_BYTES_PER_GROUP;

/// The total size of the cached entries of all groups of a node.
pub(crate) struct CacheTotal {
    bytes_max: AtomicUsize,
    bytes: AtomicUsize,
    groups: AtomicUsize,
}

impl Default for CacheTotal {
    fn default() -> Self {
        Self { bytes_max: usize::MAX.into(), bytes: 0.into(), groups: 0.into() }
    }
}

impl CacheTotal {
    pub(crate) fn set_bytes_max(&self, bytes: usize) {
        self.bytes_max.store(bytes, Relaxed);
    }
}

/// One group's share of the node's cache of log entries.
pub(crate) struct CacheShare {
    total: Arc<CacheTotal>,
    bytes: AtomicUsize,
}

impl CacheShare {
    pub(crate) fn new(total: Arc<CacheTotal>) -> Self {
        total.groups.fetch_add(1, Relaxed);
        Self { total, bytes: 0.into() }
    }

    /// Returns how many bytes the group may cache now.
    pub(crate) fn bytes_max(&self) -> usize {
        let CacheTotal { bytes_max, bytes, groups } = &*self.total;
        let most = bytes_max.load(Relaxed);
        let of_others = bytes.load(Relaxed).saturating_sub(self.bytes.load(Relaxed));
        most.saturating_sub(of_others)
            .max(most / groups.load(Relaxed).max(1))
            .min(LOG_CACHE_BYTES_PER_GROUP)
    }

    /// Records how many bytes the group caches now.
    pub(crate) fn note(&self, bytes: usize) {
        // If the cache has shrunk, the addition wraps around and acts as a subtraction.
        self.total.bytes.fetch_add(bytes.wrapping_sub(self.bytes.swap(bytes, Relaxed)), Relaxed);
    }
}

impl Drop for CacheShare {
    fn drop(&mut self) {
        self.note(0);
        self.total.groups.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_gets_what_the_others_leave_and_at_least_an_equal_share() {
        let total = Arc::new(CacheTotal::default());
        let first = CacheShare::new(total.clone());
        let second = CacheShare::new(total.clone());
        assert_eq!(first.bytes_max(), LOG_CACHE_BYTES_PER_GROUP);
        total.set_bytes_max(1000);
        first.note(900);
        assert_eq!((first.bytes_max(), second.bytes_max()), (1000, 500));
        second.note(400);
        assert_eq!(first.bytes_max(), 600);
        drop(second);
        assert_eq!(first.bytes_max(), 1000);
    }
}
