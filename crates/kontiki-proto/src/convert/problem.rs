//! Converts a node's problems to and from their messages.

use kontiki_types::NodeId;
use kontiki_types::problem::{NodeProblems, Problem, Severity};

use crate::v1;

impl From<NodeProblems> for v1::ProblemsResponse {
    fn from(NodeProblems { node, problems, wall_ms, backup_interval_ms, backup_ms, backup_proven_ms, .. }: NodeProblems) -> Self {
        let wire = |Problem { code, severity, node, summary, remedy, .. }| v1::Problem {
            code,
            severity: severity.name().to_owned(),
            node_id: node.map(|node| node.0),
            summary,
            remedy,
        };
        let problems = problems.into_iter().map(wire).collect();
        Self { node_id: node.0, problems, wall_ms, backup_interval_ms, backup_ms, backup_proven_ms }
    }
}

impl From<v1::ProblemsResponse> for NodeProblems {
    fn from(response: v1::ProblemsResponse) -> Self {
        let v1::ProblemsResponse { node_id, problems, wall_ms, backup_interval_ms, backup_ms, backup_proven_ms } = response;
        let problem = |wire: v1::Problem| {
            // A severity of a newer release must not be overlooked.
            let mild = [Severity::Note, Severity::Warning].into_iter().find(|severity| severity.name() == wire.severity);
            let mut problem = Problem::new(&wire.code, mild.unwrap_or(Severity::Critical), wire.summary, wire.remedy);
            problem.node = wire.node_id.map(NodeId);
            problem
        };
        let mut own =
            Self::new(NodeId(node_id), problems.into_iter().map(problem).collect(), wall_ms, [backup_interval_ms, backup_ms]);
        own.backup_proven_ms = backup_proven_ms;
        own
    }
}
