//! A voter that can be reached leaves a partition only after it has applied the partition's last split: the data of
//! the child would else go with its replica.
//!
//! A voter that does not answer may be removed at any time. So this judges only a replica that has run without a fault
//! and with a complete log, over links without trouble, until it left.
//!
//! Source: `docs/design/partitions.md`.

use std::collections::BTreeMap;

use kontiki_types::{NodeId, PartitionId};

use super::Invariant;
use crate::clock;
use crate::watch::Seen;

/// After this time the leader has heard from a follower that runs.
const HEARD_WITHIN_US: u64 = 500_000;
/// Entries that may be on their way to a follower.
const ON_THE_WAY_MAX: u64 = 16;

/// A replica in one life of its node, under one leader's term.
type Life = (NodeId, u64, PartitionId, u64);

/// Since when each voter has followed its leader closely, in true us.
#[derive(Default)]
pub(crate) struct Leaving {
    following: BTreeMap<Life, u64>,
}

impl Invariant for Leaving {
    fn name(&self) -> &'static str {
        "a voter leaves after it has applied the split"
    }

    fn check(&mut self, seen: &Seen) -> Result<(), String> {
        let (now, before) = (clock::now_us(), std::mem::take(&mut self.following));
        let bounds = |node: NodeId, partition: PartitionId| {
            let (_, shapes) = seen.shapes().find(|(of, _)| of.node == node && of.log.is_some())?;
            let shape = shapes.iter().find(|shape| shape.descriptor.id == partition && shape.applied.is_some())?;
            Some(shape.descriptor.epoch.bounds)
        };
        for (led_on, leader) in seen.replicas().filter(|(_, group)| group.leads && !seen.has_link_trouble) {
            let partition = leader.partition;
            let follows = |group: &kontiki_raft::GroupStatus| {
                (group.partition, group.term, &group.fault) == (partition, leader.term, &None)
                    && group.last_next + ON_THE_WAY_MAX >= leader.last_next
            };
            for (node, _) in seen.replicas().filter(|(node, group)| follows(group) && !seen.lost.has(node.node)) {
                let life = (node.node, node.start, partition, leader.term);
                if leader.caught_up.contains(&node.node) || before.contains_key(&life) {
                    let since = before.get(&life).copied().unwrap_or(now);
                    if leader.voters.contains(&node.node) {
                        self.following.insert(life, since);
                    } else if now - since > HEARD_WITHIN_US
                        && let (Some(own), Some(newest)) = (bounds(node.node, partition), bounds(led_on.node, partition))
                        && own < newest
                    {
                        return Err(format!("{} has left {partition} with bounds {own}, which has {newest}", node.node));
                    }
                }
            }
        }
        Ok(())
    }
}
