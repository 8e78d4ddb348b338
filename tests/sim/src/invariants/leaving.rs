//! A reachable voter is removed from a partition only after it has applied the partition's last
//! split. Otherwise the data of the child partition would be deleted together with the voter's
//! replica of the parent.
//!
//! An unresponsive voter may be removed at any time. This invariant therefore checks only replicas
//! that ran without a fault, with a complete log, a working disk and healthy links, until they were
//! removed.
//!
//! Source: `docs/internals/design/partitions.md`.

use std::collections::BTreeMap;

use kontiki_types::{NodeId, PartitionId};

use super::Invariant;
use crate::clock;
use crate::watch::Seen;

/// The time within which a leader hears from a running follower.
const HEARD_WITHIN_US: u64 = 500_000;
/// The maximum number of entries that may be in flight to a follower that is keeping up.
const ON_THE_WAY_MAX: u64 = 16;

/// Identifies a replica during one run of its node's process and one leader's term.
type Life = (NodeId, u64, PartitionId, u64);

/// The time since which each voter has kept up with its leader, in µs on the simulator's global
/// clock.
#[derive(Default)]
pub(crate) struct Leaving {
    following: BTreeMap<Life, u64>,
}

impl Invariant for Leaving {
    fn name(&self) -> &'static str {
        "a voter leaves after it has applied the split"
    }

    fn check(&mut self, seen: &Seen) -> Result<(), String> {
        let now = clock::now_us();
        let before = std::mem::take(&mut self.following);
        let bounds = |node: NodeId, partition: PartitionId| {
            let (_, shapes) = seen.shapes().find(|(of, _)| of.node == node && of.log.is_some())?;
            let shape = shapes
                .iter()
                .find(|shape| shape.descriptor.id == partition && shape.applied.is_some())?;
            Some(shape.descriptor.epoch.bounds)
        };
        for (led_on, leader) in
            seen.replicas().filter(|(_, group)| group.leads && !seen.has_link_trouble)
        {
            let partition = leader.partition;
            let follows = |group: &kontiki_raft::GroupStatus| {
                (group.partition, group.term, &group.fault) == (partition, leader.term, &None)
                    && group.last_next + ON_THE_WAY_MAX >= leader.last_next
            };

            let is_healthy =
                |node: NodeId| !seen.lost.has(node) && !seen.hanging_disks.contains(&node);
            for (node, _) in
                seen.replicas().filter(|(node, group)| follows(group) && is_healthy(node.node))
            {
                let life = (node.node, node.start, partition, leader.term);
                if leader.caught_up.contains(&node.node) || before.contains_key(&life) {
                    let since = before.get(&life).copied().unwrap_or(now);
                    if leader.voters.contains(&node.node) {
                        self.following.insert(life, since);
                    } else if now - since > HEARD_WITHIN_US
                        && let (Some(own), Some(newest)) =
                            (bounds(node.node, partition), bounds(led_on.node, partition))
                        && own < newest
                    {
                        return Err(format!(
                            "{} has left {partition} with bounds {own}, which has {newest}",
                            node.node
                        ));
                    }
                }
            }
        }

        Ok(())
    }
}
