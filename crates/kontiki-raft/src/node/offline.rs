//! Replicas on a disk whose node does not run: what they hold, and how far their logs go. For the tool that rebuilds a
//! cluster which has lost its majorities.
//!
//! ```text
//!   engine ── Machine: applied up to here ──┐
//!   log ───── entries behind that ──────────┴── replay ──> everything that this disk knows
//! ```
//!
//! What was acknowledged is in the log of a majority, whether or not this disk knows it as committed. So all of the log
//! counts. Its end may hold entries that were never acknowledged; keeping them is the lesser evil.
//!
//! A replay changes which replicas are held: a split bears a child, whose own log may be here already, and a merge
//! removes the right neighbour.
//!
//! **Invariant:** nothing here votes, sends or takes part in a group.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use kontiki_storage::disk::Disk;
use kontiki_storage::engine::Engine;
use kontiki_storage::log::{Log, LogOptions, LogReader, Recovered, RecoveredGroup};
use kontiki_storage::machine::{self, Machine, MachineReader};
use kontiki_types::reshape::{Reshape, Seal};
use kontiki_types::txn::{Decision, Step, TxnId, TxnStep};
use kontiki_types::{Command, Descriptor, Fault, NodeId, PartitionId, ReplicaId, StoreId, Version, encoding};
use openraft::EntryPayload;

use crate::adapter::applier::Prepared;
use crate::base::codec;
use crate::base::type_config::{Entry, LogId, Membership};
use crate::node::groups::open_log;

/// Bytes of entries that are read from the log at once.
const REPLAY_BYTES: usize = 8 * 1024 * 1024;

/// The end of a replica's log, in the order of elections: the greater one is newer. The order of the fields matters: a
/// term can have two leaders one after the other, and the entries of the second are newer however long the log of the
/// first is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogEnd {
    /// The term of the last entry.
    pub term: u64,
    /// The replica that led when it was written.
    pub leader: ReplicaId,
    /// Its index; 0 with term 0: there is none.
    pub index: u64,
}

impl LogEnd {
    fn at(id: LogId) -> Self {
        Self { term: id.leader_id.term, leader: ReplicaId(id.leader_id.node_id), index: id.index }
    }
}

/// The voters and their nodes: one set, or two in the middle of a change, when a majority of each is needed.
pub type VoterSets = Vec<BTreeMap<ReplicaId, NodeId>>;

/// One replica as it was found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundReplica {
    /// Its partition, as far as it was applied.
    pub descriptor: Descriptor,
    /// Which replica of the group it is.
    pub replica: ReplicaId,
    /// The last entry that was applied.
    pub applied: LogEnd,
    /// The last entry that was known here to be committed: acknowledged, or about to be.
    pub committed: LogEnd,
    /// The last entry.
    pub last: LogEnd,
    /// The voters by the last entry that names them, committed or not: that counts in elections. Empty: its log names
    /// none yet.
    pub voters: VoterSets,
    /// The version of the newest write applied.
    pub clock: Version,
}

/// Each partition that is held, and its replica, or why it cannot be read.
pub type Looked<E> = Vec<(PartitionId, Result<FoundReplica, E>)>;

/// The log and the engine of a node that does not run.
pub struct Offline {
    engine: Arc<dyn Engine>,
    reader: LogReader,
    recovered: Recovered,
    /// Holds the log's files.
    _log: Log,
}

impl Offline {
    /// Opens both. Opening repairs what an interrupted write has left, as a start does: hand in copies of what must
    /// stay as it is.
    pub fn open(disk: Arc<dyn Disk>, store: StoreId, options: LogOptions, engine: Arc<dyn Engine>) -> Result<Self, Fault> {
        let (log, recovered) = open_log(disk, store, options, false, &Machine::list(engine.as_ref())?)?;
        Ok(Self { engine, reader: log.reader(), recovered, _log: log })
    }

