//! Creates, starts and removes replicas on this node. A replica is never opened twice on the same
//! log, and the id of a removed replica is never reused.

use std::sync::Arc;

use futures::future::BoxFuture;
use kontiki_storage::log::Record;
use kontiki_storage::machine::Machine;
use kontiki_types::{Descriptor, Fault, PartitionId, ReplicaId};

use super::Groups;
use crate::adapter::log_store::GroupLog;
use crate::adapter::network::Factory;
use crate::adapter::peer::SnapshotSending;
use crate::adapter::raft::Raft;
use crate::adapter::state_machine::{self, StateMachine};
use crate::base::identity::ReplicaIdentity;
use crate::base::latency::Latency;
use crate::base::type_config::child_start_position;
use crate::log::exec::{executor_gone, run_blocking, try_blocking};
use crate::log::flush::ReplicaProgress;
use crate::replica::freshness::Freshness;
use crate::replica::group::{self, Group};
use crate::replica::quiescence::Quiescence;
use crate::snapshot::check_view::CheckView;
use crate::snapshot::registry::Outgoing;

impl Groups {
    /// Opens this node's replica of a partition, creating it if it is new. Does nothing if it is
    /// open. The new replica's record is durable before the replica may vote.
    pub async fn create(&self, descriptor: Descriptor) -> Result<Group, Fault> {
        let Some(replica) = descriptor.replica_on(self.config.node) else {
            if let Some(group) = self.get(descriptor.id) {
                return Ok(group);
            }
            return Err(Fault::Invariant(format!(
                "{} has no replica on {}",
                descriptor.id, self.config.node
            )));
        };
        let id = replica.id;
        self.create_empty(descriptor, id).await
    }

    /// Opens this node's replica of a partition, or creates an empty replica with this id, which
    /// waits for a leader to catch it up. Does nothing if the replica is already open.
    ///
    /// Fails if this node has a different replica of the partition, if this replica or a newer one
    /// was removed from this node ([`Groups::destroy`]), or if the range overlaps that of another
    /// partition on this node.
    pub(crate) async fn create_empty(
        &self,
        descriptor: Descriptor,
        replica: ReplicaId,
    ) -> Result<Group, Fault> {
        let partition = descriptor.id;
        let _one_at_a_time = self.lock_after_split(partition).await;
        if let Some(group) = self.get(partition) {
            return self.same_replica(group.replica(), replica, partition).map(|()| group);
        }

        if let Some(damage) = self.damage() {
            return Err(damage);
        }

        self.forget_predecessor(partition, replica).await?;
        let changing = self.replicas.clone().lock_owned().await;
        let made = self.with_engine("creating a replica", move |engine| {
            let _changing = changing;
            let machine = match Machine::open(engine.clone(), partition)? {
                Some(machine) => machine,
                None => Machine::create(engine.clone(), descriptor, replica)?,
            };
            // Flush even if the replica already existed, because it may come from an attempt whose
            // flush failed.
            engine.flush()?;
            Ok(machine)
        });

        let machine = made.await?;
        self.same_replica(machine.replica(), replica, partition)?;
        self.broken.lock().remove(&partition);
        self.start(machine).await
    }

    /// Deletes a removed replica's log records before a newer replica of the same partition is
    /// created. The log identifies groups only by partition. If the log failed during the removal,
    /// the new replica would otherwise inherit the entries and the vote of the old one.
    async fn forget_predecessor(
        &self,
        partition: PartitionId,
        replica: ReplicaId,
    ) -> Result<(), Fault> {
        let found = self.with_engine("looking for a removed replica", move |engine| {
            let succeeds = Machine::tombstone(engine.as_ref(), partition)?
                .is_some_and(|removed| removed < replica)
                && !Machine::list(engine.as_ref())?.contains(&partition);
            // The removal must be durable first, so that the old replica cannot reappear without
            // its vote after a crash.
            if succeeds { engine.flush().map(|_| true) } else { Ok(false) }
        });
        if found.await? {
            self.forget(partition).await?;
        }
        Ok(())
    }

    pub(super) async fn forget(&self, group: PartitionId) -> Result<(), Fault> {
        self.recovered.lock().remove(&group);
        self.remove_marks(group).await;
        self.queue.push_and_wait(vec![Record::Forget { group }]).await
    }

    fn same_replica(
        &self,
        held: ReplicaId,
        wanted: ReplicaId,
        partition: PartitionId,
    ) -> Result<(), Fault> {
        if held == wanted {
            return Ok(());
        }
        let node = self.config.node;
        Err(Fault::Invariant(format!(
            "{node} holds replica {held} of {partition}, and {wanted} was to be opened there; \
             remove {held} first"
        )))
    }

