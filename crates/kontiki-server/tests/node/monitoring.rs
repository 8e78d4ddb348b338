//! Tests that the metrics show dead nodes, and that the alerting rules and the dashboard in
//! `deploy` match the metrics and the manual.

use std::collections::BTreeSet;
use std::path::Path;

use futures::future::try_join_all;
use kontiki_server::{Node, NodeBuilder, RaftOptions};
use kontiki_tls::Secret;
use tokio::time::{Duration, Instant, sleep};

use crate::{PATIENCE, eventually, start_when_free, stop, three_options};

const RULES: &str = "deploy/prometheus/alerts.yml";

/// Reads a file of the workspace.
fn read(path: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path);
    std::fs::read_to_string(&path)
        .unwrap_or_else(|error| panic!("reading {}: {error}", path.display()))
}

/// Returns the words of a text that begin with `prefix`.
fn words<'a>(text: &'a str, prefix: &str) -> BTreeSet<&'a str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        .filter(|word| word.starts_with(prefix))
        .collect()
}

async fn start(options: &[NodeBuilder]) -> Vec<Node> {
    try_join_all(options.iter().cloned().map(NodeBuilder::start)).await.expect("all start")
}

/// Waits until one scrape has, for each of `beginnings`, a sample that starts with it after the
/// common metric prefix.
async fn exports(node: &Node, beginnings: &[&str]) {
    let until = Instant::now() + PATIENCE;
    loop {
        let text = node.metrics();
        let samples: Vec<_> =
            text.lines().filter_map(|line| line.strip_prefix("kontiki_")).collect();
        let is_there = |beginning: &str| samples.iter().any(|sample| sample.starts_with(beginning));
        let missing: Vec<_> = beginnings.iter().filter(|beginning| !is_there(beginning)).collect();
        if missing.is_empty() {
            return;
        }
        assert!(Instant::now() < until, "{} does not export {missing:?}:\n{text}", node.id());
        sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn survivors_of_an_idle_cluster_report_a_dead_node_and_a_lost_majority() {
    let root = tempfile::tempdir().expect("a folder");
    let mut options = three_options(root.path());
    for (options, zone) in options.iter_mut().zip(["a", "a", "b"]) {
        *options = options
            .clone()
            .zone(zone)
            .raft(RaftOptions { rest_after_ms: 1000, ..RaftOptions::default() });
    }
    let mut nodes = start(&options).await;
    let healthy = [
        r#"peer_up{peer="2"} 1"#,
        r#"peer_up{peer="3"} 1"#,
        "partitions_under_replicated 0",
        "partitions_without_leader 0",
    ];
    exports(&nodes[0], &[r#"node_info{node="1",zone="a"} 1"#, "partitions_at_zone_risk 5"]).await;
    exports(&nodes[0], &[healthy.as_slice(), &["partitions_resting 5"]].concat()).await;

    drop(nodes.pop());
    for node in &nodes {
        exports(
            node,
            &[
                r#"peer_up{peer="3"} 0"#,
                "partitions_under_replicated 5",
                "partitions_without_leader 0",
            ],
        )
        .await;
    }
    drop(nodes.pop());
    exports(&nodes[0], &[r#"peer_up{peer="2"} 0"#, "partitions_without_leader 5"]).await;

    for options in &options[1..] {
        nodes.push(start_when_free(options).await);
    }
    exports(&nodes[0], &healthy).await;
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rules_and_the_dashboard_use_only_metrics_that_nodes_export() {
    let text = read(RULES) + &read("deploy/grafana/kontiki.json");
    let mut missing = words(&text, "kontiki_");
    assert!(missing.len() > 20, "only {missing:?} were found");

    // Some metrics have samples only on a node with peers, with a certificate, or with a leader.
    let root = tempfile::tempdir().expect("a folder");
    let secret = Secret::generate().expect("a secret");
    let options: Vec<_> = three_options(root.path())
        .into_iter()
        .map(|options| options.secret(secret.clone()))
        .collect();
    let nodes = start(&options).await;
    eventually("a write succeeds", async || nodes[0].client().put("k", "v").await.is_ok()).await;
    let until = Instant::now() + PATIENCE;
    while !missing.is_empty() {
        assert!(Instant::now() < until, "no node exports {missing:?}");
        sleep(Duration::from_millis(50)).await;
        for text in nodes.iter().map(Node::metrics) {
            for name in text.lines().filter_map(|line| line.split(['{', ' ']).next()) {
                missing.retain(|wanted| *wanted != name);
            }
        }
    }
    stop(nodes).await;
}

#[test]
fn each_alert_has_a_test_and_a_section_in_the_manual() {
    let rules = read(RULES);
    let tests = read("deploy/prometheus/alerts.test.yml");
    let manual = read("docs/operate/monitoring.md");
    let alerts: BTreeSet<_> =
        rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    assert!(alerts.len() >= 5, "only {alerts:?} were found");
    assert_eq!(words(&tests, "Kontiki"), alerts, "the alerts that are tested");
    let chapter = manual
        .split("\n## ")
        .find(|chapter| chapter.starts_with("Alerts\n"))
        .expect("the manual lists the alerts");
    let sections = chapter.split("\n### ").skip(1).filter_map(|section| section.split_once('\n'));
    let explained: BTreeSet<_> =
        sections.filter(|(_, text)| !text.trim().is_empty()).map(|(title, _)| title).collect();
    assert_eq!(explained, alerts, "the alerts that the manual explains");
    for alert in alerts {
        let link = format!("runbook: docs/operate/monitoring.md#{}\n", alert.to_lowercase());
        assert!(rules.contains(&link), "{alert} lacks `{link}`");
    }
}
