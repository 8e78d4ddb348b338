//! Reopens the replicas that a disk fault stopped, once the fault has cleared. The result is the
//! same as after a restart, but the process keeps running.
//!
//! ```text
//!   the engine or the log fails a write ──► openraft stops the replica; other nodes take over
//!   periodically, for all such replicas together, check the engine's health:
//!     Well (writable) ──────► one flush ──► reopen the stopped replicas
//!     Ill (rejects writes) ─► the disk is full or still failing: retry later
//!     damaged ──────────────► as for Stuck; the replicas then keep voting until they are replaced (`damage`)
//!     Stuck (must reopen) ──► stop ALL replicas ──► reopen the engine ──► reopen all replicas
//!     the log had no space ─► once there is space: stop ALL replicas ──► resume the log ──► reopen all replicas
//! ```
//!
//! A reopened engine contains what it had flushed. The log has the rest, because it is never
//! trimmed beyond the flushed state.

use std::time::Duration;

use futures::future::join_all;
use kontiki_storage::engine::Health;
use kontiki_types::{Fault, PartitionId};
use tokio::time::Instant;

use super::Groups;
use crate::log::exec::{executor_gone, run_blocking, try_blocking};
use crate::replica::group::Group;
use crate::snapshot::room::Room;

/// The pause between two attempts. Each attempt stops and reopens replicas, or accesses the disk.
const RETRY_AFTER: Duration = Duration::from_secs(5);

impl Groups {
    /// Reopens the replicas that a disk fault stopped, as a restart would, and returns the reopened
    /// ones. Does nothing while reopening is impossible (the disk is still full), or if the log has
    /// failed permanently.
    pub async fn reopen_stopped(&self) -> Vec<Group> {
        let Ok(mut tried) = self.reopening.try_lock() else { return Vec::new() };
        let is_due = tried.is_none_or(|tried: Instant| tried.elapsed() >= RETRY_AFTER);
        if !is_due || !self.needs_reopening() {
            return Vec::new();
        }
        let opened = self.reopen().await;
        *tried = Some(Instant::now());
        opened.unwrap_or_else(|fault| {
            tracing::debug!(%fault, "replicas that a disk fault has stopped cannot be opened yet");
            Vec::new()
        })
    }

    fn needs_reopening(&self) -> bool {
        let is_refused = || {
            self.flush.has_failed()
                || self.queue.fault().is_some()
                || self.all().iter().any(|group| self.may_reopen(group))
        };
        !self.stopping.is_cancelled() && !self.queue.has_ended() && is_refused()
    }

    /// Whether a replica was stopped by a disk fault, or by damage that may lie in another
    /// replica's keys.
    fn may_reopen(&self, group: &Group) -> bool {
        group.is_stopped_by_disk()
            || group.corruption().is_some_and(|fault| self.engine().is_damage(&fault))
    }

    async fn reopen(&self) -> Result<Vec<Group>, Fault> {
        let _one_at_a_time = self.creating.lock_all().await;
        let health = self
            .with_engine("asking for the health of the engine", |engine| Ok(engine.health()))
            .await?;
        if let Health::Ill(fault) | Health::Stuck(fault) = &health {
            self.queue.preallocation.note_fault(fault);
        }

        let stuck = match health {
            Health::Ill(fault) => return Err(fault),
            Health::Well => None,
            Health::Stuck(fault @ Fault::Io { .. }) => Some(fault),
            Health::Stuck(fault) if self.engine().is_damage(&fault) => {
                self.note_fault(&fault);
                Some(fault)
            }
            Health::Stuck(fault) => return Err(fault),
        };

        let refused = self.queue.fault();
        if refused.is_some() {
            let room = Room {
                disk: self.config.disk.clone(),
                reserve_bytes: self.queue.preallocation.segment_bytes(),
            };
            try_blocking(self.exec(), "looking for room for the raft log", move || room.check())
                .await?;
        }

        if let Some(fault) = stuck.as_ref().or(refused.as_ref()) {
            if self.closed.lock().is_none() {
                tracing::warn!(
                    %fault,
                    "the disk accepts writes after a fault; all replicas are opened again"
                );
            }
            self.all().iter().for_each(|group| group.progress().set_stopped_by(fault));
        }

        // Reopening a stuck engine reverts it to its flushed state. In that case stop all replicas,
        // even those that will not be reopened, because their readers have seen newer versions.
        let ends = |group: &Group| stuck.is_some() || self.may_reopen(group);
        self.end(self.all().into_iter().filter(ends).collect()).await?;
        match refused {
            Some(_) => self.queue.resume().await?,
            // This empty request acts as a barrier: once it completes, every earlier request is in
            // the log.
            None => self.queue.push_and_wait(Vec::new()).await?,
        }

        if stuck.is_some() {
            let opened =
                self.with_engine("opening the engine again", |engine| engine.reopen()).await;
            *self.closed.lock() = opened.as_ref().err().cloned();
            if let Some(fault) = self.failures.first("reopening the engine", None, &opened) {
                tracing::error!(%fault, "the node serves nothing: its data cannot be opened again");
            }
            opened?;
        }

        // Flush, because a newly opened replica assumes that its state is durable.
        self.flush.flush().await?;
        let mut open = Vec::new();
        for group in self.all().into_iter().filter(|group| self.may_reopen(group)) {
            let partition = group.partition();
            let fault = group.fault().unwrap_or_default();
            let opened = self.open_again(partition).await;
            if let Some(fault) = self.failures.first("reopening", Some(partition), &opened) {
                tracing::error!(
                    %partition,
                    %fault,
                    "a replica that a disk fault has stopped cannot be opened"
                );
            }
            if let Ok(Some(group)) = opened {
                tracing::warn!(
                    %partition,
                    fault,
                    "a replica that a disk fault had stopped is open again"
                );
                open.push(group);
            }
        }
        Ok(open)
    }

    /// Stops replicas and releases what they hold in the engine: their state, the engine snapshots
    /// that they are sending, and partly received snapshots.
    pub(super) async fn end(&self, groups: Vec<Group>) -> Result<(), Fault> {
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

    /// Opens a replica in the same way as at startup. Returns `None` if the replica was removed,
    /// the engine has lost the split that created it, or the node is shutting down.
    async fn open_again(&self, partition: PartitionId) -> Result<Option<Group>, Fault> {
        let machine = self.open_machine(partition).await?;
        self.recovered
            .lock()
            .extend(self.reader.recovered(partition).map(|found| (partition, found)));
        let Some(machine) = machine.filter(|_| !self.stopping.is_cancelled()) else {
            self.open.write().remove(&partition);
            return Ok(None);
        };
        self.start(machine).await.map(Some)
    }
}
