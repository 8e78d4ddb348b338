//! Offline access to the replicas of a stopped node: their data, and how far their logs extend. It
//! is used by the tool that rebuilds a cluster which has lost its quorums, and to prepare a single
//! node for a bulk load.
//!
//! ```text
//!   engine ── Machine: the applied state ───┐
//!   log ───── entries not yet applied ──────┴── replay ──> all data on this disk
//! ```
//!
//! An acknowledged write is in the logs of a majority, whether or not this disk has recorded it as
//! committed. The whole log is therefore replayed. Its tail may contain entries that were never
//! acknowledged, but keeping them is better than losing acknowledged ones.
//!
//! A replay changes the set of replicas. A split creates a child, whose own log may already be on
//! the disk, and a merge removes the right neighbour.
//!
//! **Invariant:** nothing here votes, sends messages or takes part in a group.

mod salvage;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use kontiki_storage::disk::Disk;
use kontiki_storage::engine::Engine;
use kontiki_storage::log::{Log, LogOptions, LogReader, Record, Recovered, RecoveredGroup};
use kontiki_storage::machine::{self, Load, Machine, MachineReader};
use kontiki_types::check::{CheckCommand, Finding};
use kontiki_types::reshape::{Reshape, Seal};
use kontiki_types::txn::{Decision, Step, TxnId, TxnStep};
use kontiki_types::{
    CallError, Command, Descriptor, Fault, NodeId, PartitionId, Reject, ReplicaId, StoreId,
    Version, encoding,
};
use openraft::EntryPayload;

pub use self::salvage::Salvaged;
use crate::adapter::applier::Prepared;
use crate::adapter::state_machine::{applied_position, not_applied};
use crate::base::codec;
use crate::base::type_config::{Entry, LogId, Membership};
use crate::node::groups::open_log;

/// How many bytes of entries are read from the log at a time.
const REPLAY_BYTES: usize = 8 * 1024 * 1024;

/// The last position of a replica's log, ordered as in elections: a greater position is newer. The
/// derived order compares term, leader and index, in that order. In openraft a term can have two
/// successive leaders, and the second leader's entries are newer no matter how long the first
/// leader's log is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogEnd {
    /// The term of the last entry.
    pub term: u64,
    /// The replica that was the leader when the entry was written.
    pub leader: ReplicaId,
    /// The entry's index. Index 0 with term 0 means that there is no entry.
    pub index: u64,
}

impl LogEnd {
    fn at(id: LogId) -> Self {
        Self { term: id.leader_id.term, leader: ReplicaId(id.leader_id.node_id), index: id.index }
    }
}

/// The voters and their nodes. There is one set, or two during joint consensus, when a majority of
/// each is needed.
pub type VoterSets = Vec<BTreeMap<ReplicaId, NodeId>>;

/// The state of one replica as found on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundReplica {
    /// The partition's descriptor as of the last applied entry.
    pub descriptor: Descriptor,
    /// The replica's id within its group.
    pub replica: ReplicaId,
    /// The last entry that was applied.
    pub applied: LogEnd,
    /// The last entry that this replica knew to be committed. It was acknowledged, or about to be.
    pub committed: LogEnd,
    /// The last entry.
    pub last: LogEnd,
    /// The voters according to the last membership entry, committed or not, because that is what
    /// elections use. Empty if the replica has no membership yet.
    pub voters: VoterSets,
    /// The version of the newest write applied.
    pub clock: Version,
    /// What the partition's replica checks have found and not cleared, as of the end of the log.
    pub finding: Option<Finding>,
}

/// The log and the engine of a stopped node.
pub struct Offline {
    engine: Arc<dyn Engine>,
    reader: LogReader,
    recovered: Recovered,
    log: Log,
}

impl Offline {
    /// Opens the log and the engine. As at startup, opening repairs the effects of an interrupted
    /// write, so pass copies if the originals must stay unchanged.
    pub fn open(
        disk: Arc<dyn Disk>,
        store: StoreId,
        options: LogOptions,
        engine: Arc<dyn Engine>,
    ) -> Result<Self, Fault> {
        let (log, recovered) =
            open_log(disk, store, options, false, &Machine::list(engine.as_ref())?)?;
        Ok(Self { engine, reader: log.reader(), recovered, log })
    }

    /// Returns the partitions that the engine currently contains.
    pub fn partitions(&self) -> Result<Vec<PartitionId>, Fault> {
        Machine::list(self.engine.as_ref())
    }

