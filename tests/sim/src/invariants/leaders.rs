//! A leader id is used only once: after its process restarts, a replica never leads again under the
//! same term and replica id.
//!
//! openraft's leader ids are pairs of term and replica, compared in that order, and a vote may move
//! to a greater id of the same term. Two replicas may therefore lead in one term, one after the
//! other. But a leader that crashed must not lead again under the same id, because entries that it
//! acknowledged may be in the logs of other replicas but missing from its own log.
//!
//! Source: Raft's Election Safety (Ongaro and Ousterhout, "In Search of an Understandable Consensus
//! Algorithm", 2014, section 5.2 and figure 3).

use std::collections::BTreeMap;

use kontiki_types::{NodeId, PartitionId, ReplicaId};

use super::Invariant;
use crate::watch::Seen;

/// The node that led each group under each leader id, and the node's start count at that time.
#[derive(Default)]
pub(crate) struct OneLeader {
    led: BTreeMap<(PartitionId, u64, ReplicaId), (NodeId, u64)>,
}

impl Invariant for OneLeader {
    fn name(&self) -> &'static str {
        "one life for each leader id"
    }

    fn check(&mut self, seen: &Seen) -> Result<(), String> {
        for (node, group) in seen.replicas().filter(|(_, group)| group.leads) {
            let this = (node.node, node.start);
            let partition = group.partition;
            let term = group.term;
            let replica = group.replica;
            let known = *self.led.entry((partition, term, replica)).or_insert(this);
            if known != this {
                return Err(format!(
                    "replica {replica} has led {partition} in term {term} on {} in its start {}, \
                     and again on {} in its start {}",
                    known.0, known.1, this.0, this.1
                ));
            }
        }
        Ok(())
    }
}