    /// Permanently removes a replica from this node, with its data, votes and entries. Only a
    /// tombstone remains. The removal is durable on return, and idempotent. Fails if this node has
    /// a different replica of the partition.
    pub async fn destroy(&self, partition: PartitionId, replica: ReplicaId) -> Result<(), Fault> {
        self.remove(partition, replica, true).await
    }

    /// Removes a replica. If `with_data` is false, it only cleans up after a replica that a merge
    /// has already removed from the engine. If the engine has since lost the unflushed merge, the
    /// replica is kept so that the merge can be replayed.
    pub(super) async fn remove(
        &self,
        partition: PartitionId,
        replica: ReplicaId,
        with_data: bool,
    ) -> Result<(), Fault> {
        let _one_at_a_time = self.creating.lock(partition).await;
        if !with_data && self.open_machine(partition).await?.is_some() {
            return Ok(());
        }

        let engine = self.engine().clone();
        let open = self.get(partition);
        let reader = open.as_ref().map(|group| group.reader().clone());

        if let Some(group) = &open {
            self.same_replica(group.replica(), replica, partition)?;
            self.open.write().remove(&partition);
            group.shutdown().await;
        } else if let Ok(Some(machine)) = self.open_machine(partition).await {
            self.same_replica(machine.replica(), replica, partition)?;
        }

        let changing = self.replicas.clone().lock_owned().await;
        let gone = run_blocking(self.exec(), move || {
            let _changing = changing;
            if let Some(reader) = reader {
                reader.retire();
            }
            Machine::destroy(engine.as_ref(), partition)
        });

        let gone = match gone.await.ok_or_else(|| executor_gone("removing a replica"))? {
            // A merge already removed the replica, in a batch that may not be durable yet.
            Ok(None) => self.flush().await,
            gone => gone.map(drop),
        };
        if let Err(fault) = gone {
            // The replica still exists, so the next attempt must find it.
            self.open.write().extend(open.map(|group| (partition, group)));
            return Err(fault);
        }

        self.broken.lock().remove(&partition);

        // Delete the log last, because a replica's votes are needed for as long as its data exists.
        // After a crash in between, the next start finishes the removal ([`Groups::open`]).
        self.forget(partition).await
    }

    /// Returns whether a replica of the partition was removed from this node. If so, a new replica
    /// is never created automatically, only on an explicit request.
    pub fn was_removed(&self, partition: PartitionId) -> Result<bool, Fault> {
        Ok(Machine::tombstone(self.engine().as_ref(), partition)?.is_some())
    }

    /// Deletes the log records of removed replicas, in case a crash interrupted their removal.
    pub(super) async fn forget_removed(&self, held: &[PartitionId]) -> Result<(), Fault> {
        let left: Vec<PartitionId> =
            self.recovered.lock().keys().copied().filter(|group| !held.contains(group)).collect();
        for group in left {
            let found = self.with_engine("looking for a removed replica", move |engine| {
                Machine::tombstone(engine.as_ref(), group).map(|found| found.is_some())
            });
            if found.await? {
                self.forget(group).await?;
            }
        }
        Ok(())
    }

    /// Starts a replica with its recovered log.
    pub(super) async fn start(&self, machine: Machine) -> Result<Group, Fault> {
        let partition = machine.partition();
        let found = self.recovered.lock().get(&partition).cloned();
        let queue = self.queue.clone();
        let reader = self.reader.clone();
        let log = match found {
            // Opening reads the last entry from disk, so it may block.
            Some(found) => {
                let open = move || GroupLog::open(partition, queue, reader, Some(&found));
                try_blocking(self.exec(), "opening the log of a replica", open).await?
            }
            None => GroupLog::open(partition, queue, reader, None)?,
        };
        let group = self.worker.enter(self.boxed_start(machine, log)).await?;
        // Discard the recovered state only after success, because a retry after a fault needs the
        // votes and entries.
        self.recovered.lock().remove(&partition);
        Ok(group)
    }

