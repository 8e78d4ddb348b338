//! A crash never leaves a node with the Raft log of a split's child partition but without the
//! child's state. If the storage engine has lost the split, the parent replica creates the child
//! again when it is opened, because its log records that the split is committed.
//!
//! Source: `docs/internals/design/partitions.md`.

use kontiki_storage::machine::Machine;
use kontiki_types::PartitionMap;

use super::Invariant;
use crate::watch::Seen;

/// Checks that a node that has a child partition's log also has that partition's state. `map` holds
/// the newest partition descriptors seen.
#[derive(Default)]
pub(crate) struct Children {
    map: PartitionMap,
}

impl Invariant for Children {
    fn name(&self) -> &'static str {
        "a child's log has its state"
    }

    fn check(&mut self, seen: &Seen) -> Result<(), String> {
        for shape in seen.shapes().flat_map(|(_, shapes)| shapes) {
            self.map.learn(std::slice::from_ref(&shape.descriptor));
        }
        for (node, shapes) in seen.shapes().filter(|(node, _)| !seen.lost.has(node.node)) {
            let Some(log) = &node.log else { continue };
            let runs = |partition| {
                node.groups
                    .iter()
                    .any(|group| group.partition == partition && group.fault.is_none())
            };
            for parent in
                shapes.iter().map(|shape| &shape.descriptor).filter(|parent| runs(parent.id))
            {
                let heirs = self
                    .map
                    .overlapping(&parent.range)
                    .filter(|heir| heir.epoch.bounds > parent.epoch.bounds);
                for child in
                    heirs.filter(|heir| shapes.iter().all(|shape| shape.descriptor.id != heir.id))
                {
                    let was_removed =
                        || !matches!(Machine::tombstone(node.engine.as_ref(), child.id), Ok(None));
                    if log.last_index(child.id).is_some() && !was_removed() {
                        let node = node.node;
                        let child = child.id;
                        let parent = parent.id;
                        return Err(format!(
                            "{node} has entries of {child}, and runs {parent} without having borne \
                             it"
                        ));
                    }
                }
            }
        }
        Ok(())
    }
}
