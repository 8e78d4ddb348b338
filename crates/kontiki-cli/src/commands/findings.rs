//! Presents the findings of replica checks for `check` and `partitions`. The text of a finding
//! comes from a node, so control characters in it are escaped.

use kontiki::admin::{Finding, PartitionId, Replica};
use serde_json::{Value, json};

use crate::encoding::show_text;

fn replaced_nodes(finding: &Finding) -> String {
    finding
        .replaced
        .iter()
        .map(|replica| replica.node.to_string())
        .collect::<Vec<_>>()
        .join(" and ")
}

/// Returns three lines: what was found, where it was found, and what the cluster does about it.
pub fn describe(finding: &Finding) -> [String; 3] {
    let nodes = replaced_nodes(finding);
    let outcome = match finding.replaced.len() {
        0 if !finding.diverged.is_empty() => "a diverged replica is stopped and keeps its data, \
            because it may hold the only copy of some writes"
            .to_owned(),
        0 => "no majority agrees, so no replica was replaced, and reads may fail or return wrong \
              data"
            .to_owned(),
        1 => format!("the replica on {nodes} was stopped, to be replaced by a new copy"),
        _ => format!("the replicas on {nodes} were stopped, to be replaced by new copies"),
    };
    [show_text(&finding.detail), format!("in the span {}", show_text(&finding.span)), outcome]
}

/// Returns advice on what the operator should do about a finding.
pub fn advice(partition: PartitionId, finding: &Finding) -> String {
    if !finding.diverged.is_empty() {
        return format!(
            "save those writes if you need them (docs/operate/repair.md#a-replica-has-diverged); \
             then run `kontiki check --partition {partition} --discard-diverged`"
        );
    }

    let repair = if finding.replaced.is_empty() {
        "repair the partition as \"Without a majority\" in docs/operate/repair.md describes"
            .to_owned()
    } else {
        let nodes = replaced_nodes(finding);
        format!(
            "check the disk and the memory of {nodes}, and wait until `kontiki partitions` shows \
             all replicas again"
        )
    };
    format!("{repair}; then run `kontiki check --partition {partition}`")
}

pub fn to_json(finding: &Finding) -> Value {
    let listed = |replicas: &[Replica]| -> Value {
        replicas
            .iter()
            .map(|replica| json!({ "node": replica.node.0, "replica": replica.id.0 }))
            .collect()
    };
    json!({
        "at_ms": finding.at_ms,
        "detail": finding.detail,
        "span": finding.span,
        "replaced": listed(&finding.replaced),
        "diverged": listed(&finding.diverged),
    })
}

#[cfg(test)]
mod tests {
    use kontiki::NodeId;
    use kontiki::admin::{ReplicaId, Role};

    use super::*;

    #[test]
    fn a_finding_stays_text_and_says_whether_a_replica_is_replaced() {
        let mut finding = Finding::default();
        finding.at_ms = u64::MAX;
        finding.detail = "two\nlines".into();
        finding.span = "from \u{1b}[2J".into();
        let undecided = describe(&finding).join("; ");
        assert!(
            undecided.starts_with(r"two\x0alines; in the span from \x1b[2J; no majority"),
            "{undecided}"
        );
        assert!(advice(PartitionId(2), &finding).ends_with("`kontiki check --partition p2`"));

        finding.replaced.push(Replica { id: ReplicaId(7), node: NodeId(3), role: Role::Voter });
        assert!(describe(&finding)[2].contains("the replica on n3 was stopped"));
        let replaced = json!([{ "node": 3, "replica": 7 }]);
        let expected = json!({
            "at_ms": u64::MAX,
            "detail": "two\nlines",
            "span": "from \u{1b}[2J",
            "replaced": replaced,
            "diverged": [],
        });
        assert_eq!(to_json(&finding), expected);

        finding.diverged = std::mem::take(&mut finding.replaced);
        assert!(describe(&finding)[2].contains("keeps its data"));
        assert!(
            advice(PartitionId(2), &finding)
                .ends_with("`kontiki check --partition p2 --discard-diverged`")
        );
    }
}
