//! Bounds the log while some groups cannot be trimmed: their replicas have stopped or cannot be opened, or their entries are not
//! committed for lack of a majority. Their entries move to the end of the log, which frees the segments in between.
//!
//! **Invariant:** no entry is given up, because it may be the only copy of an acknowledged write.

use std::collections::BTreeSet;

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
    /// Relocates the groups that hold the oldest segments, except those that have just been `trimmed`. Call it only while the log
    /// exceeds its size limit, because every group that can be trimmed then is.
    pub(super) async fn free_oldest_segments(&mut self, groups: &Groups, trimmed: &BTreeSet<PartitionId>) {
        if self.failed_at.is_some_and(|at| at.elapsed() < RETRY_AFTER) {
            return;
        }

        for partition in groups.log_reader().worth_relocating(|partition| !trimmed.contains(&partition)) {
            let relocated = groups.log_queue().relocate(partition).await;
            if let Some(fault) = groups.failures().first("relocating", Some(partition), &relocated) {
                tracing::warn!(%partition, %fault, "the raft log grows, because a replica's entries can be neither trimmed nor moved");
            }
            if relocated.is_err() {
                self.failed_at = Some(Instant::now());
                return;
            }
        }
    }
}
