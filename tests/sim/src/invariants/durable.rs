//! An applied entry may have been acknowledged, so it must be, and remain, durable on a majority of
//! its group's voters. A power cut of all machines must not lose it.
//!
//! Only the newest applied entry of each partition is checked, since it implies all earlier ones.
//! The invariant remembers that entry, so the next check notices if the entry was never durable and
//! a crash has lost it meanwhile.
//!
//! Source: the guarantee that an acknowledged write is fsynced on a majority, and Ongaro's thesis,
//! section 5.2, on persisted state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kontiki_raft::GroupStatus;
use kontiki_storage::log::{Log, LogReader};
use kontiki_types::{NodeId, PartitionId, PartitionMap, StoreId};

use super::Invariant;
use super::entries::{self, Mark};
use crate::watch::{NodeSeen, Seen};

/// The newest entry of each partition that was applied somewhere.
#[derive(Default)]
pub(crate) struct Durable {
    applied: BTreeMap<PartitionId, Applied>,
    /// The voters of each partition, with the last log index at the time this set of voters was
    /// first seen. Once the entry at that index is applied, these voters hold all earlier entries.
    /// Until then, entries may have been committed by the previous voters.
    voters: BTreeMap<PartitionId, (Vec<NodeId>, u64)>,
    /// The newest partition descriptors. A partition that was merged into another is not among
    /// them, and its log may be deleted.
    map: PartitionMap,
}

struct Applied {
    index: u64,
    mark: Mark,
    voters: Vec<NodeId>,
    /// The membership epoch of the descriptor that `voters` belong to.
    conf: u64,
    on: NodeId,
    /// The voters that were seen to hold the entry durably.
    held: BTreeSet<NodeId>,
}

/// A log as it would be found after a power cut.
struct Platter {
    log: LogReader,
    purged: BTreeMap<PartitionId, u64>,
    /// Keeps the log open for the reader.
    _opened: Option<Log>,
}

impl Platter {
    fn of(node: &NodeSeen, store: StoreId) -> Result<Self, String> {
        // Opening a log is expensive. If the disk has no unsynced writes, read the log that the
        // node already has open.
        if let Some(log) = node.log.clone().filter(|_| node.disk.is_durable()) {
            let purged =
                |group: &GroupStatus| Some((group.partition, group.purged_next.checked_sub(1)?));
            return Ok(Self {
                log,
                purged: node.groups.iter().filter_map(purged).collect(),
                _opened: None,
            });
        }
        let (log, found) =
            Log::open(Arc::new(node.disk.survivors()), store, node.log_options.clone()).map_err(
                |fault| {
                    format!("after a power cut now {} could not open its log: {fault}", node.node)
                },
            )?;
        let purged = found
            .groups
            .iter()
            .filter_map(|(group, found)| Some((*group, found.purged.as_ref()?.0)));
        Ok(Self { log: log.reader(), purged: purged.collect(), _opened: Some(log) })
    }

    fn holds(&self, partition: PartitionId, index: u64, mark: Mark) -> bool {
        self.purged.get(&partition).is_some_and(|upto| *upto >= index)
            || entries::read(&self.log, partition, index, index + 1)
                .iter()
                .any(|(_, found)| *found == mark)
    }
}

