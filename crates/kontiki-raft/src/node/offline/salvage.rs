//! Builds a sound log and engine from the readable parts of damaged ones.
//! `kontiki_storage::salvage` describes the two cases.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use kontiki_storage::disk::Disk;
use kontiki_storage::engine::Engine;
use kontiki_storage::log::{Log, LogOptions, Record, SalvagedLog};
use kontiki_storage::machine::Machine;
use kontiki_storage::salvage::{self, Divergence, Namespaces, Redo};
use kontiki_types::txn::Step;
use kontiki_types::{Command, Fault, KeyRange, NodeId, PartitionId, StoreId, encoding, key};
use openraft::EntryPayload;

use super::{Offline, not_applied};
use crate::base::codec;
use crate::base::type_config::{Entry, Payload, child_start_position};

/// What damage has cost a data directory.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Salvaged {
    /// The internal keys that may be missing, or may show an older value or a deleted one.
    /// Disjoint, and in key order.
    pub affected: Vec<KeyRange>,
    /// Whether the replicas' own records are lost, with their ranges, sessions and locks. Replicas
    /// of epoch zero then stand in for them, and cover all keys.
    pub has_lost_replicas: bool,
}

impl Offline {
    /// Reads all records, and checks that they fit the log. Fails if the directory needs
    /// [`Offline::salvage`].
    pub fn verify(&self) -> Result<(), Fault> {
        let view = self.engine.view();
        let mut cursor = view.cursor(&[], &[])?;
        cursor.seek(&[])?;
        while cursor.valid() {
            cursor.next()?;
        }

        let partitions = self.partitions()?;
        if partitions.is_empty()
            && self.recovered.groups.values().any(|log| log.last_index.is_some())
        {
            return Err(Fault::corrupt(
                "the data",
                "it has no replica, though the raft log has entries",
            ));
        }
        for partition in partitions {
            // All files are readable, so a replica that cannot be opened does not affect the
            // others.
            let Ok(machine) = self.machine(partition) else { continue };
            self.found(partition)?;
            let log = self.recovered.groups.get(&partition);
            let next = log.map_or(0, |log| log.last_index.map_or(log.first_index, |last| last + 1));
            // A merge makes the log forget a group. If lost segments held all of a group, they also
            // held the entry that created it.
            let is_forgotten =
                next == 0 && self.recovered.groups.values().any(|other| other.last_index.is_some());
            if is_ahead(&machine, next) && !is_forgotten {
                return Err(Fault::corrupt(
                    format!("the raft log of {partition}"),
                    "it ends before the last applied entry",
                ));
            }
        }
        self.engine.damage().map_or(Ok(()), Err)
    }

    /// Opens an `engine` that lacks records within the `gaps`, with what is readable of the log in
    /// `damaged`. The new log is written to the empty directory `disk`. The result must never join
    /// a group.
    pub fn salvage(
        damaged: &dyn Disk,
        disk: Arc<dyn Disk>,
        (store, node): (StoreId, NodeId),
        engine: Arc<dyn Engine>,
        gaps: &[RangeInclusive<Vec<u8>>],
    ) -> Result<(Self, Salvaged), Fault> {
        let mut found = SalvagedLog::read(damaged, store)?;
        let (mut log, _) = Log::open(disk.clone(), store, LogOptions::default())?;
        let mut affected: Vec<KeyRange> = gaps.iter().filter_map(salvage::keys_of).collect();

        let held = Machine::list(engine.as_ref())?;
        let opens = |partition: &PartitionId| Machine::open(engine.clone(), *partition).is_ok();
        let has_lost_replicas =
            !gaps.iter().all(salvage::is_data) || held.is_empty() || !held.iter().all(opens);
        if has_lost_replicas {
            affected.extend(redo(&found, &engine, node)?);
        } else {
            affected.extend(copy_unapplied(&mut found, &engine, &mut log, affected.clone())?);
        }

        log.sync()?;
        drop(log);
        let offline = Self::open(disk, store, LogOptions::default(), engine)?;
        Ok((offline, Salvaged { affected: salvage::union(affected), has_lost_replicas }))
    }
}

/// Returns whether a replica has applied entries from the index `next` on, other than through a
/// snapshot.
fn is_ahead(machine: &Machine, next: u64) -> bool {
    not_applied(machine) > next
        && machine.floor().is_none_or(|floor| machine.applied_index() > floor)
}

