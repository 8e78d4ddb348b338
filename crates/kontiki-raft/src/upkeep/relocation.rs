//! Bounds the log while some groups cannot be trimmed: their replicas have stopped or cannot be
//! opened, or their entries are not committed for lack of a majority. The log then frees the
//! segments after theirs.
//!
//! **Invariant:** no entry is given up, because it may be the only copy of an acknowledged write.

use kontiki_types::PartitionId;
use tokio::time::{Duration, Instant};

use crate::node::groups::Groups;

/// The pause after a failure. An attempt holds up all writes, and briefly takes disk space.
const RETRY_AFTER: Duration = Duration::from_secs(30);

/// The state of one node's relocations.
#[derive(Default)]
pub(super) struct Relocation {
    failed_at: Option<Instant>,
}

impl Relocation {
    /// Frees segments after the oldest one, which `partition` holds although the log exceeds its
    /// size limit.
    pub(super) async fn free_segments(&mut self, groups: &Groups, partition: PartitionId) {
        if self.failed_at.is_some_and(|at| at.elapsed() < RETRY_AFTER) {
            return;
        }

        let relocated = groups.queue.relocate().await;
        if let Some(fault) = groups.failures().first("relocating", None, &relocated) {
            tracing::warn!(
                %partition,
                %fault,
                "the raft log grows, because a replica cannot be trimmed and no other entry can be \
                 moved"
            );
        }
        self.failed_at = relocated.is_err().then(Instant::now);
    }
}
