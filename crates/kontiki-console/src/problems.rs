//! Says what is wrong with a cluster and what to do about it, most serious first.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use kontiki_client::access::EXPIRY_WARNING_MS;
use kontiki_client::{NodeState, PartitionId};
use maud::{Markup, html};

use crate::health::{Health, Partition, PartitionState, ReplicaState};
use crate::layout::{self, Tone};
use crate::text;

/// The maximum number of partitions that the description of one problem lists.
const NAMED_MAX: usize = 8;

pub(crate) struct Problems(Vec<(Tone, String, String)>);

impl Problems {
    pub(crate) fn of(health: &Health) -> Self {
        let mut problems = Self(Vec::new());
        problems.of_partitions(health);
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

fn named(ids: &[PartitionId]) -> String {
    let first = ids.iter().take(NAMED_MAX).map(PartitionId::to_string).collect::<Vec<_>>().join(", ");
    if ids.len() > NAMED_MAX { format!("{first} and {} more", ids.len() - NAMED_MAX) } else { first }
}
