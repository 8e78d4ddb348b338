//! Every node's copy of the partition map covers each key exactly once. The range epoch (`bounds`,
//! which increases with splits and merges) of a key's partition never decreases.
//!
//! Source: `kontiki_types::partition`. Clients and recovery use the range epoch to choose between
//! overlapping descriptors.

use std::collections::BTreeMap;

use kontiki_types::{NodeId, PartitionId, PartitionMap};

use super::Invariant;
use crate::watch::Seen;

/// The last map seen on each node, for each run of its process.
#[derive(Default)]
pub(crate) struct Tiles {
    known: BTreeMap<(NodeId, u64), PartitionMap>,
}

impl Invariant for Tiles {
    fn name(&self) -> &'static str {
        "the map tiles"
    }

    fn check(&mut self, seen: &Seen) -> Result<(), String> {
        for node in &seen.nodes {
            let Some(map) = node.map.as_ref().filter(|map| !map.partitions.is_empty()) else {
                continue;
            };
            let known = self.known.entry((node.node, node.start)).or_default();
            if known.partitions == map.partitions {
                continue;
            }
            if !map.tiles() {
                return Err(format!("{} has the map {}", node.node, show(map)));
            }
            let has_fallen = map.partitions.iter().any(|now| {
                known.overlapping(&now.range).any(|was| was.epoch.bounds > now.epoch.bounds)
            });
            if has_fallen {
                return Err(format!(
                    "a bounds number falls: {} had the map {}, and has {}",
                    node.node,
                    show(known),
                    show(map)
                ));
            }
            known.clone_from(map);
        }
        Ok(())
    }
}

fn show(map: &PartitionMap) -> String {
    let users = map.partitions.iter().filter(|descriptor| descriptor.id != PartitionId::SYSTEM);
    users.map(|it| format!("{} {} {}", it.id, it.range, it.epoch)).collect::<Vec<_>>().join(", ")
}
