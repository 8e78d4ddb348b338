//! Trims the log of one replica. `upkeep/compaction.rs` decides when, and how far.

use std::sync::Arc;

use kontiki_types::CallError;
use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::WaitError;
use tokio::time::Duration;

use crate::base::type_config::TypeConfig;
use crate::log::flush::{FlushBarrier, ReplicaProgress};
use crate::replica::membership::GroupMembership;
use crate::replica::shared::Shared;

/// How long to wait for openraft to confirm a step of log trimming. A replica confirms it only
/// after applying the entries that were already committed, and a stopped replica never does.
const TRIM_TIMEOUT: Duration = Duration::from_secs(5);

/// Purges the entries of one replica whose effects are durable in the engine.
pub(crate) struct Trimmer {
    shared: Arc<Shared>,
    progress: Arc<ReplicaProgress>,
    flush: Arc<FlushBarrier>,
}

impl Trimmer {
    pub(super) fn new(
        shared: Arc<Shared>,
        progress: Arc<ReplicaProgress>,
        flush: Arc<FlushBarrier>,
    ) -> Self {
        Self { shared, progress, flush }
    }

    /// Makes openraft purge the entries before `next`, as far as their effects are durable in the
    /// engine.
    pub(crate) async fn forget_before(&self, next: u64) -> Result<(), CallError> {
        let Some(durable) = self.progress.durable().0 else { return Ok(()) };
        let Some(last) = next.min(durable.index + 1).checked_sub(1) else { return Ok(()) };
        let raft = &self.shared.raft;
        raft.trigger().snapshot().await.map_err(|fatal| self.shared.stopped(&fatal))?;
        // openraft never purges beyond the snapshot that it knows of, so wait until it has
        // registered this one.
        let waiting = raft.wait(Some(TRIM_TIMEOUT));
        let known = waiting
            .metrics(|metrics| metrics.snapshot.is_some_and(|at| at.index >= last), "a snapshot")
            .await;
        known.map_err(|error| match error {
            WaitError::Timeout(..) => CallError::unavailable(format!(
                "the replica of {} is still applying earlier entries",
                self.shared.partition
            )),
            WaitError::ShuttingDown => self.shared.stopped(&error),
        })?;
        self.shared.acknowledged.purges_before(last + 1);
        raft.trigger().purge_log(last).await.map_err(|fatal| self.shared.stopped(&fatal))
    }

    /// Waits until the purge of the entries before `next` is queued for the log. openraft carries
    /// it out in the background.
    pub(crate) async fn until_forgotten(&self, next: u64) -> Result<(), CallError> {
        let waiting = self.shared.raft.wait(Some(TRIM_TIMEOUT));
        let purged = waiting
            .metrics(|metrics| metrics.purged.is_some_and(|last| last.index + 1 >= next), "a purge")
            .await;
        purged.map(drop).map_err(|_| {
            CallError::unavailable(format!(
                "the log of {} is not purged yet",
                self.shared.partition
            ))
        })
    }

    /// Ensures that at least the log's first entry is purged, so that a joining replica starts from
    /// a snapshot.
    pub(super) async fn ensure_trimmed(&self) -> Result<(), CallError> {
        let purged = |metrics: &RaftMetrics<TypeConfig>| metrics.purged.is_some();
        if purged(&self.shared.raft.metrics().borrow_watched()) {
            return Ok(());
        }
        let applied = self.progress.applied();
        let flushed = self.flush.flush().await;
        flushed.map_err(|fault| {
            CallError::unavailable(format!("the engine could not be flushed: {fault}"))
        })?;
        let Some(last) = applied.0 else {
            return Err(CallError::unavailable(format!(
                "{} has applied nothing yet; ask again",
                self.shared.partition
            )));
        };
        self.progress.set_durable(applied);
        // Purge the entries that all followers have, and in any case the first entry. Purging the
        // first entry is enough to make a joining replica start from a snapshot.
        let followers = GroupMembership::of(&self.shared)
            .next
            .into_values()
            .filter(|next| *next > 0)
            .min()
            .unwrap_or(1);
        self.forget_before(followers.clamp(1, last.index + 1)).await?;
        let raft = &self.shared.raft;
        match raft.wait(Some(TRIM_TIMEOUT)).metrics(purged, "a trimmed log").await {
            Ok(_) => Ok(()),
            Err(_) => Err(CallError::unavailable(format!(
                "the log of {} could not be trimmed yet; ask again",
                self.shared.partition
            ))),
        }
    }
}