impl Invariant for Durable {
    fn name(&self) -> &'static str {
        "what is acknowledged is durable on a majority"
    }

    fn check(&mut self, seen: &Seen) -> Result<(), String> {
        for partition in seen.partitions() {
            self.note(seen, partition);
        }

        for shape in seen.shapes().flat_map(|(_, shapes)| shapes) {
            self.map.learn(std::slice::from_ref(&shape.descriptor));
        }

        self.applied.retain(|partition, _| {
            self.map.partitions.is_empty() || self.map.get(*partition).is_some()
        });
        self.follow_moves(seen);

        let mut platters = BTreeMap::new();
        for node in &seen.nodes {
            let Some(store) = node.store else { continue };
            match Platter::of(node, store) {
                Ok(platter) => drop(platters.insert(node.node, platter)),
                // The node's log was damaged on purpose.
                Err(_) if seen.lost.has(node.node) => {}
                Err(why) => return Err(why),
            }
        }

        for (partition, Applied { index, mark, voters, on, held, .. }) in &mut self.applied {
            let hold = |voter: &&NodeId| {
                platters.get(voter).is_some_and(|platter| platter.holds(*partition, *index, *mark))
            };
            let now: BTreeSet<_> = voters.iter().filter(hold).copied().collect();
            held.extend(&now);

            // A disk that has since been lost still counts if it may have held the entry when the
            // entry was acknowledged.
            let holds = |voter: &&NodeId| {
                let was_there =
                    held.contains(voter) || seen.lost.may_have_held(**voter, *partition, *index);
                now.contains(voter) || (seen.lost.has(**voter) && was_there)
            };
            let holders = voters.iter().filter(holds).count();
            let voters = voters.len();
            if holders * 2 <= voters {
                return Err(format!(
                    "{on} has applied entry {index} of {partition}, which is durable on {holders} \
                     of its {voters} voters"
                ));
            }
        }

        Ok(())
    }
}

impl Durable {
    /// Makes a partition's new voters responsible for the recorded entry once one of the old voters
    /// has been removed, because that voter may have deleted its log. `note` misses such a replica
    /// move if all the partition's replicas stop before the next check.
    fn follow_moves(&mut self, seen: &Seen) {
        for (partition, applied) in &mut self.applied {
            let maps = seen.nodes.iter().filter_map(|node| node.map.as_ref()).chain([&self.map]);
            let settled = maps
                .filter_map(|map| map.get(*partition))
                .filter(|descriptor| !descriptor.is_changing());
            if let Some(newest) = settled.max_by_key(|descriptor| descriptor.epoch.conf)
                && newest.epoch.conf > applied.conf
                && applied.voters.iter().any(|voter| newest.replica_on(*voter).is_none())
            {
                applied.voters = newest.voters().map(|replica| replica.node).collect();
                applied.conf = newest.epoch.conf;
            }
        }
    }

    /// Records the newest applied entry of a partition.
    fn note(&mut self, seen: &Seen, partition: PartitionId) {
        let replicas = seen.replicas().filter(|(_, group)| group.partition == partition);
        // The replica that has applied the most is the newest leader or one of its followers.
        let Some((node, group)) = replicas.max_by_key(|(_, group)| group.applied_next) else {
            return;
        };
        let (Some(log), Some(index)) = (&node.log, group.applied_next.checked_sub(1)) else {
            return;
        };
        if self.applied.get(&partition).is_some_and(|known| index < known.index) {
            return;
        }

        let (voters, from) =
            self.voters.entry(partition).or_insert_with(|| (group.voters.clone(), 0));
        if *voters != group.voters {
            *voters = group.voters.clone();
            *from = group.last_next.saturating_sub(1);
            self.applied.remove(&partition);
        }

        // Skip joint consensus: it has two sets of voters, and the replica's status does not say
        // which voter belongs to which. A raised replication factor also adds voters, but in that
        // case a descriptor with no membership change in progress lists exactly these voters.
        let shapes =
            seen.shapes().filter(|(of, _)| of.node == node.node).flat_map(|(_, shapes)| shapes);
        let own =
            shapes.map(|shape| &shape.descriptor).find(|descriptor| descriptor.id == partition);
        let is_settled = own.is_some_and(|own| {
            let lists_all = group.voters.iter().all(|voter| own.replica_on(*voter).is_some());
            !own.is_changing() && own.replicas.len() == group.voters.len() && lists_all
        });
        if group.voters.len() > node.replicas_max && !is_settled {
            self.applied.remove(&partition);
            return;
        }

        if index < *from || entries::came_by_snapshot(&node.engine, partition, index) {
            return;
        }

        let Some(&(_, mark)) = entries::read(log, partition, index, index + 1).first() else {
            return;
        };
        if self
            .applied
            .get(&partition)
            .is_none_or(|known| (known.index, known.mark) != (index, mark))
        {
            let voters = group.voters.clone();
            let conf = own.map_or(0, |descriptor| descriptor.epoch.conf);
            self.applied.insert(
                partition,
                Applied { index, mark, voters, conf, on: node.node, held: BTreeSet::new() },
            );
        }
    }
}