    /// Boxes the future of `start_on`, so that openraft is not compiled again in each crate that
    /// creates a replica.
    #[inline(never)]
    fn boxed_start(&self, machine: Machine, log: GroupLog) -> BoxFuture<'_, Result<Group, Fault>> {
        Box::pin(self.start_on(machine, log))
    }

    async fn start_on(&self, machine: Machine, log: GroupLog) -> Result<Group, Fault> {
        let reader = machine.reader();
        let partition = machine.partition();
        let replica = machine.replica();
        check_log_reaches(&machine, &log)?;

        let applied_state = state_machine::applied_state(&machine)?;
        if applied_state.0 == Some(child_start_position()) {
            log.assume_vote(child_start_position());
        }
        if let Some(applied) = applied_state.0 {
            log.resume_after(applied).await?;
        }

        let progress = ReplicaProgress::new(applied_state);
        let outgoing = Arc::new(Outgoing::default());
        let check_view = CheckView::new(self.config.exec.clone());
        let weak_check_view = Arc::downgrade(&check_view);
        let parts = state_machine::Parts {
            partition,
            engine: self.config.engine.clone(),
            applier: self.applier.clone(),
            exec: self.config.exec.clone(),
            log: log.clone(),
            progress: progress.clone(),
            flush: self.flush.clone(),
            outgoing: outgoing.clone(),
            check_view,
            replicas: self.replicas.clone(),
            start: self.identity.incarnation.nonce.wrapping_add(self.identity.incarnation.starts),
            effects: self.config.effects.clone(),
            range_changes: self.children.range_change_sender.clone(),
        };
        let (state_machine, applied) = StateMachine::new(machine, parts);

        let from = ReplicaIdentity { identity: self.identity.clone(), partition, replica };
        let snapshots = SnapshotSending {
            shared: self.snapshots.clone(),
            outgoing: outgoing.clone(),
            exec: self.config.exec.clone(),
        };
        let freshness =
            Freshness::new(from.clone(), self.config.transport.clone(), applied.clone());
        let factory = Factory::new(
            from,
            self.config.transport.clone(),
            snapshots,
            log.clone(),
            self.links.clone(),
            self.config.options.clone(),
        );

        let acknowledged = factory.acknowledged();
        let abstention = factory.abstention();
        let raft =
            Raft::new(replica.0, self.raft_config.clone(), factory, log.clone(), state_machine)
                .await;
        let raft =
            raft.map_err(|fatal| Fault::Invariant(format!("{partition} cannot start: {fatal}")))?;
        let wall_ms = self.config.wall_ms.clone();
        let quiescence = Quiescence::new(raft.clone(), &self.config.options, self.dormancy.clone());
        let group = Group::start(group::Parts {
            node: self.config.node,
            partition,
            replica,
            raft,
            reader,
            disk: self.disk.clone(),
            applied,
            acknowledged,
            abstention,
            rounds: self.rounds.clone(),
            range_memory: self.range_memory.clone(),
            log,
            progress,
            flush: self.flush.clone(),
            outgoing,
            check_view: weak_check_view,
            wall_ms,
            level: self.config.level.clone(),
            freshness,
            elected: self.elected.clone(),
            latency: Latency(self.config.transport.clone()),
            quiescence,
        });

        self.stop_if_marked(&group).await;
        match group.corruption() {
            Some(_) if group.has_diverged() => {}
            // Log replay has reached the result of a replica check that stops this replica. The
            // stopped replica stays registered on this node until it is removed.
            Some(_) => group.shutdown().await,
            None => self.campaign_after_split(&group).await,
        }

        {
            let mut open = self.open.write();
            if !self.stopping.is_cancelled() {
                open.insert(partition, group.clone());
                drop(open);
                self.children.opened.send_replace(());
                return Ok(group);
            }
        }

        // The node is shutting down and has already stopped the other replicas.
        group.shutdown().await;
        Err(Fault::io(
            format!("opening the replica of {partition}"),
            std::io::Error::other("this node is stopping"),
        ))
    }
}

/// Checks that the log is consistent with the applied position. Entries are applied only after they
/// are durable in this log. A log that ends before the applied position has therefore lost its
/// tail, possibly with entries that this replica acknowledged, and the replica must not vote or
/// acknowledge any more.
///
/// The exception is state from a snapshot or a split, which does not pass through the log. Its
/// position is stored, and the log may end before that position as long as nothing has been applied
/// beyond it.
///
/// If the log begins after the next entry to apply, either the log has lost its beginning or the
/// engine has lost flushed data.
fn check_log_reaches(machine: &Machine, log: &GroupLog) -> Result<(), Fault> {
    let applied = machine.position().map(|_| machine.applied_index());
    let first = log.first_index();
    let last = log.last_index();
    let show = |index: Option<u64>| {
        index.map_or_else(|| "nothing".to_owned(), |index| format!("entry {index}"))
    };
    let advice =
        "put them back, or replace this node by a new one (the other replicas have the data)";
    let detail = if applied > last && machine.floor() != applied {
        format!(
            "it ends at {}, but {} was applied here: its newest files are missing; {advice}",
            show(last),
            show(applied)
        )
    } else if first > applied.map_or(0, |applied| applied + 1) {
        format!(
            "it begins at entry {first}, but {} was applied here: files of the engine are missing; \
             {advice}",
            show(applied)
        )
    } else {
        return Ok(());
    };
    Err(Fault::corrupt(format!("the raft log of {}", machine.partition()), detail))
}