    /// Returns the replica of a partition that the engine contains.
    pub fn found(&self, partition: PartitionId) -> Result<FoundReplica, Fault> {
        let machine = self.machine(partition)?;
        let applied = applied_position(&machine)?.map(LogEnd::at).unwrap_or_default();
        let log = self.recovered.groups.get(&partition);
        let committed = self.committed(partition)?;
        let last = log
            .map(|log| self.last(partition, log))
            .transpose()?
            .flatten()
            .map(LogEnd::at)
            .unwrap_or_default();
        Ok(FoundReplica {
            descriptor: machine.descriptor().as_ref().clone(),
            replica: machine.replica(),
            applied,
            // Every applied entry is committed.
            committed: committed.map(LogEnd::at).unwrap_or_default().max(applied),
            last: last.max(applied),
            voters: self.voters(&machine)?,
            clock: machine.reader().clock(),
            finding: self.finding(&machine)?,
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
        let purged = log
            .purged
            .as_ref()
            .map(|(_, stored)| codec::decode_log_id(stored, "the stored purge point"));
        purged.transpose()
    }

    /// Returns the voters as of the end of the log.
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

    /// Returns the finding as of the end of the log. A replica that a check has stopped never
    /// applies the entry that says so.
    fn finding(&self, machine: &Machine) -> Result<Option<Finding>, Fault> {
        let mut newest = machine.reader().check_state().finding.clone();
        self.entries(machine.descriptor().id, not_applied(machine)..=u64::MAX, |entries| {
            for entry in entries {
                if let EntryPayload::Normal(payload) = &entry.payload
                    && let Ok(Command::Check(check)) =
                        encoding::decode::<Command<&[u8]>>(&payload.0)
                    && let CheckCommand::End { state, .. } = *check
                {
                    newest = state.finding;
                }
            }
            Ok(())
        })?;
        Ok(newest.map(|(finding, _)| finding))
    }

    fn machine(&self, partition: PartitionId) -> Result<Machine, Fault> {
        let machine = Machine::open(self.engine.clone(), partition)?;
        machine.ok_or_else(|| Fault::Invariant(format!("{partition} was listed and is not held")))
    }

    /// Returns the encoded commands that a start would apply to a partition.
    pub fn unapplied(&self, partition: PartitionId) -> Result<Vec<Bytes>, Fault> {
        let mut commands = Vec::new();
        self.entries(partition, not_applied(&self.machine(partition)?)..=u64::MAX, |entries| {
            for entry in entries {
                if let EntryPayload::Normal(payload) = &entry.payload {
                    commands.push(payload.0.clone());
                }
            }
            Ok(())
        })?;
        Ok(commands)
    }

    /// Applies the entries after the applied position. The returned reader sees all data that this
    /// disk has for the partition.
    pub fn replay(&self, partition: PartitionId) -> Result<MachineReader, Fault> {
        self.replay_unless(partition, |_, _| false)
    }

    /// Like [`Offline::replay`], but skips each merge (`Absorb`) for which `is_void` returns true.
    /// `is_void` gets the right-hand partition of the merge and the seal that froze it. Replaying a
    /// merge that was never committed would take the keys of a partition that has continued to run
    /// unmerged.
    pub fn replay_unless(
        &self,
        partition: PartitionId,
        is_void: impl Fn(PartitionId, Seal) -> bool,
    ) -> Result<MachineReader, Fault> {
        self.apply_log(partition, u64::MAX, is_void)
    }

    /// Applies the entries that this replica knows to be committed, as a normal start does.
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
            Ok(Command::Reshape(reshape)) => {
                !matches!(*reshape, Reshape::Absorb { right, seal } if is_void(right, seal))
            }
            // Skip the entries of replica checks. They change no data, and would end the apply
            // batch early.
            Ok(Command::Check(_)) => false,
            _ => true,
        };
        self.entries(partition, not_applied(&machine)..=last, |entries| {
            let prepared: Vec<Prepared> = entries.iter().map(Prepared::new).collect();
            let borrowed = prepared.iter().map(Prepared::as_entry);
            let borrowed: Vec<_> = borrowed
                .map(|entry| machine::Entry { command: entry.command.filter(counts), ..entry })
                .collect();
            machine.apply(&borrowed).map(drop)
        })?;
        Ok(machine.reader())
    }

