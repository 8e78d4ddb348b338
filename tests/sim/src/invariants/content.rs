//! Replicas that have applied the same entries have equal data, sessions, partition clock and
//! descriptor. This holds because applying an entry is deterministic, and the child of a split
//! begins with the same contents on all nodes.
//!
//! Source: state machine replication (Schneider, "Implementing fault-tolerant services using the
//! state machine approach", 1990).

use std::collections::BTreeMap;

use kontiki_storage::engine::Engine as _;
use kontiki_storage::machine::Machine;
use kontiki_types::{NodeId, PartitionId};

use super::Invariant;
use crate::watch::Seen;

/// The content hash seen at each applied index of each partition, and the node that had it.
#[derive(Default)]
pub(crate) struct SameContent {
    known: BTreeMap<(PartitionId, u64), (u64, NodeId)>,
}

impl Invariant for SameContent {
    fn name(&self) -> &'static str {
        "the same position, the same content"
    }

    fn check(&mut self, seen: &Seen) -> Result<(), String> {
        for node in &seen.nodes {
            node.first_contents
                .iter()
                .try_for_each(|(partition, hash)| self.compare(*partition, 0, *hash, node.node))?;
        }
        for (node, group) in seen.replicas() {
            let partition = group.partition;
            let export = Machine::export(node.engine.view(), partition)
                .map_err(|fault| fault.to_string())?;
            // A replica that has applied nothing was created from whichever partition descriptor
            // its node knew, so it may differ from the other replicas.
            let Some(export) = export.filter(|export| export.header().position.is_some()) else {
                continue;
            };
            let index = export.header().applied_index;
            let hash = export.content_hash().map_err(|fault| fault.to_string())?;
            self.compare(partition, index, hash, node.node)?;
        }
        Ok(())
    }
}

impl SameContent {
    fn compare(
        &mut self,
        partition: PartitionId,
        index: u64,
        hash: u64,
        node: NodeId,
    ) -> Result<(), String> {
        let (known, first) = *self.known.entry((partition, index)).or_insert((hash, node));
        if known != hash {
            return Err(format!(
                "{first} and {node} have both applied {partition} up to entry {index}, and differ"
            ));
        }
        Ok(())
    }
}
