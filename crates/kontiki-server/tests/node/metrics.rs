//! Checks a node's metrics against the Prometheus
//! conventions: <https://prometheus.io/docs/practices/naming/>.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_server::Node;
use kontiki_types::ReadLevel;
use kontiki_types::namespace::QuotaChange;

use crate::{PATIENCE, free_addrs, http_ask};

/// Words that may not appear in a name: metric types, and units other than base units.
const FORBIDDEN: [&str; 17] = [
    "counter",
    "gauge",
    "histogram",
    "milliseconds",
    "millis",
    "ms",
    "us",
    "micros",
    "nanos",
    "minutes",
    "hours",
    "kb",
    "mb",
    "kib",
    "mib",
    "kilobytes",
    "percent",
];

/// One metric: its type, its help text, and its samples.
#[derive(Debug, Default)]
struct Metric {
    kind: String,
    help: String,
    rows: BTreeMap<String, f64>,
}

/// Reads Prometheus text, and fails on what Prometheus would refuse.
fn parse(text: &str) -> BTreeMap<String, Metric> {
    let mut metrics = BTreeMap::<String, Metric>::new();
    let mut current = String::new();
    for line in text.lines() {
        if let Some(described) = line.strip_prefix("# HELP ") {
            let (name, help) = described.split_once(' ').expect("a name and its help");
            let known = metrics
                .insert(name.to_owned(), Metric { help: help.to_owned(), ..Metric::default() });
            assert!(known.is_none(), "{name} is there twice");
        } else if let Some(typed) = line.strip_prefix("# TYPE ") {
            let (name, kind) = typed.split_once(' ').expect("a name and its type");
            metrics.get_mut(name).expect("its help comes first").kind = kind.to_owned();
            current = name.to_owned();
        } else if !line.starts_with('#') {
            let (row, value) = line.rsplit_once(' ').expect("a row and its value");
            let name = row.split('{').next().expect("a name");
            let metric = metrics.get_mut(&current).expect("a row belongs to the metric above it");
            let endings: &[&str] =
                if metric.kind == "histogram" { &["_bucket", "_sum", "_count"] } else { &[""] };
            assert!(
                endings.iter().any(|ending| name == format!("{current}{ending}")),
                "`{line}` is in the place of {current}"
            );
            let known = metric.rows.insert(row.to_owned(), value.parse().expect("a number"));
            assert!(known.is_none(), "{row} is there twice");
        }
    }
    metrics
}

/// Splits a sample into its name and its labels, and fails on labels that Prometheus would refuse.
fn labels_of(row: &str) -> (&str, BTreeMap<&str, &str>) {
    let Some((name, rest)) = row.split_once('{') else { return (row, BTreeMap::new()) };
    let mut labels = BTreeMap::new();
    let rest = rest.strip_suffix('}').expect("a closing brace");
    for pair in rest.split_terminator("\",") {
        let (label, value) =
            pair.trim_end_matches('"').split_once('=').expect("a label and its value");
        let value = value.trim_start_matches('"');
        assert!(
            !label.is_empty()
                && label.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_'),
            "{row}"
        );
        assert!(!value.contains(['"', '\\']) && labels.insert(label, value).is_none(), "{row}");
    }
    (name, labels)
}

