//! Applied indexes, versions and terms never decrease while a replica is open. A replica stopped by
//! a disk fault is reopened as after a crash. It loses data that was not durable, such as a vote
//! that could not be written, but no other node had seen that data.
//!
//! Source: Raft section 5.1 (terms) and figure 2 (lastApplied "increases monotonically"). Versions
//! are commit timestamps, which increase along a partition's log.

use std::collections::BTreeMap;

use kontiki_types::{NodeId, PartitionId, ReplicaId};

use super::Invariant;
use crate::watch::Seen;

/// Identifies a replica during one run of its node's process.
type Life = (NodeId, u64, PartitionId, ReplicaId);

/// The last seen applied index, partition clock (newest version) and term of each replica.
#[derive(Default)]
pub(crate) struct Progress {
    known: BTreeMap<Life, (u64, u64, u64)>,
}

impl Invariant for Progress {
    fn name(&self) -> &'static str {
        "positions, versions and terms only grow"
    }

    fn check(&mut self, seen: &Seen) -> Result<(), String> {
        for (node, group) in seen.replicas() {
            let now = (group.applied_next, group.clock.0, group.term);
            let key = (node.node, node.start, group.partition, group.replica);
            if group.fault.is_some() {
                self.known.remove(&key);
                continue;
            }
            if let Some((applied, clock, term)) = self.known.insert(key, now)
                && (applied > now.0 || clock > now.1 || term > now.2)
            {
                return Err(format!(
                    "{} of {}: next to apply {applied}, clock {clock}, term {term}; and then {}, \
                     {}, {}",
                    group.partition, node.node, now.0, now.1, now.2
                ));
            }
        }
        Ok(())
    }
}
