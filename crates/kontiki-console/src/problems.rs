//! Shows the cluster's list of problems.

use kontiki_client::{Problem, Severity};
use kontiki_types::problem::code;
use maud::{Html, html};

use crate::health::Health;
use crate::layout::{self, Tone};
use crate::query::Link;

pub(crate) struct Problems(Vec<Problem>);

impl Problems {
    pub(crate) fn of(health: &Health) -> Self {
        Self(health.problems())
    }

    /// Whether nothing needs an operator. There may still be notes.
    pub(crate) fn are_harmless(&self) -> bool {
        self.0.iter().all(|problem| problem.severity == Severity::Note)
    }

    pub(crate) fn are_critical(&self) -> bool {
        self.0.iter().any(|problem| problem.severity == Severity::Critical)
    }

    pub(crate) fn render(&self) -> Html {
        html! { @for problem in &self.0 { (notice(problem, &problem.summary)) } }
    }

    /// Renders the critical problems, and only names the others, most of which follow from those.
    /// Without a critical problem, it renders all in full.
    pub(crate) fn render_briefly(&self) -> Html {
        let (critical, others): (Vec<_>, Vec<_>) =
            self.0.iter().partition(|problem| problem.severity == Severity::Critical);
        if critical.is_empty() {
            return self.render();
        }

        let others: Vec<_> = others.into_iter().map(headline).collect();
        html! {
            @for problem in &critical { (notice(problem, headline(problem))) }
            p.muted {
                @if !others.is_empty() { "Also: " (others.join(" · ")) ". " }
                a href=(Link::to("nodes")) { "All problems in full" }
            }
        }
    }
}

/// Returns the summary, without the network error of a node that is down.
fn headline(problem: &Problem) -> &str {
    match problem.summary.split_once(": ") {
        Some((headline, _)) if problem.code == code::NODE_DOWN => headline,
        _ => &problem.summary,
    }
}

fn notice(problem: &Problem, title: &str) -> Html {
    let tone = match problem.severity {
        Severity::Note => Tone::Note,
        Severity::Warning => Tone::Warning,
        _ => Tone::Critical,
    };
    layout::notice(tone, title, &format!("What to do: {}. Code: {}", problem.remedy, problem.code))
}

#[cfg(test)]
mod tests {
    use kontiki_client::{Descriptor, Finding, KeyRange, NodeId, PartitionId, ReplicaReport};

    use super::*;
    use crate::health::Partition;

    /// Renders the problems of a cluster with a finding in each of its five partitions. Only p5 has
    /// no agreeing majority.
    fn rendered(shows_keys: bool) -> String {
        let partition = |id| {
            let mut report = ReplicaReport::new(
                NodeId(3),
                Descriptor::new(PartitionId(id), KeyRange::default(), &[NodeId(3)]),
            );
            let mut finding = Finding::default();
            finding.detail = "<b>differs".into();
            finding.span = "from key `<script>secret`".into();
            finding.replaced.extend(report.descriptor.replicas.iter().filter(|_| id < 5));
            report.finding = Some(finding);
            let mut partition = Partition::new(&report.descriptor, &[]);
            partition.note_checks(&report, shows_keys);
            partition
        };
        let mut health = Health::default();
        health.partitions = (1..=5).map(partition).collect();
        Problems::of(&health).render().into_string()
    }

    #[test]
    fn findings_stay_text_and_the_most_serious_comes_first() {
        let page = rendered(true);
        assert!(
            page.contains("`&lt;script&gt;secret`: &lt;b&gt;differs")
                && !page.contains("<script")
                && !page.contains("<b>")
        );
        let parts = [
            "check of p5",
            "no majority agrees",
            "check of p1",
            "data on n3",
            "also failed in p3, p4",
        ];
        let places = parts
            .map(|part| page.find(part).unwrap_or_else(|| panic!("{part} is missing: {page}")));
        assert!(places.is_sorted(), "{page}");
    }

    #[test]
    fn the_span_of_a_finding_is_hidden_with_the_keys() {
        let page = rendered(false);
        assert!(
            page.contains("check of p5")
                && ["secret", "differs", "in the span"].iter().all(|part| !page.contains(part)),
            "{page}"
        );
    }
}
