//! Says what is wrong with a cluster and what to do about it, most serious first.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use kontiki_client::access::EXPIRY_WARNING_MS;
use kontiki_client::{Finding, NodeState, PartitionId};
use maud::{Markup, html};

use crate::health::{Health, Partition, PartitionState, ReplicaState};
use crate::layout::{self, Tone};
use crate::text;

/// The maximum number of partitions that the description of one problem lists.
const NAMED_MAX: usize = 8;
/// The maximum number of failed replica checks that are described in full.
const FINDINGS_MAX: usize = 3;

pub(crate) struct Problems(Vec<(Tone, String, String)>);

impl Problems {
    pub(crate) fn of(health: &Health) -> Self {
        let mut problems = Self(Vec::new());
        problems.of_partitions(health);
        problems.of_findings(health);
        problems.of_nodes(health);
        problems.0.sort_by_key(|(tone, ..)| Reverse(*tone));
        problems
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn render(&self) -> Markup {
        html! { @for (tone, title, detail) in &self.0 { (layout::notice(*tone, title, detail)) } }
    }

    fn of_partitions(&mut self, health: &Health) {
        let mut add = |tone, title: &str, advice: &str, is_affected: &dyn Fn(&Partition) -> bool| {
            let affected = health.partitions.iter().filter(|partition| is_affected(partition));
            let ids: Vec<_> = affected.map(|partition| partition.descriptor.id).collect();
            if !ids.is_empty() {
                let title = format!("{title}: {} of {}", ids.len(), text::count(health.partitions.len(), "partition"));
                self.0.push((tone, title, format!("{advice} Affected: {}.", named(&ids))));
            }
        };
        let advice = "Writes and linearizable reads fail until most replicas are back. Start the missing nodes, or run \
                      kontiki recover if their data is lost.";
        add(Tone::Critical, "No majority", advice, &|partition| partition.state == PartitionState::NoMajority);
        let advice = "An election takes a few seconds. If this lasts, check that the nodes can reach each other.";
        add(Tone::Critical, "No leader", advice, &|partition| partition.state == PartitionState::NoLeader);
        let advice = "They still serve, but another failure may stop them.";
        add(Tone::Warning, "Under-replicated", advice, &|partition| partition.state == PartitionState::UnderReplicated);
        let advice = "A replica is far behind its leader. If it does not catch up, check its disk and its network.";
        add(Tone::Warning, "Lagging", advice, &|partition| {
            partition.replicas.iter().any(|(_, state)| *state == ReplicaState::Lagging)
        });
        let advice = "Most of the load is on one key, so a split cannot spread it.";
        add(Tone::Note, "Hot key", advice, &|partition| partition.hot_key().is_some());
        for (domain, ids) in &health.zone_risks {
            let title = format!("A failure of {domain} would stop {}", text::count(ids.len(), "partition"));
            let advice = "It holds a majority of their replicas. Spread the nodes over at least three zones, and give nodes on \
                          one host the same zone.";
            self.0.push((Tone::Warning, title, format!("{advice} Affected: {}.", named(ids))));
        }
    }

    /// Describes the most serious findings of replica checks in full. For the other findings, only the partitions are listed,
    /// because a damaged disk can cause a finding in every partition.
    fn of_findings(&mut self, health: &Health) {
        let tone = |finding: &Finding| if finding.replaced.is_empty() { Tone::Critical } else { Tone::Warning };
        let mut found: Vec<_> =
            health.partitions.iter().filter_map(|one| Some((one.descriptor.id, one.finding.as_ref()?))).collect();
        found.sort_by_key(|(_, finding)| Reverse(tone(finding)));
        let (first, others) = found.split_at(found.len().min(FINDINGS_MAX));
        for (id, finding) in first {
            self.0.push((tone(finding), format!("A replica check of {id} has failed"), described(*id, finding)));
        }
        if let Some((_, worst)) = others.first() {
            let ids: Vec<_> = others.iter().map(|(id, _)| *id).collect();
            let title = format!("Replica checks have failed in {}", text::count(ids.len(), "more partition"));
            self.0.push((tone(worst), title, format!("Run kontiki status to see all findings. Affected: {}.", named(&ids))));
        }
    }

    fn of_nodes(&mut self, health: &Health) {
        let mut add = |tone, title: String, detail: String| self.0.push((tone, title, detail));
        // The console does not read the wall clock. The timestamp of the newest write is a lower bound on the current time.
        let now_ms = health.statuses().flat_map(|status| &status.partitions).map(|replica| replica.clock.ms()).max();
        for node in &health.nodes {
            let id = node.info.id;
            let status = match &node.status {
                Ok(status) => status,
                Err(error) => {
                    let tone = if health.partitions.is_empty() { Tone::Critical } else { Tone::Warning };
                    add(tone, format!("{id} does not respond"), error.to_string());
                    continue;
                }
            };
            let stopped: Vec<_> = status.partitions.iter().filter(|replica| replica.fault.is_some()).collect();
            if let Some(fault) = &status.fault {
                add(Tone::Critical, format!("{id} has stopped working"), fault.clone());
            } else if let Some(fault) = stopped.first().and_then(|replica| replica.fault.as_ref()) {
                let ids: Vec<_> = stopped.iter().map(|replica| replica.id).collect();
                let title = format!("{} on {id} stopped", text::count(ids.len(), "replica"));
                add(Tone::Warning, title, format!("{}: {fault}", named(&ids)));
            } else if !status.ready {
                add(Tone::Warning, format!("{id} is not ready"), "Its /readyz says what it waits for.".to_owned());
            }
            if let Some(why) = &status.access.distrusted {
                add(Tone::Warning, format!("{id} is not recognized as a node by its peers"), why.clone());
            }
            let is_near = |end_ms: &u64| now_ms.is_some_and(|now_ms| end_ms.saturating_sub(now_ms) < EXPIRY_WARNING_MS);
            if let Some(end_ms) = status.access.certificate_expires_ms.filter(is_near) {
                let detail = format!("It is valid until {}. Replace it.", text::time(end_ms));
                add(Tone::Warning, format!("The certificate of {id} is expiring"), detail);
            }
            if node.info.state == NodeState::Leaving {
                add(Tone::Note, format!("{id} is being decommissioned"), "Its replicas are moving to other nodes.".to_owned());
            }
        }
        if health.statuses().map(|status| (&status.version, status.known_level)).collect::<BTreeSet<_>>().len() > 1 {
            let detail = "New features wait until every node is upgraded.".to_owned();
            add(Tone::Note, "The nodes run different versions".to_owned(), detail);
        }
    }
}

fn described(partition: PartitionId, finding: &Finding) -> String {
    let span = if finding.span.is_empty() { String::new() } else { format!(", in the span {}", finding.span) };
    let nodes = finding.replaced.iter().map(|replica| replica.node.to_string()).collect::<Vec<_>>().join(" and ");
    let outcome = if nodes.is_empty() {
        "No majority agrees, so no replica was replaced, and reads may fail or return wrong data. The manual's page on replica \
         checks says how to repair the partition."
            .to_owned()
    } else {
        format!(
            "The partition's data on {nodes} is no longer used, and is replaced by a new copy. Check the disk and the memory there."
        )
    };
    format!(
        "Found at {}{span}: {}. {outcome} This is listed until a later check passes that span, so run kontiki check --partition \
         {partition} after the repair.",
        text::time(finding.at_ms),
        finding.detail,
    )
}

fn named(ids: &[PartitionId]) -> String {
    let first = ids.iter().take(NAMED_MAX).map(PartitionId::to_string).collect::<Vec<_>>().join(", ");
    if ids.len() > NAMED_MAX { format!("{first} and {} more", ids.len() - NAMED_MAX) } else { first }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use kontiki_client::{Descriptor, KeyRange, NodeId, ReplicaReport};

    use super::*;

    /// Renders the problems of a cluster with a finding in each of its five partitions. Only p5 has no agreeing majority.
    fn rendered(shows_keys: bool) -> String {
        let partition = |id| {
            let mut report = ReplicaReport::new(NodeId(3), Descriptor::new(PartitionId(id), KeyRange::default(), &[NodeId(3)]));
            let mut finding = Finding::default();
            (finding.detail, finding.span) = ("<b>differs".into(), "from key `<script>secret`".into());
            finding.replaced.extend(report.descriptor.replicas.iter().filter(|_| id < 5));
            report.finding = Some(finding);
            let mut partition = Partition::new(&report.descriptor, &[]);
            partition.note_checks(&report, shows_keys);
            partition
        };
        let health = Health { nodes: Vec::new(), partitions: (1..=5).map(partition).collect(), zone_risks: BTreeMap::new() };
        Problems::of(&health).render().into_string()
    }

    #[test]
    fn findings_stay_text_and_the_most_serious_comes_first() {
        let page = rendered(true);
        assert!(page.contains("`&lt;script&gt;secret`: &lt;b&gt;differs") && !page.contains("<script") && !page.contains("<b>"));
        let parts =
            ["check of p5", "No majority agrees", "check of p1", "data on n3", "in 2 more partitions", "Affected: p3, p4."];
        let places = parts.map(|part| page.find(part).unwrap_or_else(|| panic!("{part} is missing: {page}")));
        assert!(places.is_sorted(), "{page}");
    }

    #[test]
    fn the_span_of_a_finding_is_hidden_with_the_keys() {
        let page = rendered(false);
        assert!(
            page.contains("check of p5") && ["secret", "differs", "in the span"].iter().all(|part| !page.contains(part)),
            "{page}"
        );
    }
}
