//! Limits the memory that proposed writes need for the keys of their ranges. A range delete is a few bytes in the log, but
//! every replica holds all of its keys in memory while applying it. A replica cannot refuse a committed entry, so the leader
//! decides before it proposes.

use std::sync::Arc;

use kontiki_types::Reject;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const KIB: usize = 1024;

/// The memory that the groups of one node share for this purpose.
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

    /// Waits until `bytes` are free. A write that needs more than there is waits until it is alone.
    pub(crate) async fn reserve(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        self.free_kib.clone().acquire_many_owned(kib(bytes.min(self.bytes_max))).await.ok()
    }

    /// Returns the rejection of an etcd transaction whose first `keys` keys already exceed the limit.
    pub(crate) fn exceeded(&self, keys: usize) -> Reject {
        Reject::invalid(format!(
            "the write would delete or return at least {keys} keys, which takes more than the {} MiB of memory that the \
             leader allows for one write; divide the range into smaller ones, or raise --memory on all nodes",
            self.bytes_max / KIB / KIB
        ))
    }
}
