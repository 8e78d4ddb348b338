//! The metrics of replica checks, for the partitions that have a replica on this node.

use std::fmt;

use kontiki_raft::Groups;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Unit;

/// The values of one scrape.
#[derive(Debug, Default)]
pub(super) struct CheckMetrics {
    /// A `(partition, node)` pair for each replica that is to be replaced because of a finding (a
    /// mismatch that a replica check has found). If no majority of the replicas agrees, the finding
    /// has one pair with an empty node.
    findings: Vec<(String, String)>,
    /// The number of partitions with a finding.
    count: usize,
    /// The time since which every partition has been checked completely, in ms since the Unix
    /// epoch, or 0 if some partition has never been checked completely.
    completed_ms: u64,
}

impl CheckMetrics {
    pub(super) fn of(groups: &Groups) -> Self {
        let states: Vec<_> = groups
            .all()
            .iter()
            .map(|group| (group.partition(), group.reader().check_state()))
            .collect();
        let mut findings = Vec::new();
        for (partition, (finding, _)) in states
            .iter()
            .filter_map(|(partition, state)| Some((partition, state.finding.as_ref()?)))
        {
            let nodes = finding.replaced.iter().map(|replica| replica.node.0.to_string());
            findings.extend(
                nodes
                    .chain(finding.replaced.is_empty().then(String::new))
                    .map(|node| (partition.0.to_string(), node)),
            );
        }
        let count = states.iter().filter(|(_, state)| state.finding.is_some()).count();
        Self {
            findings,
            count,
            completed_ms: states.iter().map(|(_, state)| state.completed_ms).min().unwrap_or(0),
        }
    }
}

impl Collector for CheckMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let help = "Findings of replica checks in the partitions of this node";
        encoder
            .encode_descriptor("replica_check_findings", help, None, MetricType::Gauge)?
            .encode_gauge(&self.count)?;

        let help =
            "Always 1 for each finding; the label replaced_node is empty if no majority agrees";
        let mut info = encoder.encode_descriptor(
            "replica_check_finding_info",
            help,
            None,
            MetricType::Gauge,
        )?;
        for (partition, node) in &self.findings {
            info.encode_family(&[
                ("partition", partition.as_str()),
                ("replaced_node", node.as_str()),
            ])?
            .encode_gauge(&1_i64)?;
        }

        let help = "All partitions of this node have been checked since this time; 0 if one has \
                    never been checked completely";
        let name = "replica_check_completed_timestamp";
        encoder
            .encode_descriptor(name, help, Some(&Unit::Seconds), MetricType::Gauge)?
            .encode_gauge(&(self.completed_ms / 1000))
    }
}
