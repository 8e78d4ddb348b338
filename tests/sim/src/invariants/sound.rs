//! No replica stops because one of its internal invariants is broken. The operator restarts a node
//! whose replica has stopped, so without this check such a bug would be noticed only if it
//! recurred.

use super::Invariant;
use crate::watch::Seen;

/// The start of the message of `Fault::Invariant`.
const DEFECT: &str = "broken invariant";

/// The stateless check of this invariant.
pub(crate) struct Sound;

impl Invariant for Sound {
    fn name(&self) -> &'static str {
        "no replica stops over a defect"
    }

    fn check(&mut self, seen: &Seen) -> Result<(), String> {
        for (node, group) in seen.replicas().filter(|(node, _)| !seen.lost.has(node.node)) {
            if let Some(fault) = group.fault.as_ref().filter(|fault| fault.contains(DEFECT)) {
                return Err(format!("{} of {}: {fault}", group.partition, node.node));
            }
        }
        Ok(())
    }
}
