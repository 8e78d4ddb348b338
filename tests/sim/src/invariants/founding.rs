//! A partition is bootstrapped only once. An empty replica created after a split or merge waits for
//! a snapshot, and never holds a bootstrap entry. Otherwise two such replicas could form a majority
//! and continue without the data.
//!
//! Source: `docs/internals/design/partitions.md`.

use super::{Invariant, entries};
use crate::watch::Seen;

/// The stateless check of this invariant.
pub(crate) struct Founding;

impl Invariant for Founding {
    fn name(&self) -> &'static str {
        "no empty replica founds a child"
    }

    fn check(&mut self, seen: &Seen) -> Result<(), String> {
        for (node, shapes) in seen.shapes() {
            let Some(log) = &node.log else { continue };
            let empty = shapes
                .iter()
                .filter(|shape| shape.applied.is_none() && shape.descriptor.epoch.bounds > 1);
            if let Some(partition) = empty
                .map(|shape| shape.descriptor.id)
                .find(|id| !entries::read(log, *id, 0, 1).is_empty())
            {
                return Err(format!(
                    "{} has no state of {partition}, and its log holds entry 0",
                    node.node
                ));
            }
        }
        Ok(())
    }
}
