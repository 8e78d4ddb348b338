//! Opens again what a fault of the disk has ended, when the fault has passed: without a restart of the process, and as
//! a restart would.
//!
//! ```text
//!   the engine or the log refuses a write ──► openraft ends the replica; others lead
//!   now and then, for all such replicas at once: how is the engine?
//!     well ─────────────────► one flush ───────────────────────────────────────► these replicas are opened again
//!     ill ──────────────────► the disk is full, or still fails: later
//!     damaged ──────────────► nothing that passes: replicas that have not ended go on to serve reads
//!     stuck ────────────────► ALL replicas end ──► the engine is opened anew ──► all replicas are opened again
//!     the log had no room ──► there is room now: ALL replicas end ──► it goes on ► all replicas are opened again
//! ```
//!
//! An engine that is opened anew has what it had flushed, and the log has the rest: it is never trimmed further than
//! that.

use std::time::Duration;

use futures::future::join_all;
use kontiki_storage::engine::Health;
use kontiki_types::{Fault, PartitionId};
use tokio::time::Instant;

use super::Groups;
use crate::log::exec::{executor_gone, run_blocking, try_blocking};
use crate::replica::group::Group;
use crate::snapshot::room::Room;

/// Pause between two attempts: each ends and opens replicas, or asks the disk.
const AGAIN_AFTER: Duration = Duration::from_secs(5);

impl Groups {
    /// Opens again the replicas that a fault of the disk has ended, as a restart would, and returns those that are open
    /// again. Changes nothing while that is not possible (the disk is still full), or if the log has ended for good.
    pub async fn reopen_stopped(&self) -> Vec<Group> {
        let Ok(mut tried) = self.reopening.try_lock() else { return Vec::new() };
        let is_due = tried.is_none_or(|tried: Instant| tried.elapsed() >= AGAIN_AFTER);
        if !is_due || !self.needs_reopening() {
            return Vec::new();
        }
        let opened = self.reopen().await;
        *tried = Some(Instant::now());
        opened.unwrap_or_else(|fault| {
            tracing::debug!(%fault, "replicas that a fault of the disk has ended cannot be opened yet");
            Vec::new()
        })
    }

    fn needs_reopening(&self) -> bool {
        let is_refused =
            || self.flush.has_failed() || self.queue.fault().is_some() || self.all().iter().any(Group::is_stopped_by_disk);
        !self.stopping.is_cancelled() && !self.queue.has_ended() && is_refused()
    }

    async fn reopen(&self) -> Result<Vec<Group>, Fault> {
        let _one_at_a_time = self.creating.lock_all().await;
        let engine = self.engine().clone();
        let health = run_blocking(self.exec(), move || engine.health()).await;
        let stuck = match health.ok_or_else(|| executor_gone("asking for the health of the engine"))? {
            Health::Ill(fault) => return Err(fault),
            Health::Well => None,
            Health::Stuck(fault @ Fault::Io { .. }) => Some(fault),
            Health::Stuck(fault) => return Err(fault),
        };
        let refused = self.queue.fault();
        if refused.is_some() {
            let room = Room { disk: self.config().disk.clone(), reserve_bytes: self.config().log.segment_bytes };
            try_blocking(self.exec(), "looking for room for the raft log", move || room.check()).await?;
        }
        if let Some(fault) = stuck.as_ref().or(refused.as_ref()) {
            tracing::warn!(%fault, "a fault of the disk has passed; all replicas are opened again");
            self.all().iter().for_each(|group| group.progress().set_stopped_by(fault));
        }
        // If the engine goes back to what it had flushed, replicas that stay down end, too: their readers know newer
        // versions.
        let ends = |group: &Group| stuck.is_some() || group.is_stopped_by_disk();
        self.end(self.all().into_iter().filter(ends).collect()).await?;
        match refused {
            Some(_) => self.queue.resume().await?,
            // Every earlier request is in the log now.
            None => self.queue.push_and_wait(Vec::new()).await?,
        }
        if stuck.is_some() {
            let engine = self.engine().clone();
            let opened = try_blocking(self.exec(), "opening the engine again", move || engine.reopen()).await;
            *self.closed.lock() = opened.as_ref().err().cloned();
            opened.inspect_err(|fault| tracing::error!(%fault, "the node serves nothing: its data cannot be opened again"))?;
        }
        // The state of an opened replica counts as durable.
        self.flush.flush().await?;
        let mut open = Vec::new();
        for group in self.all().into_iter().filter(Group::is_stopped_by_disk) {
            let (partition, fault) = (group.partition(), group.fault().unwrap_or_default());
            match self.open_again(partition).await {
                Ok(Some(group)) => {
                    tracing::warn!(%partition, fault, "a replica that a fault of the disk had ended is open again");
                    open.push(group);
                }
                Ok(None) => {}
                Err(fault) => {
                    tracing::error!(%partition, %fault, "a replica that a fault of the disk has ended cannot be opened")
                }
            }
        }
        Ok(open)
    }

    /// Ends replicas, and what they hold of the engine: state, views, staged snapshots.
    async fn end(&self, groups: Vec<Group>) -> Result<(), Fault> {
        join_all(groups.iter().map(Group::shutdown)).await;
        for group in groups {
            group.outgoing().clear();
            let staged = group.incoming().clear().await;
            let let_go = run_blocking(self.exec(), move || {
                group.reader().close();
                drop(staged);
            });
            let_go.await.ok_or_else(|| executor_gone("closing a replica"))?;
        }
        Ok(())
    }

    /// Opens a replica as a start does. `None`: it was removed, the engine has lost its birth, or the node stops.
    async fn open_again(&self, partition: PartitionId) -> Result<Option<Group>, Fault> {
        let machine = self.open_machine(partition).await?;
        self.recovered.lock().extend(self.reader.recovered(partition).map(|found| (partition, found)));
        let Some(machine) = machine.filter(|_| !self.stopping.is_cancelled()) else {
            self.open.write().remove(&partition);
            return Ok(None);
        };
        self.start(machine).await.map(Some)
    }
}
