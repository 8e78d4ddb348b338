//! What a node keeps in memory about splits and merges.

use std::time::Duration;

use kontiki_types::PartitionId;
use kontiki_types::partitioning::PartitionSettings;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A user's client asks again well within this time.
const WANTED_FOR: Duration = Duration::from_secs(3);

/// See the module.
#[derive(Default)]
pub(crate) struct Reshaping {
    /// Held by the split or merge that this node drives.
    pub(crate) one_at_a_time: tokio::sync::Mutex<()>,
    /// The settings as the leader of the system partition has told them.
    pub(crate) told: Mutex<PartitionSettings>,
    /// The partitions that a user has last asked to merge, and when.
    wanted: Mutex<Option<(Vec<PartitionId>, Instant)>>,
}

impl Reshaping {
    /// Notes that a user waits for a merge.
    pub(crate) fn note_merge_wanted(&self, of: Vec<PartitionId>) {
        *self.wanted.lock() = Some((of, Instant::now()));
    }

    /// Whether a user waits for a merge of the partition: the balance must not move it away from its neighbour.
    pub(crate) fn is_merge_wanted(&self, of: PartitionId) -> bool {
        self.wanted.lock().as_ref().is_some_and(|(both, at)| both.contains(&of) && at.elapsed() < WANTED_FOR)
    }
}
