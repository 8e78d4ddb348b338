//! Ambushes are faults triggered by a step of a split or a merge. These steps take only milliseconds, so a fault at a
//! random time rarely hits one.
//!
//! ```text
//!   split or merge request ── a leader appends the entry ── [it applies the entry] ── after_ms ── an ordinary fault begins
//! ```

use std::collections::BTreeMap;

use kontiki_raft::Group;
use kontiki_types::reshape::Reshape;
use kontiki_types::{Command, PartitionId};

use super::{Set, What};
use crate::clock;
use crate::cluster::Cluster;
use crate::host::Death;
use crate::invariants::entries;
use crate::workload::Order;

/// A triggered fault (ambush) is abandoned if the log entry that it waits for has not appeared within this time.
const WAITS_US: u64 = 3_000_000;

/// The kind of split or merge log entry that triggers the fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the commands of these names")]
pub enum Entry {
    Split,
    Seal,
    Absorb,
}

/// The nodes that the fault hits, among the replicas of the partition whose log entry triggered it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Victims {
    /// The leader.
    Leader,
    /// The follower at this index, modulo the number of followers.
    Follower(usize),
    /// All replicas except the leader.
    Followers,
    /// All replicas.
    All,
}

/// What the triggered fault does to the nodes that it hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Harm {
    /// Their processes crash.
    Crash(Death),
    /// They are cut off from the other nodes.
    Cut,
    /// Their replicas of the partition stop applying entries.
    Stall,
    /// Like `Stall`, and the replica on the first of these nodes is also moved to another node.
    Evict,
}

/// A request to split or merge, and the fault that it triggers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ambush {
    /// The split or the merge.
    pub order: Order,
    /// The log entry that triggers the fault.
    pub entry: Entry,
    /// Whether the fault waits until the leader has applied the entry, rather than only appended it.
    pub once_applied: bool,
    /// The additional delay before the fault starts.
    pub after_ms: u64,
    /// The nodes that the fault hits.
    pub victims: Victims,
    /// What the fault does to those nodes.
    pub harm: Harm,
}

/// A fault that is waiting for the log entry that triggers it.
pub(super) struct Waiting {
    ambush: Ambush,
    until_us: u64,
    /// The next log index to inspect on each leader, by machine and partition.
    next: BTreeMap<(usize, PartitionId), u64>,
    found: Option<Found>,
    due_us: Option<u64>,
}

struct Found {
    leader: usize,
    partition: PartitionId,
    index: u64,
    followers: Vec<usize>,
}

impl Waiting {
    pub(super) fn new(ambush: Ambush) -> Self {
        Self { ambush, until_us: clock::now_us() + WAITS_US, next: BTreeMap::new(), found: None, due_us: None }
    }

    pub(super) fn has_given_up(&self) -> bool {
        clock::now_us() > self.until_us
    }

    /// Returns the fault once it is due.
    pub(super) fn look(&mut self, cluster: &Cluster) -> Option<What> {
        if self.found.is_none() {
            self.found = (0..cluster.hosts().len()).find_map(|machine| self.find_on(cluster, machine));
        }
        let found = self.found.as_ref()?;
        if self.due_us.is_none() && self.ambush.once_applied {
            let group = cluster.hosts()[found.leader].running()?.groups()?.get(found.partition)?;
            if group.reader().applied_index() < found.index {
                return None;
            }
        }
        let due_us = *self.due_us.get_or_insert(clock::now_us() + self.ambush.after_ms * 1000);
        (due_us <= clock::now_us()).then(|| found.fault(&self.ambush, cluster))
    }

    fn find_on(&mut self, cluster: &Cluster, leader: usize) -> Option<Found> {
        let groups = cluster.hosts()[leader].running()?.groups()?;
        for group in groups.all().into_iter().filter(Group::is_leader) {
            let (partition, log) = (group.partition(), groups.log_reader());
            let end = log.last_index(partition).map_or(0, |last| last + 1);
            let from = self.next.insert((leader, partition), end).unwrap_or(end);
            if from >= end {
                continue;
            }
            // Injected disk errors are meant for the node, so this read must not consume them.
            cluster.hosts()[leader].log.observed(true);
            let new = log.read(partition, from..end, usize::MAX).unwrap_or_default();
            cluster.hosts()[leader].log.observed(false);
            if let Some((index, _)) = new.iter().find(|(_, bytes)| entry_of(bytes) == Some(self.ambush.entry)) {
                let holds = |at: &usize| group.descriptor().replica_on(cluster.hosts()[*at].who().node).is_some();
                let followers = (0..cluster.hosts().len()).filter(|at| *at != leader).filter(holds).collect();
                return Some(Found { leader, partition, index: *index, followers });
            }
        }
        None
    }
}

impl Found {
    fn fault(&self, ambush: &Ambush, cluster: &Cluster) -> What {
        let followers: Set = self.followers.iter().map(|at| 1 << at).sum();
        let nodes = match ambush.victims {
            Victims::Leader => 1 << self.leader,
            Victims::Follower(number) => 1 << self.followers.iter().cycle().nth(number).unwrap_or(&self.leader),
            Victims::Followers => followers,
            Victims::All => followers | 1 << self.leader,
        };
        match ambush.harm {
            Harm::Crash(death) => What::Crash { nodes, death, silent: ambush.after_ms.is_multiple_of(2) },
            Harm::Cut => What::Apart { nodes },
            Harm::Stall => What::Stall { nodes, partition: Some(self.partition) },
            Harm::Evict => {
                What::Evict { node: nodes.trailing_zeros() as usize % cluster.hosts().len(), partition: self.partition }
            }
        }
    }
}

fn entry_of(bytes: &[u8]) -> Option<Entry> {
    let Command::Reshape(reshape) = entries::command(bytes)? else { return None };
    match *reshape {
        Reshape::Split { .. } => Some(Entry::Split),
        Reshape::Seal { .. } => Some(Entry::Seal),
        Reshape::Absorb { .. } => Some(Entry::Absorb),
        Reshape::Unseal { .. } | Reshape::Pin { .. } => None,
    }
}