/// Copies the entries that the replicas have yet to apply, and returns the keys that their replay
/// may get wrong, given the ranges in which records are `lost`.
fn copy_unapplied(
    found: &mut SalvagedLog,
    engine: &Arc<dyn Engine>,
    log: &mut Log,
    lost: Vec<KeyRange>,
) -> Result<Vec<KeyRange>, Fault> {
    let held = Machine::list(engine.as_ref())?;
    for partition in &held {
        // Nothing else shows that the newest segments are missing.
        let group = found.group(*partition);
        if !group.may_lack_end
            && Machine::open(engine.clone(), *partition)?
                .is_some_and(|machine| is_ahead(&machine, group.next))
        {
            found.note_lost_frames();
        }
    }

    let mut affected = Vec::new();
    let mut divergence = Divergence::new(lost);
    for partition in found.groups().chain(held).collect::<BTreeSet<_>>() {
        let group = found.group(partition);
        let (range, from) = match Machine::open(engine.clone(), partition)? {
            Some(machine) => (machine.descriptor().range.clone(), not_applied(&machine)),
            // This is the child of a split that has yet to be replayed.
            None => (KeyRange::all(), group.first.max(child_start_position().index + 1)),
        };

        // The entries after a lost one move up, so that the log has no hole.
        for (new_index, entry) in (from..).zip(found.entries(partition, from)) {
            let (index, stored) = entry?;
            let mut entry = codec::decode_entry(new_index, &stored)?;
            if let Some(command) = command(&entry) {
                divergence.note(&range, &command);
                if index != new_index {
                    entry.payload = EntryPayload::Normal(Payload(without_requests(command)));
                }
            }
            let (head, body) = codec::encode_entry(&entry);
            log.write(&[Record::Entry { group: partition, index: new_index, head, body }])?;
        }

        if !group.is_complete_from(from) {
            affected.push(range);
        } else if let Some(committed) = group.committed {
            log.write(&[Record::Committed { group: partition, committed }])?;
        }
    }

    affected.extend(divergence.affected());
    Ok(affected)
}

/// Repeats the logged writes on the data, and gives the data new replicas. Returns the keys that
/// remain in doubt.
fn redo(
    found: &SalvagedLog,
    engine: &Arc<dyn Engine>,
    node: NodeId,
) -> Result<Vec<KeyRange>, Fault> {
    let mut namespaces = Namespaces::read(engine.as_ref())?;
    let mut redo = Redo::default();
    let mut is_complete = !found.may_lack_groups();

    for partition in found.groups().filter(|partition| *partition != PartitionId::SYSTEM) {
        let group = found.group(partition);
        let from = salvage::applied_index(engine.as_ref(), partition)?
            .map_or(0, |applied| applied + 1)
            .max(group.first);
        is_complete &= group.is_complete_from(from.max(child_start_position().index + 1));

        let own = salvage::descriptor(engine.as_ref(), partition)?
            .filter(|descriptor| descriptor.is_pinned());
        let own = own.map(|descriptor| key::namespace_of(&descriptor.range.start));
        own.into_iter().for_each(|namespace| namespaces.pin(namespace));
        let pinned = own.map_or_else(|| namespaces.pinned(), |namespace| vec![namespace]);

        for entry in found.entries(partition, 0) {
            let (index, stored) = entry?;
            let entry = codec::decode_entry(index, &stored)?;
            match command(&entry) {
                Some(command) if index < from => redo.note_applied(&command),
                Some(command) => redo.note(partition, &command, &pinned),
                None => {}
            }
        }
    }

    let affected = redo.finish(engine.as_ref(), &mut namespaces)?;
    salvage::adopt_records(
        engine,
        &namespaces,
        node,
        &codec::encode_log_id(&child_start_position()),
    )?;
    Ok(if is_complete { affected } else { vec![KeyRange::all()] })
}

fn command(entry: &Entry) -> Option<Command<&[u8]>> {
    let EntryPayload::Normal(payload) = &entry.payload else { return None };
    encoding::decode(&payload.0).ok()
}

/// Encodes a command without its request ids, because the entry that opened their session may be
/// lost.
fn without_requests(mut command: Command<&[u8]>) -> Bytes {
    if let Command::Writes { writes, .. } = &mut command {
        writes.iter_mut().for_each(|write| write.request = None);
    }
    for step in command.steps_mut().into_iter().flatten() {
        match step {
            Step::Write(write) => write.request = None,
            Step::Pinned(step) => step.request = None,
            Step::Txn(..) | Step::Ends(..) => {}
        }
    }
    encoding::encode(&command).into()
}
