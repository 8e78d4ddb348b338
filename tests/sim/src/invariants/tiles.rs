//! Every node's copy of the map holds every key once, and for each key the bounds number of its partition never falls.
//!
//! Source: `kontiki_types::partition`; clients and recovery decide between overlapping descriptors by that number.

use std::collections::BTreeMap;

use kontiki_types::{NodeId, PartitionId, PartitionMap};

use super::Invariant;
use crate::watch::Seen;

/// The last map of each node in each of its lives.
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
            let Some(map) = node.map.as_ref().filter(|map| !map.partitions.is_empty()) else { continue };
            let known = self.known.entry((node.node, node.start)).or_default();
            if known.partitions == map.partitions {
                continue;
            }
            if !map.tiles() {
                return Err(format!("{} has the map {}", node.node, show(map)));
            }
            let has_fallen =
                map.partitions.iter().any(|now| known.overlapping(&now.range).any(|was| was.epoch.bounds > now.epoch.bounds));
            if has_fallen {
                return Err(format!("a bounds number falls: {} had the map {}, and has {}", node.node, show(known), show(map)));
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
