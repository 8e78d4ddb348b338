//! Ambushes are faults triggered by a step of a split, a merge, a membership change or a two-phase
//! commit. These steps take only milliseconds, so a fault at a random time rarely hits one.
//!
//! ```text
//!   [a request] ── a leader appends the entry ── [it applies the entry] ── after_ms ── an ordinary fault begins
//! ```

use std::collections::BTreeMap;

use kontiki_raft::Group;
use kontiki_storage::simulation;
use kontiki_types::reshape::Reshape;
use kontiki_types::txn::{Step, TxnStep};
use kontiki_types::{Bytes, Command, NamespaceId, NodeId, PartitionId, key};

use super::{Set, What};
use crate::clock;
use crate::cluster::Cluster;
use crate::host::Death;
use crate::invariants::entries;
use crate::workload::Order;

/// A triggered fault (ambush) is abandoned if the log entry that it waits for has not appeared
/// within this time.
const WAITS_US: u64 = 3_000_000;

/// The kind of log entry that triggers the fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entry {
    /// Splits a partition.
    Split,
    /// Freezes the right partition of a merge.
    Seal,
    /// Completes a merge.
    Absorb,
    /// Adds a learner.
    Learner,
    /// Begins a joint membership.
    Joint,
    /// Locks the keys that a transaction writes in a participant.
    Prepare,
    /// Decides a transaction that has other participants.
    Commit,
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
    /// The leader and the learners, which must not amount to a quorum.
    LeaderWithLearners,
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
    /// For a step of a transaction: its partition is split below the step's key. Meanwhile, the
    /// transaction's other partition applies nothing on any node, so that the transaction stays
    /// open.
    Split,
}

/// A log entry to wait for, and the fault that it triggers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ambush {
    /// The request that causes the entry, unless the clients do.
    pub order: Option<Order>,
    /// The log entry that triggers the fault.
    pub entry: Entry,
    /// Whether the fault waits until the leader has applied the entry, rather than only appended
    /// it.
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
    learners: Set,
    keys: Option<TxnKeys>,
}

/// Internal keys of a transaction: one in the partition whose entry was found, and one in another.
struct TxnKeys {
    here: Bytes,
    elsewhere: Bytes,
}

impl Waiting {
    pub(super) fn new(ambush: Ambush) -> Self {
        Self {
            ambush,
            until_us: clock::now_us() + WAITS_US,
            next: BTreeMap::new(),
            found: None,
            due_us: None,
        }
    }

    pub(super) fn has_given_up(&self) -> bool {
        clock::now_us() > self.until_us
    }

    /// Returns the faults once they are due.
    pub(super) fn look(&mut self, cluster: &Cluster) -> Option<Vec<What>> {
        if self.found.is_none() {
            self.found =
                (0..cluster.hosts().len()).find_map(|machine| self.find_on(cluster, machine));
        }
        let found = self.found.as_ref()?;
        if self.due_us.is_none() && self.ambush.once_applied {
            let group = cluster.hosts()[found.leader].running()?.groups()?.get(found.partition)?;
            if group.reader().applied_index() < found.index {
                return None;
            }
        }
        let due_us = *self.due_us.get_or_insert(clock::now_us() + self.ambush.after_ms * 1000);
        (due_us <= clock::now_us()).then(|| found.faults(&self.ambush, cluster))
    }

    fn find_on(&mut self, cluster: &Cluster, leader: usize) -> Option<Found> {
        let groups = cluster.hosts()[leader].running()?.groups()?;
        for group in groups.all().into_iter().filter(Group::is_leader) {
            let partition = group.partition();
            let log = groups.log_reader();
            let end = log.last_index(partition).map_or(0, |last| last + 1);
            let from = self.next.insert((leader, partition), end).unwrap_or(end);

            // Raft uses a membership as soon as its entry is appended.
            if is_in_membership(&group, self.ambush.entry) {
                return Some(Found::new(cluster, leader, &group, end.saturating_sub(1)));
            }

            if from >= end {
                continue;
            }

            // Injected disk errors are meant for the node, so this read must not consume them.
            cluster.hosts()[leader].log.observed(true);
            let new = log.read(partition, from..end, usize::MAX).unwrap_or_default();
            cluster.hosts()[leader].log.observed(false);
            for (index, bytes) in &new {
                let Some(command) = entries::command(bytes) else { continue };
                let keys = txn_keys(&command, self.ambush.entry);
                if keys.is_some() || reshape_of(&command) == Some(self.ambush.entry) {
                    return Some(Found { keys, ..Found::new(cluster, leader, &group, *index) });
                }
            }
        }

        None
    }
}

