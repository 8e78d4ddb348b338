//! A partition's descriptor lists every voter. A node deletes a replica that is not listed, so the
//! group would lose the vote of an unlisted voter.
//!
//! A membership takes effect when it is appended, and a descriptor when it is applied. The two are
//! therefore compared only on a leader that has applied its whole log.
//!
//! Source: `docs/internals/design/membership.md`.

use super::Invariant;
use crate::watch::Seen;

/// The stateless check of this invariant.
pub(crate) struct Voters;

impl Invariant for Voters {
    fn name(&self) -> &'static str {
        "the descriptor lists every voter"
    }

    fn check(&mut self, seen: &Seen) -> Result<(), String> {
        for (node, shapes) in seen.shapes() {
            for group in node.groups.iter().filter(|group| group.leads && group.fault.is_none()) {
                let Some(shape) =
                    shapes.iter().find(|shape| shape.descriptor.id == group.partition)
                else {
                    continue;
                };
                if shape.applied.is_some_and(|applied| applied + 1 == group.last_next)
                    && let Some(voter) = group
                        .voters
                        .iter()
                        .find(|voter| shape.descriptor.replica_on(**voter).is_none())
                {
                    return Err(format!(
                        "{voter} votes in {}, whose descriptor on {} does not list it",
                        group.partition, node.node
                    ));
                }
            }
        }
        Ok(())
    }
}