/// Checks the samples of a metric: the same labels in all, no negative counts, and complete
/// histograms.
fn hold_the_format(name: &str, metric: &Metric) {
    let mut series = BTreeMap::<_, (Vec<(f64, f64)>, BTreeMap<&str, f64>)>::new();
    for (row, value) in &metric.rows {
        assert!(value.is_finite() && (metric.kind == "gauge" || *value >= 0.0), "{row} is {value}");
        let (sample, mut labels) = labels_of(row);
        let bound = labels.remove("le");
        assert_eq!(bound.is_some(), sample.ends_with("_bucket"), "{row}");
        let (buckets, others) = series.entry(labels).or_default();
        match bound {
            Some(bound) => buckets.push((bound.parse().expect("a number"), *value)),
            None => others.extend([(&sample[name.len()..], *value)]),
        }
    }
    let label_names: BTreeSet<Vec<_>> =
        series.keys().map(|labels| labels.keys().copied().collect()).collect();
    assert!(label_names.len() <= 1, "{name} has samples with different labels: {label_names:?}");
    for (labels, (mut buckets, others)) in series.into_iter().filter(|_| metric.kind == "histogram")
    {
        buckets.sort_by(|one, other| one.0.total_cmp(&other.0));
        assert!(
            buckets.is_sorted_by_key(|(_, count)| *count),
            "{name} {labels:?} is not cumulative: {buckets:?}"
        );
        assert!(others.contains_key("_sum"), "{name} {labels:?} has no sum");
        assert_eq!(
            buckets.last(),
            Some(&(f64::INFINITY, others["_count"])),
            "{name} {labels:?} must end with +Inf"
        );
    }
}

fn hold_the_conventions(name: &str, metric: &Metric) {
    assert!(
        name.starts_with("kontiki_")
            && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_'),
        "{name}"
    );
    assert!(metric.help.len() > 8, "{name} needs a help");
    assert!(
        ["counter", "gauge", "histogram"].contains(&metric.kind.as_str()),
        "{name} is a {}",
        metric.kind
    );
    assert_eq!(metric.kind == "counter", name.ends_with("_total"), "{name} is a {}", metric.kind);
    for word in name.split('_') {
        assert!(!FORBIDDEN.contains(&word), "{name}: {word}");
    }
    if metric.kind != "histogram" {
        assert!(
            !["_bucket", "_sum", "_count"].iter().any(|ending| name.ends_with(ending)),
            "{name} looks like a histogram's row"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn all_metrics_hold_the_conventions_and_old_names_say_what_they_are_called_now() {
    let root = tempfile::tempdir().expect("a folder");
    let http = free_addrs(1).remove(0);
    let options = Node::builder(root.path().join("node")).listen("127.0.0.1:0").http(http.clone());
    let node = options.start().await.expect("starts");
    node.ready(PATIENCE).await.expect("ready");
    // Connect over gRPC, so that the gRPC metrics get samples too.
    let client = kontiki_client::Client::connect([node.addr()]).await.expect("connects");
    client.put("k", "v").await.expect("written");
    client.batch_get(["k"], ReadLevel::Linearizable).await.expect("read");
    // The namespace metrics have samples only after a namespace has been created.
    let team = client
        .with_timeout(PATIENCE)
        .create_namespace("team", QuotaChange::default())
        .await
        .expect("created");
    team.put("k", "v").await.expect("written");

    let (head, text) = http_ask(&http, "/metrics", "").await;
    assert!(head.contains("text/plain; version=0.0.4"), "{head}");
    let metrics = parse(&text);
    assert!(metrics.len() > 30, "{text}");
    for (name, metric) in &metrics {
        hold_the_format(name, metric);
        hold_the_conventions(name, metric);
        assert!(
            metric.kind != "histogram" || !metric.rows.is_empty(),
            "{name} is not checked: make this test use it"
        );
    }

    let accept = "Accept: \
                  application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.2\r\n";
    let (head, open_metrics) = http_ask(&http, "/metrics", accept).await;
    assert!(head.contains("application/openmetrics-text; version=1.0.0"), "{head}");
    assert!(
        open_metrics.ends_with("# EOF\n")
            && open_metrics.contains("# TYPE kontiki_operations counter\n"),
        "{open_metrics}"
    );
    let mut families: Vec<_> = open_metrics
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next())
        .collect();
    let count = families.len();
    families.sort_unstable();
    families.dedup();
    assert_eq!(families.len(), count, "two metrics of one name");
    assert_eq!(count, metrics.len(), "both forms tell the same");
    node.stop().await;
}
