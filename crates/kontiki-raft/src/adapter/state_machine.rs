//! openraft's state machine on top of `storage::Machine`. It applies entries in chunks, and only
//! once they are durable in this node's own log. openraft applies entries that a *quorum* has
//! flushed, and that quorum need not include this node. If the state machine ran ahead of the log
//! and the node crashed, it would have applied entries that its own log has lost.

use std::io;
use std::sync::Arc;

use futures::{Stream, TryStreamExt};
use kontiki_storage::engine::Engine;
use kontiki_storage::machine::{self, Import, Machine, Survey};
use kontiki_storage::simulation;
use kontiki_types::{Effect, Fault, PartitionId, ReplicaId, limits};
use openraft::OptionalSend;
use openraft::storage::{ApplyResponder, EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::adapter::applier::{Applier, Lent, Outcome, Prepared, membership_of};
use crate::adapter::log_store::GroupLog;
use crate::base::codec;
use crate::base::type_config::{Entry, LogId, StoredMembership, TypeConfig, entry_bytes};
use crate::log::exec::{Exec, discard, executor_gone, run_blocking, try_blocking};
use crate::log::flush::{AppliedState, FlushBarrier, ReplicaProgress};
use crate::snapshot::check_view::CheckView;
use crate::snapshot::registry::{Outgoing, Pin};
use crate::snapshot::wire::TransferId;

pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;
type Chunk = Vec<(Entry, Option<ApplyResponder<TypeConfig>>)>;
pub(crate) type Snapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotData>;

/// openraft's handle to a snapshot. It never holds the data itself.
pub(crate) enum SnapshotData {
    /// No data: only the log position of the snapshot was requested.
    Nothing,
    /// An engine snapshot of this replica, to be sent.
    View(Arc<Pin>),
    /// The state of another replica, received, verified and ready to install.
    Staged(Received),
}

/// A received snapshot that has been handed to openraft. If openraft drops it, its files are
/// deleted on a blocking thread, so that the Raft worker does not block.
pub(crate) struct Received {
    pub(crate) import: Option<Box<Import>>,
    pub(crate) exec: Arc<dyn Exec>,
}

impl Drop for Received {
    fn drop(&mut self) {
        self.import.take().into_iter().for_each(|import| discard(self.exec.as_ref(), import));
    }
}

/// Copies a snapshot taken in this process into an import that is ready to install, without a
/// network transfer.
fn stage(pin: &Pin, engine: &dyn Engine) -> Result<Import, Fault> {
    let mut import = Import::begin(engine, pin.export.header().clone())?;
    while let Some(from) = import.next() {
        let Some(chunk) = pin.export.chunk(from, limits::APPEND_BYTES_MAX)? else { break };
        import.add(&chunk)?;
    }
    Ok(import)
}

/// A callback for the side effects of applied commands, such as a changed descriptor. It runs
/// during apply and must not block.
pub(crate) type EffectSink = Arc<dyn Fn(PartitionId, Effect) + Send + Sync>;

/// The effect of a split or merge on another replica of this node.
pub(crate) enum RangeChange {
    /// A split created `child` in the engine at the time `at`. `is_logged` says whether the split's
    /// commit index is in the log, so that recovery replays the split after a crash. The parent's
    /// log is not trimmed until `unopened` is dropped.
    Split { child: PartitionId, at: Instant, is_logged: bool, unopened: Arc<()> },
    /// A merge removed the replica from the engine.
    Absorbed(PartitionId, ReplicaId),
}

/// One replica's state machine, as openraft drives it.
pub(crate) struct StateMachine {
    /// `None` only while the state machine is lent to another thread.
    machine: Option<Box<Machine>>,
    applied: watch::Sender<u64>,
    parts: Parts,
    /// The log position of the last snapshot. `None` until openraft first builds or installs a
    /// snapshot, because until then openraft expects that no snapshot exists.
    snapshot_at: Option<Option<LogId>>,
    /// The stored commit index. openraft applies the entries up to it while the replica is being
    /// opened.
    replayed_to: Option<LogId>,
}

/// What a state machine works with, besides its `Machine`.
pub(crate) struct Parts {
    pub(crate) partition: PartitionId,
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) applier: Arc<Applier>,
    pub(crate) exec: Arc<dyn Exec>,
    pub(crate) log: GroupLog,
    pub(crate) progress: Arc<ReplicaProgress>,
    pub(crate) flush: Arc<FlushBarrier>,
    pub(crate) outgoing: Arc<Outgoing>,
    pub(crate) check_view: Arc<CheckView>,
    /// Held while replicas of this node are created, replaced or removed.
    pub(crate) replicas: Arc<tokio::sync::Mutex<()>>,
    /// Identifies the current start (incarnation) of this node. It is part of each snapshot
    /// transfer id.
    pub(crate) start: u64,
    pub(crate) effects: EffectSink,
    pub(crate) range_changes: mpsc::UnboundedSender<RangeChange>,
}

