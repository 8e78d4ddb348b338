//! Converts a node's problems to and from their messages.

use kontiki_types::problem::{NodeProblems, PeerLink, Problem, Severity};
use kontiki_types::{NodeId, PartitionId};

use crate::v1;

impl From<NodeProblems> for v1::ProblemsResponse {
    fn from(own: NodeProblems) -> Self {
        let problems = own.problems.into_iter().map(
            |Problem { code, severity, node, summary, remedy, .. }| v1::Problem {
                code,
                severity: severity.name().to_owned(),
                node_id: node.map(|node| node.0),
                summary,
                remedy,
            },
        );
        let links = own.links.into_iter().map(|(peer, link)| v1::PeerLink {
            node_id: peer.0,
            answered_ago_ms: link.answered_ago_ms,
            is_broken: link.is_broken,
            slower_than_ms: link.slower_than_ms,
            is_one_way: link.is_one_way,
            blocks_connections: link.blocks_connections,
            drops_large_packets: link.drops_large_packets,
            refusal: link.refusal,
        });
        let election = |((PartitionId(partition_id), term), ago_ms)| v1::UnplannedElection {
            partition_id,
            term,
            ago_ms,
        };

        Self {
            node_id: own.node.0,
            problems: problems.collect(),
            wall_ms: own.wall_ms,
            backup_interval_ms: own.backup_interval_ms,
            backup_ms: own.backup_ms,
            backup_proven_ms: own.backup_proven_ms,
            links: links.collect(),
            elections: own.elections.into_iter().map(election).collect(),
            certificate_due_ms: own.certificate_due_ms,
        }
    }
}

impl From<v1::ProblemsResponse> for NodeProblems {
    fn from(response: v1::ProblemsResponse) -> Self {
        let problems = response.problems.into_iter().map(|wire| {
            // A severity of a newer release must not be overlooked.
            let mild = [Severity::Note, Severity::Warning]
                .into_iter()
                .find(|severity| severity.name() == wire.severity);
            let mut problem = Problem::new(
                &wire.code,
                mild.unwrap_or(Severity::Critical),
                wire.summary,
                wire.remedy,
            );
            problem.node = wire.node_id.map(NodeId);
            problem
        });
        let links = response.links.into_iter().map(|wire| {
            let mut link = PeerLink::default();
            link.answered_ago_ms = wire.answered_ago_ms;
            link.is_broken = wire.is_broken;
            link.slower_than_ms = wire.slower_than_ms;
            link.is_one_way = wire.is_one_way;
            link.blocks_connections = wire.blocks_connections;
            link.drops_large_packets = wire.drops_large_packets;
            link.refusal = wire.refusal;
            (NodeId(wire.node_id), link)
        });
        let elections = response
            .elections
            .into_iter()
            .map(|wire| ((PartitionId(wire.partition_id), wire.term), wire.ago_ms));

        let backups = [response.backup_interval_ms, response.backup_ms];
        let mut own =
            Self::new(NodeId(response.node_id), problems.collect(), response.wall_ms, backups);
        own.backup_proven_ms = response.backup_proven_ms;
        own.links = links.collect();
        own.elections = elections.collect();
        own.certificate_due_ms = response.certificate_due_ms;
        own
    }
}
