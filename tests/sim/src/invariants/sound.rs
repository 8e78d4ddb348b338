//! No replica stops over a broken invariant of its own. The operator restarts a node whose replica has stopped, which
//! would hide such a defect if it does not come again.

use super::Invariant;
use crate::watch::Seen;

/// How `Fault::Invariant` begins.
const DEFECT: &str = "broken invariant";

/// Remembers nothing.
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