    /// The replicas that are held, by partition; a fault where one cannot be read.
    pub fn replicas(&self) -> Result<Looked<Fault>, Fault> {
        Ok(self.partitions()?.into_iter().map(|partition| (partition, self.found(partition))).collect())
    }

    /// The partitions that are held now.
    pub fn partitions(&self) -> Result<Vec<PartitionId>, Fault> {
        Machine::list(self.engine.as_ref())
    }

    /// The replica of a partition that is held.
    pub fn found(&self, partition: PartitionId) -> Result<FoundReplica, Fault> {
        let machine = self.machine(partition)?;
        let applied = machine.position().map(|bytes| codec::decode_log_id(bytes, "the applied position")).transpose()?;
        let applied = applied.map(LogEnd::at).unwrap_or_default();
        let log = self.recovered.groups.get(&partition);
        let committed = self.committed(partition)?;
        let last = log.map(|log| self.last(partition, log)).transpose()?.flatten().map(LogEnd::at).unwrap_or_default();
        Ok(FoundReplica {
            descriptor: machine.descriptor().as_ref().clone(),
            replica: machine.replica(),
            applied,
            // Nothing is applied that is not committed.
            committed: committed.map(LogEnd::at).unwrap_or_default().max(applied),
            last: last.max(applied),
            voters: self.voters(&machine)?,
            clock: machine.reader().clock(),
        })
    }

    fn committed(&self, partition: PartitionId) -> Result<Option<LogId>, Fault> {
        let stored = self.recovered.groups.get(&partition).and_then(|log| log.committed.as_deref());
        stored.map(|bytes| codec::decode_log_id(bytes, "the stored commit point")).transpose()
    }

    fn last(&self, partition: PartitionId, log: &RecoveredGroup) -> Result<Option<LogId>, Fault> {
        if let Some(last) = log.last_index {
            let entries = self.reader.read(partition, last..last + 1, 0)?;
            let (index, bytes) = entries.into_iter().next().ok_or_else(|| hole(partition, last))?;
            return Ok(Some(codec::decode_entry(index, &bytes)?.log_id));
        }
        let purged = log.purged.as_ref().map(|(_, stored)| codec::decode_log_id(stored, "the stored purge point"));
        purged.transpose()
    }

    /// The voters at the end of the log.
    fn voters(&self, machine: &Machine) -> Result<VoterSets, Fault> {
        let applied = machine.membership().map(codec::decode_stored_membership).transpose()?;
        let mut voters = applied.map(|stored| voter_sets(stored.membership())).unwrap_or_default();
        self.entries(machine.descriptor().id, not_applied(machine)..=u64::MAX, |entries| {
            for entry in entries {
                if let EntryPayload::Membership(membership) = &entry.payload {
                    voters = voter_sets(membership);
                }
            }
            Ok(())
        })?;
        Ok(voters)
    }

    fn machine(&self, partition: PartitionId) -> Result<Machine, Fault> {
        let machine = Machine::open(self.engine.clone(), partition)?;
        machine.ok_or_else(|| Fault::Invariant(format!("{partition} was listed and is not held")))
    }

    /// Applies the entries behind the applied position. The reader then sees everything that this disk knows of the
    /// partition.
    pub fn replay(&self, partition: PartitionId) -> Result<MachineReader, Fault> {
        self.replay_unless(partition, |_, _| false)
    }

    /// As [`Offline::replay`], but leaves out each `Absorb` for whose right partition and seal `is_void` says so. An
    /// `Absorb` that was never committed would take the keys of a partition that has gone on without it.
    pub fn replay_unless(
        &self,
        partition: PartitionId,
        is_void: impl Fn(PartitionId, Seal) -> bool,
    ) -> Result<MachineReader, Fault> {
        self.apply_log(partition, u64::MAX, is_void)
    }

    /// Applies the entries that are known here to be committed, as a start does.
    pub fn replay_committed(&self, partition: PartitionId) -> Result<MachineReader, Fault> {
        match self.committed(partition)? {
            Some(committed) => self.apply_log(partition, committed.index, |_, _| false),
            None => Ok(self.machine(partition)?.reader()),
        }
    }