impl StateMachine {
    /// Returns the state machine and a watch of the *next* index to apply (the applied index + 1,
    /// or 0 before the first entry).
    pub(crate) fn new(mut machine: Machine, parts: Parts) -> (Self, watch::Receiver<u64>) {
        machine.set_prefetcher(parts.applier.prefetcher());
        machine.limit_batches(parts.applier.batch_bytes_max());

        let (applied, watched) = watch::channel(not_applied(&machine));
        let machine = Some(Box::new(machine));
        let replayed_to = parts.log.committed();
        (Self { machine, applied, parts, snapshot_at: None, replayed_to }, watched)
    }

    fn machine(&mut self) -> Result<&mut Machine, Fault> {
        let lost = || {
            Fault::Invariant(format!(
                "{} was lost while another thread used it",
                self.parts.partition
            ))
        };
        self.machine.as_deref_mut().ok_or_else(lost)
    }

    /// Records a fault before it is returned to openraft, which then stops the replica.
    /// `Groups::reopen_stopped` needs the reason.
    fn noted<T>(&self, result: Result<T, Fault>) -> Result<T, io::Error> {
        result
            .inspect_err(|fault| self.parts.progress.set_stopped_by(fault))
            .map_err(io::Error::from)
    }

    /// Installs a snapshot that was received from a peer or taken in this process.
    async fn take_over(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> Result<(), Fault> {
        // All earlier log writes must be durable first. Otherwise a truncated, conflicting tail
        // could reappear after a crash and contradict the snapshot.
        self.parts.log.settle().await?;
        let import = match snapshot {
            SnapshotData::Staged(mut received) => received.import.take().map(|import| *import),
            SnapshotData::View(pin) => {
                let engine = self.parts.engine.clone();
                Some(
                    try_blocking(self.parts.exec.as_ref(), "staging a snapshot", move || {
                        stage(&pin, engine.as_ref())
                    })
                    .await?,
                )
            }
            SnapshotData::Nothing => None,
        };

        let import = import.ok_or_else(|| {
            Fault::Invariant(format!(
                "a snapshot of {} without content was given",
                self.parts.partition
            ))
        })?;
        let effects = self.replace(import).await?;
        let (applied, membership) = applied_state(self.machine()?)?;
        if applied != meta.last_log_id {
            let found = format!(
                "the installed snapshot ends at {applied:?}, its description says {:?}",
                meta.last_log_id
            );
            return Err(Fault::Invariant(found));
        }

        self.snapshot_at = Some(applied);
        if let Some(applied) = applied {
            self.parts.progress.set_applied(applied, Some(membership));
            self.parts.progress.set_durable(self.parts.progress.applied());
        }

        self.publish_applied(applied.map_or(0, |id| id.index + 1));
        self.report_effects(effects, true);
        Ok(())
    }

    /// Publishes the next index to apply. The apply backlog is reduced first, because publishing
    /// wakes flow control, which then reads the backlog.
    fn publish_applied(&self, next: u64) {
        self.parts.log.note_applied(next);
        self.applied.send_replace(next);
    }

    fn report_effects(&self, effects: Vec<Effect>, is_logged: bool) {
        for effect in effects {
            // The node drops the receiver when it stops.
            let _ = match &effect {
                Effect::Born(child) => {
                    let unopened = self.parts.progress.unopened_child();
                    self.parts.range_changes.send(RangeChange::Split {
                        child: child.id,
                        at: Instant::now(),
                        is_logged,
                        unopened,
                    })
                }
                Effect::Absorbed(partition, replica) => {
                    self.parts.range_changes.send(RangeChange::Absorbed(*partition, *replica))
                }
                Effect::MapChanged
                | Effect::DescriptorChanged(_)
                | Effect::CheckBegun
                | Effect::CheckEnded => Ok(()),
            };
            (self.parts.effects)(self.parts.partition, effect);
        }
    }

    /// Atomically replaces the replica's state with an imported one, on a blocking thread.
    async fn replace(&mut self, import: Import) -> Result<Vec<Effect>, Fault> {
        let one_at_a_time = self.parts.replicas.clone().lock_owned().await;
        self.lend(move |machine| {
            let replaced = machine.install(import);
            drop(one_at_a_time);
            replaced
        })
        .await
    }

    /// Runs `work` with the state machine on a blocking thread.
    async fn lend<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut Machine) -> Result<T, Fault> + Send + 'static,
    ) -> Result<T, Fault> {
        let mut lent = self.take()?;
        let returned =
            run_blocking(self.parts.exec.as_ref(), move || (work(&mut lent.machine), lent)).await;
        let (done, lent) = returned.ok_or_else(|| executor_gone("changing the state machine"))?;
        self.machine = Some(lent.machine);
        done
    }

    fn take(&mut self) -> Result<Lent, Fault> {
        let in_use = || {
            Fault::Invariant(format!(
                "the state machine of {} is in use already",
                self.parts.partition
            ))
        };
        Ok(Lent {
            machine: self.machine.take().ok_or_else(in_use)?,
            _applied: self.applied.clone(),
        })
    }

    fn lost(&self) -> Fault {
        Fault::Invariant(format!(
            "the task that applied entries of {} has ended; see the node's log",
            self.parts.partition
        ))
    }

    /// Advances a tombstone pre-scan (`Survey`) by a bounded number of keys, between two applies.
    /// Returns `None` if the state machine was lent to another thread and never came back.
    pub(crate) async fn survey(&mut self, survey: Survey) -> Option<Survey> {
        let lent = self.take().ok()?;
        let (lent, survey) = self.parts.applier.survey(lent, survey).await.ok()?;
        self.machine = Some(lent.machine);
        Some(survey)
    }

    /// Applies entries together with those of the other groups.
    async fn apply_prepared(&mut self, prepared: Vec<Prepared>) -> Result<machine::Applied, Fault> {
        let lent = self.take()?;
        let mut running = self.parts.applier.apply(lent, prepared);
        let (lent, applied) = loop {
            match running.await.map_err(|_| self.lost())? {
                (lent, Outcome::Applied(applied)) => break (lent, applied),
                (lent, Outcome::Postponed(prepared)) => {
                    running = self.parts.applier.resume(lent, prepared)
                }
            }
        };
        self.machine = Some(lent.machine);
        let held = match applied? {
            Ok(applied) => return Ok(applied),
            Err(held) => held,
        };
        let alone = self.parts.replicas.clone().lock_owned().await;
        self.lend(move |machine| {
            let _alone = alone;
            machine.finish(held)
        })
        .await
    }

    /// Applies a chunk, and records the fault if that fails. If the chunk contains the result of a
    /// replica check that stops this replica, the commit index is made durable before the error is
    /// returned. After a restart, the replica then replays that entry while it is being opened, and
    /// stops again before it can serve a read.
    async fn apply_or_stop(&mut self, chunk: Chunk) -> Result<(), io::Error> {
        let last = chunk.last().map(|(entry, _)| entry.log_id);
        let applied = self.apply_chunk(chunk).await;
        let applied = self.noted(applied);
        let has_failed_check = applied.is_err()
            && self.machine.as_ref().is_some_and(|machine| machine.has_failed_check());
        let Some(last) = last.filter(|_| has_failed_check) else { return applied };
        if Some(last) <= self.replayed_to {
            // The replica is replaying its log at startup, where an error would keep the whole node
            // from starting. `Groups::start` stops the replica instead.
            return Ok(());
        }
        let log = &self.parts.log;
        if let Err(fault) =
            Box::pin(async { log.push_committed(last).await.and(log.settle().await) }).await
        {
            tracing::warn!(
                partition = %self.parts.partition,
                %fault,
                "after a restart, the replica will stop only once it has a leader"
            );
        }
        applied
    }

    /// Applies one chunk of log entries. It uses a single engine batch unless the entries change
    /// very many keys.
    async fn apply_chunk(&mut self, mut chunk: Chunk) -> Result<(), Fault> {
        let Some((last, _)) = chunk.last() else { return Ok(()) };
        self.parts.log.wait_durable(last.log_id.index).await?;
        if let Some(delay) = self.parts.exec.before_apply(self.parts.partition) {
            delay.await;
        }
        while !chunk.is_empty() {
            let prepared: Vec<Prepared> =
                chunk.iter().map(|(entry, _)| Prepared::new(entry)).collect();
            let outcome = self.apply_prepared(prepared).await?;
            if !outcome.effects.is_empty() {
                Box::pin(self.follow_check(&outcome.effects)).await?;
            }
            let rest = chunk.split_off(outcome.replies.len());
            self.complete(std::mem::replace(&mut chunk, rest), outcome).await?;
        }
        Ok(())
    }

    /// Takes an engine snapshot when a replica check begins, and releases it when the check ends.
    /// This happens before the applied index is published, because readers of that snapshot wait
    /// for that index.
    async fn follow_check(&mut self, effects: &[Effect]) -> Result<(), Fault> {
        if effects.contains(&Effect::CheckBegun) {
            let engine = self.parts.engine.clone();
            let begun = self.machine()?.applied_index();
            self.parts.check_view.keep(
                begun,
                try_blocking(self.parts.exec.as_ref(), "taking a view", move || Ok(engine.view()))
                    .await?,
            );
        } else if effects.contains(&Effect::CheckEnded) {
            self.parts.check_view.release();
        }
        Ok(())
    }

    /// Publishes the new applied index, and sends the replies for the chunk's entries.
    async fn complete(&mut self, chunk: Chunk, outcome: machine::Applied) -> Result<(), Fault> {
        let Some((last, _)) = chunk.last() else { return Ok(()) };
        let last_id = last.log_id;
        let last_index = last.log_id.index;
        let membership = chunk.iter().rev().find_map(|(entry, _)| membership_of(entry));
        let has_split = outcome.effects.iter().any(|effect| matches!(effect, Effect::Born(_)));
        let _unopened = has_split.then(|| self.parts.progress.unopened_child());
        self.parts.progress.set_applied(last_id, membership);
        self.publish_applied(last_index + 1);
        let logged = if has_split { self.parts.log.push_committed(last_id).await } else { Ok(()) };
        self.report_effects(outcome.effects, logged.is_ok());
        for ((_, responder), reply) in chunk.into_iter().zip(outcome.replies) {
            if let Some(responder) = responder {
                responder.send(reply);
            }
        }
        logged
    }
}

