//! A log drops only entries whose effects the engine has made durable. Otherwise a power cut would
//! leave the node without them. Raft may purge up to its snapshot index at any time, so that index
//! is held to the same bound.
//!
//! Source: Ongaro's thesis, section 5.2, on disk-based state machines.

use std::collections::BTreeMap;

use kontiki_storage::engine::Engine as _;
use kontiki_storage::machine::Machine;
use kontiki_types::{NodeId, PartitionId, ReplicaId};

use super::Invariant;
use crate::watch::Seen;

/// The index that was last checked for each replica. Each is checked once, because that takes a
/// copy of the engine.
#[derive(Default)]
pub(crate) struct Flushed {
    checked: BTreeMap<(NodeId, PartitionId, ReplicaId), u64>,
}

impl Invariant for Flushed {
    fn name(&self) -> &'static str {
        "what is purged is durable in the engine"
    }

    fn check(&mut self, seen: &Seen) -> Result<(), String> {
        for node in &seen.nodes {
            let mut survivors = None;
            for group in node.groups.iter().filter(|group| group.fault.is_none()) {
                let Some(purged) = group.purged_next.max(group.snapshot_next).checked_sub(1) else {
                    continue;
                };
                if self.checked.insert((node.node, group.partition, group.replica), purged)
                    == Some(purged)
                {
                    continue;
                }

                let view = survivors.get_or_insert_with(|| node.engine.reopened()).view();
                // A replica that was merged away or removed has no records, but may still be
                // running.
                let Some(export) =
                    Machine::export(view, group.partition).map_err(|fault| fault.to_string())?
                else {
                    continue;
                };
                let durable = export.header().applied_index;
                if durable < purged {
                    return Err(format!(
                        "{} of {} may purge up to {purged}, but has flushed {durable}",
                        group.partition, node.node
                    ));
                }
            }
        }
        Ok(())
    }
}
