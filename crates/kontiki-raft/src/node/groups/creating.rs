//! Locks that prevent a group from being opened twice on the same log. There is one lock per
//! partition, because starting a replica after a split must not wait for the engine flush of an
//! unrelated replica that is being created.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use kontiki_types::PartitionId;
use tokio::sync::{Mutex, OwnedMutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

/// The locks of one node.
#[derive(Default)]
pub(super) struct Creating {
    all: RwLock<()>,
    each: parking_lot::Mutex<BTreeMap<PartitionId, Weak<Mutex<()>>>>,
}

impl Creating {
    /// Locks one partition. Hold the guards while its replica is created, opened or removed.
    pub(super) async fn lock(
        &self,
        partition: PartitionId,
    ) -> (RwLockReadGuard<'_, ()>, OwnedMutexGuard<()>) {
        let all = self.all.read().await;
        let own = {
            let mut each = self.each.lock();
            each.retain(|_, lock| lock.strong_count() > 0);
            let own = each.get(&partition).and_then(Weak::upgrade).unwrap_or_default();
            each.insert(partition, Arc::downgrade(&own));
            own
        };
        (all, own.lock_owned().await)
    }

    /// Locks all partitions. Hold the guard while replicas are stopped and reopened.
    pub(super) async fn lock_all(&self) -> RwLockWriteGuard<'_, ()> {
        self.all.write().await
    }
}
