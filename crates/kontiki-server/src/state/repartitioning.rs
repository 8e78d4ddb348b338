//! A node's in-memory state for splits and merges.

use std::sync::Arc;
use std::time::Duration;

use kontiki_types::partitioning::PartitionSettings;
use kontiki_types::{PartitionId, Retry};
use parking_lot::Mutex;
use tokio::sync::{MutexGuard, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// How long a merge request is remembered. A user's client retries well within this time.
const WANTED_FOR: Duration = Duration::from_secs(3);

/// The maximum number of manual splits and merges that are running or queued.
const ASKED_MAX: usize = 64;

/// The locks, settings and pending requests for the splits and merges that this node drives.
pub(crate) struct Repartitioning {
    /// One slot for each manual split or merge.
    asked: Arc<Semaphore>,
    /// Held by the split or merge that this node drives.
    one_at_a_time: tokio::sync::Mutex<()>,
    /// Held while this node creates a pinned (etcd-compatible) namespace.
    pinning: tokio::sync::Mutex<()>,
    /// The settings most recently received from the leader of the system partition.
    received_settings: Mutex<PartitionSettings>,
    /// The partitions that a user has last asked to merge, and when.
    wanted: Mutex<Option<(Vec<PartitionId>, Instant)>>,
}

impl Default for Repartitioning {
    fn default() -> Self {
        Self {
            asked: Arc::new(Semaphore::new(ASKED_MAX)),
            one_at_a_time: Default::default(),
            pinning: Default::default(),
            received_settings: Default::default(),
            wanted: Default::default(),
        }
    }
}

impl Repartitioning {
    /// Admits a manual split or merge, which holds its slot until the permit is dropped.
    pub(crate) fn admit(&self) -> Result<OwnedSemaphorePermit, Retry> {
        self.asked.clone().try_acquire_owned().map_err(|_| {
            let what = "splits and merges that wait for their turn".to_owned();
            Retry::Overloaded { what, limit: ASKED_MAX as u64, retry_after_ms: 50 }
        })
    }

    /// Waits for the earlier splits and merges that this node drives. The next one waits until the
    /// guard is dropped.
    pub(crate) async fn begin_reshape(&self) -> MutexGuard<'_, ()> {
        self.one_at_a_time.lock().await
    }

    /// Like [`Repartitioning::begin_reshape`], for the creation of a pinned (etcd-compatible)
    /// namespace, which includes splits.
    pub(crate) async fn begin_pinning(&self) -> MutexGuard<'_, ()> {
        self.pinning.lock().await
    }

    pub(crate) fn received_settings(&self) -> PartitionSettings {
        *self.received_settings.lock()
    }

    pub(crate) fn receive_settings(&self, settings: PartitionSettings) {
        *self.received_settings.lock() = settings;
    }

    /// Records that a user is waiting for a merge.
    pub(crate) fn note_merge_wanted(&self, of: Vec<PartitionId>) {
        *self.wanted.lock() = Some((of, Instant::now()));
    }

    /// Returns whether a user is waiting for a merge of the partition. Rebalancing must then not
    /// move it away from its neighbour.
    pub(crate) fn is_merge_wanted(&self, of: PartitionId) -> bool {
        self.wanted
            .lock()
            .as_ref()
            .is_some_and(|(both, at)| both.contains(&of) && at.elapsed() < WANTED_FOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_so_many_are_admitted_at_once() {
        let repartitioning = Repartitioning::default();
        let mut admitted: Vec<_> =
            (0..ASKED_MAX).map(|_| repartitioning.admit().unwrap()).collect();
        assert!(matches!(repartitioning.admit(), Err(Retry::Overloaded { .. })));
        admitted.pop();
        assert!(repartitioning.admit().is_ok());
    }
}