    /// Like [`Offline::replay`], but then unfreezes the partition if it was sealed for a merge, and
    /// releases all locks. The writes of transactions that are not in `decisions` are discarded.
    /// Afterwards the replica is unusable for its cluster, and can no longer be merged into its
    /// left neighbour.
    pub fn resolve(
        &self,
        partition: PartitionId,
        decisions: &BTreeMap<TxnId, Decision>,
    ) -> Result<MachineReader, Fault> {
        let reader = self.replay(partition)?;
        let resolve = |(txn, _)| {
            Step::Txn(
                reader.descriptor().epoch,
                Box::new(TxnStep::Resolve { txn, decision: decisions.get(&txn).copied() }),
            )
        };
        let steps: Vec<Step<&[u8]>> = reader.locks().iter().map(resolve).collect();
        let unseal = reader.seal().map(|seal| Command::Reshape(Box::new(Reshape::Unseal { seal })));
        let release = (!steps.is_empty()).then_some(Command::Steps {
            stamp_ms: 0,
            after: Version::ZERO,
            steps,
        });
        let mut machine = self.machine(partition)?;
        for command in unseal.into_iter().chain(release) {
            let command = encoding::encode(&command);
            let position = machine.position().unwrap_or_default().to_vec();
            let index = not_applied(&machine);
            machine.apply(&[machine::Entry {
                index,
                position: &position,
                membership: None,
                command: Some(&command),
            }])?;
        }
        Ok(machine.reader())
    }

    /// Replays every log to its end, as `node` would at its next start if it is the only member of
    /// every group. Rejects a group that has another member, because the end of its log may not be
    /// committed. Also rejects a group that has never had a leader.
    pub fn replay_alone(&self, node: NodeId) -> Result<(), CallError> {
        let mut seen = BTreeSet::new();
        loop {
            // Each round replays the partitions that the splits of the previous round have created.
            let mut round = self.partitions()?;
            round.retain(|partition| seen.insert(*partition));
            if round.is_empty() {
                return Ok(());
            }
            for partition in round {
                // A merge may have removed the partition since it was listed.
                let Some(machine) = Machine::open(self.engine.clone(), partition)? else {
                    continue;
                };
                check_alone(
                    partition,
                    node,
                    self.voters(&machine)?.into_iter().flat_map(BTreeMap::into_values),
                )?;
                let descriptor = self.replay(partition)?.descriptor();
                check_alone(
                    partition,
                    node,
                    descriptor.replicas.iter().map(|replica| replica.node),
                )?;
                if self.applied(partition)?.is_none_or(|applied| applied.leader_id.term == 0) {
                    let why = format!(
                        "{partition} has never had a leader; start the node, and stop it once it \
                         is ready"
                    );
                    return Err(Reject::invalid(why).into());
                }
            }
        }
    }

    /// Begins a bulk load, whose rows get versions above `above`. [`Offline::replay_alone`] must
    /// have succeeded.
    ///
    /// The rows will be in no log entry, so all applied entries are first purged durably. A replica
    /// that is added later then finds no log to replay, and is sent a snapshot.
    pub fn into_load(mut self, above: Version) -> Result<Load, CallError> {
        let load = Load::begin(self.engine.clone(), above)?;
        let mut purges = Vec::new();
        for group in self.partitions()? {
            let purge = |last: LogId| Record::Purge {
                group,
                upto: last.index,
                state: codec::encode_log_id(&last),
            };
            purges.extend(self.applied(group)?.map(purge));
        }
        self.engine.flush()?;
        self.log.write(&purges)?;
        self.log.sync()?;
        Ok(load)
    }

    /// Returns the last entry that a partition's replica has applied.
    fn applied(&self, partition: PartitionId) -> Result<Option<LogId>, Fault> {
        applied_position(&self.machine(partition)?)
    }

    /// Passes the log's entries within `wanted` to `take`, in chunks.
    fn entries(
        &self,
        partition: PartitionId,
        wanted: RangeInclusive<u64>,
        mut take: impl FnMut(&[Entry]) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let Some(last) = self.recovered.groups.get(&partition).and_then(|log| log.last_index)
        else {
            return Ok(());
        };
        let mut next = *wanted.start();
        let last = last.min(*wanted.end());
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

/// Checks that `node` is the only one among the `members` of a partition.
fn check_alone(
    partition: PartitionId,
    node: NodeId,
    mut members: impl Iterator<Item = NodeId>,
) -> Result<(), Reject> {
    match members.find(|member| *member != node) {
        Some(other) => Err(Reject::invalid(format!(
            "{partition} also has a replica on {other}; load before other nodes join"
        ))),
        None => Ok(()),
    }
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
