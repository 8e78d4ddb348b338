//! Limits the memory that proposed range operations need for their keys. A range delete is a few
//! bytes in the log, but every replica holds all the deleted keys in memory while applying it. A
//! replica cannot refuse a committed entry, so the leader enforces the limit before it proposes.

use std::sync::Arc;

use kontiki_types::Reject;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const KIB: usize = 1024;

/// The memory budget for the keys of range operations, shared by all groups of a node.
pub(crate) struct RangeMemory {
    pub(crate) bytes_max: usize,
    free_kib: Arc<Semaphore>,
}

fn kib(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(KIB)).unwrap_or(u32::MAX)
}

impl RangeMemory {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, free_kib: Arc::new(Semaphore::new(kib(bytes_max) as usize)) }
    }

    /// Waits until `bytes` are free, and reserves them. A write that needs more than the whole
    /// budget waits until all of it is free.
    pub(crate) async fn reserve(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        self.free_kib.clone().acquire_many_owned(kib(bytes.min(self.bytes_max))).await.ok()
    }

    /// Returns the rejection of an etcd transaction whose first `keys` keys already exceed the
    /// memory budget.
    pub(crate) fn exceeded(&self, keys: usize) -> Reject {
        Reject::invalid(format!(
            "the write would delete or return at least {keys} keys, which takes more than the {} \
             MiB of memory that the leader allows for one write; divide the range into smaller \
             ones, or raise --memory on all nodes",
            self.bytes_max / KIB / KIB
        ))
    }
}
