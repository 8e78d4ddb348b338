//! Presents the findings of replica checks for `check`, `status` and `partitions`. The text of a finding comes from a node, so
//! control characters in it are escaped.

use futures::future::join_all;
use kontiki::{Client, Finding, Level, PartitionId, ReplicaReport};
use serde_json::{Value, json};

use crate::encoding::Encoding;
use crate::values::time_of;

/// Asks all members for the reports that contain their findings. Members that do not answer are left out. Unlike
/// [`Client::replica_reports`], this does not refresh the map, which an unresponsive node can delay.
pub async fn reports(client: &Client) -> Vec<ReplicaReport> {
    let map = client.map();
    let members = map.nodes.iter().filter(|node| node.state.is_member() && map.level >= Level::REPLICA_CHECKS);
    join_all(members.map(|node| client.reports_of(node.id, None))).await.into_iter().flatten().flatten().collect()
}

fn replaced_nodes(finding: &Finding) -> String {
    finding.replaced.iter().map(|replica| replica.node.to_string()).collect::<Vec<_>>().join(" and ")
}

/// Returns three lines: what was found, where it was found, and what the cluster does about it.
pub fn describe(finding: &Finding) -> [String; 3] {
    let nodes = replaced_nodes(finding);
    let outcome = match finding.replaced.len() {
        0 => "no majority agrees, so no replica was replaced, and reads may fail or return wrong data".to_owned(),
        1 => format!("the replica on {nodes} was stopped, to be replaced by a new copy"),
        _ => format!("the replicas on {nodes} were stopped, to be replaced by new copies"),
    };
    let text = |text: &str| Encoding::Text.show(text.as_bytes());
    [text(&finding.detail), format!("in the span {}", text(&finding.span)), outcome]
}

/// Returns advice on what the operator should do about a finding.
pub fn advice(partition: PartitionId, finding: &Finding) -> String {
    let repair = if finding.replaced.is_empty() {
        "repair the partition as \"Without a majority\" in docs/operate/repair.md describes".to_owned()
    } else {
        let nodes = replaced_nodes(finding);
        format!("check the disk and the memory of {nodes}, and wait until `kontiki partitions` shows all replicas again")
    };
    format!("{repair}; then run `kontiki check --partition {partition}`")
}

/// Returns the warning that `status` prints about a finding.
pub fn warning(partition: PartitionId, finding: &Finding) -> String {
    format!(
        "kontiki: a replica check of {partition} failed at {}: {}. This is listed until a later check passes that span. What to do: {}",
        humantime::format_rfc3339_seconds(time_of(finding.at_ms)),
        describe(finding).join("; "),
        advice(partition, finding),
    )
}

/// Converts a finding to JSON.
pub fn to_json(finding: &Finding) -> Value {
    let replaced = finding.replaced.iter().map(|replica| json!({ "node": replica.node.0, "replica": replica.id.0 }));
    json!({ "at_ms": finding.at_ms, "detail": finding.detail, "span": finding.span, "replaced": replaced.collect::<Value>() })
}

#[cfg(test)]
mod tests {
    use kontiki::{NodeId, Replica, ReplicaId, Role};

    use super::*;

    #[test]
    fn a_warning_is_one_line_of_text_and_says_whether_a_replica_is_replaced() {
        let mut finding = Finding::default();
        (finding.at_ms, finding.detail, finding.span) = (u64::MAX, "two\nlines".into(), "from \u{1b}[2J".into());
        let undecided = warning(PartitionId(2), &finding);
        let start =
            r"kontiki: a replica check of p2 failed at 9999-12-31T23:59:59Z: two\x0alines; in the span from \x1b[2J; no majority";
        assert!(undecided.starts_with(start) && undecided.ends_with("`kontiki check --partition p2`"), "{undecided}");

        finding.replaced.push(Replica { id: ReplicaId(7), node: NodeId(3), role: Role::Voter });
        assert!(warning(PartitionId(2), &finding).contains("the replica on n3 was stopped"));
        let replaced = json!([{ "node": 3, "replica": 7 }]);
        let expected = json!({ "at_ms": u64::MAX, "detail": "two\nlines", "span": "from \u{1b}[2J", "replaced": replaced });
        assert_eq!(to_json(&finding), expected);
    }
}