impl Found {
    fn new(cluster: &Cluster, leader: usize, group: &Group, index: u64) -> Self {
        let node = |at: &usize| cluster.hosts()[*at].who().node;
        let others = (0..cluster.hosts().len()).filter(|at| *at != leader);
        let followers: Vec<_> =
            others.filter(|at| group.descriptor().replica_on(node(at)).is_some()).collect();
        let learners = followers
            .iter()
            .filter(|at| learners(group).contains(&node(at)))
            .map(|at| 1 << at)
            .sum();
        Self { leader, partition: group.partition(), index, followers, learners, keys: None }
    }

    fn faults(&self, ambush: &Ambush, cluster: &Cluster) -> Vec<What> {
        simulation::probe("ambush-at-learner", ambush.entry == Entry::Learner);
        simulation::probe("ambush-at-joint-membership", ambush.entry == Entry::Joint);
        simulation::probe("ambush-at-prepare", ambush.entry == Entry::Prepare);
        simulation::probe("ambush-at-commit", ambush.entry == Entry::Commit);

        let followers: Set = self.followers.iter().map(|at| 1 << at).sum();
        let nodes = match ambush.victims {
            Victims::Leader => 1 << self.leader,
            Victims::Follower(number) => {
                1 << self.followers.iter().cycle().nth(number).unwrap_or(&self.leader)
            }
            Victims::Followers => followers,
            Victims::LeaderWithLearners => self.learners | 1 << self.leader,
            Victims::All => followers | 1 << self.leader,
        };
        match ambush.harm {
            Harm::Crash(death) => {
                vec![What::Crash { nodes, death, silent: ambush.after_ms.is_multiple_of(2) }]
            }
            Harm::Cut => vec![What::Apart { nodes }],
            Harm::Stall => vec![What::Stall { nodes, partition: Some(self.partition) }],
            Harm::Evict => {
                vec![What::Evict {
                    node: nodes.trailing_zeros() as usize % cluster.hosts().len(),
                    partition: self.partition,
                }]
            }
            Harm::Split => self.split(cluster).unwrap_or_default(),
        }
    }

    fn split(&self, cluster: &Cluster) -> Option<Vec<What>> {
        let keys = self.keys.as_ref()?;
        let plan = cluster.plan();
        let cuts = plan.letters().into_iter().flat_map(|letter| plan.cuts_of(letter));
        let at = cuts
            .filter(|at| key::internal(NamespaceId::DEFAULT, at.as_bytes()) <= keys.here)
            .max()?;

        let other = cluster.hosts()[self.leader].running()?.held_map().lookup(&keys.elsewhere)?.id;
        let stall = What::Stall { nodes: (1 << plan.machines()) - 1, partition: Some(other) };
        Some(vec![stall, What::Reshape(Order::Split(at))])
    }
}

fn learners(group: &Group) -> Vec<NodeId> {
    let membership = group.membership();
    let learners = membership
        .nodes
        .iter()
        .filter(|(replica, _)| !membership.voters.iter().any(|set| set.contains(replica)));
    learners.map(|(_, node)| *node).collect()
}

/// Returns whether a group has the membership that this kind of entry establishes.
fn is_in_membership(group: &Group, entry: Entry) -> bool {
    match entry {
        Entry::Learner => group.descriptor().is_changing() && !learners(group).is_empty(),
        Entry::Joint => group.descriptor().is_changing() && group.membership().voters.len() > 1,
        _ => false,
    }
}

/// Returns the keys of the first transaction that takes this kind of step in a command.
fn txn_keys(command: &Command<&[u8]>, entry: Entry) -> Option<TxnKeys> {
    command.steps().iter().find_map(|step| {
        let Step::Txn(_, step) = step else { return None };
        match (entry, &**step) {
            (
                Entry::Prepare,
                TxnStep::Prepare { anchor, part, .. }
                | TxnStep::PrepareBranches { anchor, part, .. }
                | TxnStep::PreparePage { anchor, part, .. },
            ) => Some(TxnKeys {
                here: part.ops().map(|op| op.span().start).max()?,
                elsewhere: anchor.clone(),
            }),
            (
                Entry::Commit,
                TxnStep::Commit(commit)
                | TxnStep::CommitBranches { commit, .. }
                | TxnStep::CommitPage(commit),
            ) => Some(TxnKeys {
                here: commit.anchor.clone(),
                elsewhere: commit.others.first()?.start.clone(),
            }),
            _ => None,
        }
    })
}

fn reshape_of(command: &Command<&[u8]>) -> Option<Entry> {
    let Command::Reshape(reshape) = command else { return None };
    match **reshape {
        Reshape::Split { .. } => Some(Entry::Split),
        Reshape::Seal { .. } => Some(Entry::Seal),
        Reshape::Absorb { .. } => Some(Entry::Absorb),
        Reshape::Unseal { .. } | Reshape::Pin { .. } => None,
    }
}