/// Returns a state machine's applied log position and the membership in effect there.
pub(crate) fn applied_state(machine: &Machine) -> Result<AppliedState, Fault> {
    let position = applied_position(machine)?;
    let membership = machine.membership().map(codec::decode_stored_membership).transpose()?;
    Ok((position, membership.unwrap_or_default()))
}

/// Returns the id of the last entry that a machine has applied.
pub(crate) fn applied_position(machine: &Machine) -> Result<Option<LogId>, Fault> {
    machine.position().map(|bytes| codec::decode_log_id(bytes, "the applied position")).transpose()
}

/// Returns the index of the first entry that a machine has not applied.
pub(crate) fn not_applied(machine: &Machine) -> u64 {
    machine.position().map_or(0, |_| machine.applied_index() + 1)
}

/// The maximum number of entries per chunk.
const CHUNK_ENTRIES_MAX: usize = 256;

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok(applied_state(self.machine()?)?)
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut chunk = Vec::new();
        let mut bytes = 0;
        while let Some((entry, responder)) = entries.try_next().await? {
            bytes += entry_bytes(&entry);
            chunk.push((entry, responder));
            if bytes >= limits::ENTRY_BYTES_MAX
                || chunk.len() >= simulation::threshold("apply-entries", CHUNK_ENTRIES_MAX, 1)
            {
                self.apply_or_stop(std::mem::take(&mut chunk)).await?;
                bytes = 0;
            }
        }
        self.apply_or_stop(chunk).await
    }

    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<SnapshotBuilder> {
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let last = self.snapshot_at.replace(self.parts.progress.applied().0).flatten();
        SnapshotBuilder {
            last,
            progress: self.parts.progress.clone(),
            flush: self.parts.flush.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> Result<(), io::Error> {
        let installed = self.take_over(meta, snapshot).await;
        self.noted(installed)
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        if self.snapshot_at.is_none() {
            return Ok(None);
        }

        // An interrupted snapshot transfer resumes with the engine snapshot that it started with.
        let epoch = self.machine()?.descriptor().epoch;
        if let Some(pin) = self.parts.outgoing.held(self.parts.log.purged_index(), epoch) {
            let meta = SnapshotMeta {
                last_log_id: Some(pin.last),
                last_membership: pin.membership.clone(),
            };
            return Ok(Some(Snapshot { meta, snapshot: SnapshotData::View(pin) }));
        }

        let (last_log_id, last_membership) = applied_state(self.machine()?)?;
        let engine = self.parts.engine.clone();
        let partition = self.parts.partition;
        let export = move || Machine::export(engine.view(), partition);
        let export = try_blocking(self.parts.exec.as_ref(), "reading a snapshot", export).await;
        let export = self.noted(export)?;
        let (Some(last), Some(export)) = (last_log_id, export) else { return Ok(None) };

        let LogId { leader_id, index } = last;
        let id = TransferId {
            start: self.parts.start,
            term: leader_id.term,
            leader: leader_id.node_id,
            index,
            view: self.parts.outgoing.number(),
        };
        let pin = Pin::new(id, export, last, last_membership.clone());
        Ok(Some(Snapshot {
            meta: SnapshotMeta { last_log_id, last_membership },
            snapshot: SnapshotData::View(pin),
        }))
    }
}

/// "Builds" a snapshot by making the applied state durable. The state is already in the engine, and
/// is read only when it is sent. Log trimming flushes before it requests a snapshot, which leaves
/// nothing to do here.
pub(crate) struct SnapshotBuilder {
    /// The log position of the last snapshot.
    last: Option<LogId>,
    progress: Arc<ReplicaProgress>,
    flush: Arc<FlushBarrier>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    /// Never fails, because an error would stop the replica. If the engine cannot flush, the
    /// snapshot stays at its previous position and the log is not trimmed further.
    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        if self.progress.durable().0 <= self.last {
            let applied = self.progress.applied();
            match self.flush.flush().await {
                Ok(()) => self.progress.set_durable(applied),
                Err(fault) => {
                    tracing::warn!(
                        %fault,
                        "the engine could not be flushed; the log is not trimmed"
                    )
                }
            }
        }
        let (last_log_id, last_membership) = self.progress.durable();
        Ok(Snapshot {
            meta: SnapshotMeta { last_log_id, last_membership },
            snapshot: SnapshotData::Nothing,
        })
    }
}
