//! Tells operators that replicas stay where they are only because new nodes are on probation.

use std::time::Duration;

use kontiki_placement::{View, awaited_by_balancing};
use kontiki_types::problem::{Problem, Severity, code};

/// The name under which the placement driver reports the problem.
pub(super) const FINDER: &str = "probation";

/// Returns a note if a move waits for the end of a probation, which lasts for `period`.
pub(super) fn problem(view: &View, period: Duration) -> Option<Problem> {
    let awaited: Vec<_> = awaited_by_balancing(view).iter().map(ToString::to_string).collect();
    if awaited.is_empty() {
        return None;
    }

    let summary = format!("moves of replicas wait for the probation of {}", awaited.join(", "));
    let remedy =
        format!("wait until the new nodes have run for {} s without a restart", period.as_secs());
    Some(Problem::new(code::MOVE_WAITS, Severity::Note, summary, remedy))
}
