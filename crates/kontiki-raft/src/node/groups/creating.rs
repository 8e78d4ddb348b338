//! Keeps a group from being built twice on one log. The lock is one for each partition: a birth must not wait for the
//! flush of another replica's creation.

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
    /// To be held while the replica of a partition is created, opened or removed.
    pub(super) async fn lock(&self, partition: PartitionId) -> (RwLockReadGuard<'_, ()>, OwnedMutexGuard<()>) {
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

    /// To be held while any replicas are ended and opened again.
    pub(super) async fn lock_all(&self) -> RwLockWriteGuard<'_, ()> {
        self.all.write().await
    }
}