    fn apply_log(
        &self,
        partition: PartitionId,
        last: u64,
        is_void: impl Fn(PartitionId, Seal) -> bool,
    ) -> Result<MachineReader, Fault> {
        let mut machine = self.machine(partition)?;
        let counts = |command: &&[u8]| match encoding::decode::<Command<&[u8]>>(command) {
            Ok(Command::Reshape(reshape)) => !matches!(*reshape, Reshape::Absorb { right, seal } if is_void(right, seal)),
            _ => true,
        };
        self.entries(partition, not_applied(&machine)..=last, |entries| {
            let prepared: Vec<Prepared> = entries.iter().map(Prepared::new).collect();
            let borrowed = prepared.iter().map(Prepared::as_entry);
            let borrowed: Vec<_> =
                borrowed.map(|entry| machine::Entry { command: entry.command.filter(counts), ..entry }).collect();
            machine.apply(&borrowed).map(drop)
        })?;
        Ok(machine.reader())
    }

    /// As [`Offline::replay`], then lifts the seal and releases all locks: transactions without a decision leave no
    /// rows. The replica is of no use to its cluster afterwards, and its left neighbour cannot absorb it any more.
    pub fn resolve(&self, partition: PartitionId, decisions: &BTreeMap<TxnId, Decision>) -> Result<MachineReader, Fault> {
        let reader = self.replay(partition)?;
        let resolve = |(txn, _)| {
            Step::Txn(reader.descriptor().epoch, Box::new(TxnStep::Resolve { txn, decision: decisions.get(&txn).copied() }))
        };
        let steps: Vec<Step<&[u8]>> = reader.locks().iter().map(resolve).collect();
        let unseal = reader.seal().map(|seal| Command::Reshape(Box::new(Reshape::Unseal { seal })));
        let release = (!steps.is_empty()).then_some(Command::Steps { stamp_ms: 0, after: Version::ZERO, steps });
        let mut machine = self.machine(partition)?;
        for command in unseal.into_iter().chain(release) {
            let (command, position) = (encoding::encode(&command), machine.position().unwrap_or_default().to_vec());
            let index = not_applied(&machine);
            machine.apply(&[machine::Entry { index, position: &position, membership: None, command: Some(&command) }])?;
        }
        Ok(machine.reader())
    }

    /// Hands over what the log has of some entries, piece by piece.
    fn entries(
        &self,
        partition: PartitionId,
        wanted: RangeInclusive<u64>,
        mut take: impl FnMut(&[Entry]) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let Some(last) = self.recovered.groups.get(&partition).and_then(|log| log.last_index) else { return Ok(()) };
        let (mut next, last) = (*wanted.start(), last.min(*wanted.end()));
        while next <= last {
            let stored = self.reader.read(partition, next..last + 1, REPLAY_BYTES)?;
            if stored.first().is_none_or(|(index, _)| *index != next) {
                return Err(hole(partition, next));
            }
            let entries = stored.iter().map(|(index, bytes)| codec::decode_entry(*index, bytes));
            let entries = entries.collect::<Result<Vec<_>, _>>()?;
            next += entries.len() as u64;
            take(&entries)?;
        }
        Ok(())
    }
}

/// The first entry that a replica has not applied.
fn not_applied(machine: &Machine) -> u64 {
    machine.position().map_or(0, |_| machine.applied_index() + 1)
}

fn voter_sets(membership: &Membership) -> VoterSets {
    let node = |id: &u64| membership.get_node(id).map(|node| (ReplicaId(*id), NodeId(node.node)));
    membership.get_joint_config().iter().map(|set| set.iter().filter_map(node).collect()).collect()
}

fn hole(partition: PartitionId, index: u64) -> Fault {
    Fault::corrupt(
        format!("the raft log of {partition}"),
        format!("entry {index} is missing, and what comes after it is of no use without it"),
    )
}
