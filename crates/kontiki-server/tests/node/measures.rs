//! Leaders measure their partitions, and a cluster without initial split keys splits by itself.

use futures::future::try_join_all;
use kontiki_client::{Client, WriteBatch};
use kontiki_server::{Node, NodeBuilder, RocksOptions};
use kontiki_types::PartitionId;
use kontiki_types::partitioning::{
    BoundaryReason, Figures, ReplicaReport, SPLIT_BYTES_MIN, SettingsChange, SplitLimit,
};

use crate::forgets::value;
use crate::{PATIENCE, eventually, free_addrs, http_get, start_when_free, stop, three_options};

const ROWS: u64 = 3000;
const VALUE_BYTES: u64 = 1000;

fn key(number: u64) -> String {
    format!("users/{number:04}")
}

/// Returns the reports of those leaders of user partitions that have measured their size and load.
async fn measured(client: &Client) -> Vec<(ReplicaReport, Figures)> {
    let reports = client.replica_reports().await.expect("reported").into_iter();
    let of_users = reports.filter(|report| report.descriptor.id != PartitionId::SYSTEM);
    of_users.filter_map(|report| Some((report.clone(), report.figures?))).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_without_cuts_splits_by_size_and_keeps_the_leaders_together() {
    let root = tempfile::tempdir().expect("a folder");
    let https = free_addrs(3);
    let uncut = |(options, http): (NodeBuilder, &String)| options.partitions(1).http(http.clone());
    let nodes = try_join_all(
        three_options(root.path()).into_iter().zip(&https).map(uncut).map(NodeBuilder::start),
    )
    .await
    .expect("all start");
    try_join_all(nodes.iter().map(|node| node.ready(PATIENCE))).await.expect("ready");
    let client = nodes[0].client();
    // Write everything twice, to check that old versions do not count.
    for first in (0..ROWS).step_by(100).chain((0..ROWS).step_by(100)) {
        let put = |batch: WriteBatch, number| batch.put(key(number), vec![1; VALUE_BYTES as usize]);
        client.write((first..first + 100).fold(WriteBatch::new(), put)).await.expect("written");
    }
    let limit = SettingsChange::default().split_size(SplitLimit::At(SPLIT_BYTES_MIN));
    client.change_partition_settings(limit).await.expect("changed");

    eventually("four partitions hold a quarter each, and one node leads them", async || {
        let measured = measured(&client).await;
        let is_a_quarter = |(_, figures): &(_, Figures)| {
            (24..=28).contains(&(figures.size_bytes * 100 / (ROWS * VALUE_BYTES)))
        };
        let leads_all = |node: &Node| measured.iter().all(|(report, _)| report.node == node.id());
        measured.len() == 4 && measured.iter().all(is_a_quarter) && nodes.iter().any(leads_all)
    })
    .await;
    eventually("each boundary has its reason, and stored bytes are reported", async || {
        let reports = client.replica_reports().await.expect("reported");
        let is_stored = |figures: &Figures| figures.stored_bytes >= Some(figures.size_bytes);
        reports.iter().flat_map(|report| report.boundaries.values()).eq(&[BoundaryReason::Size; 3])
            && reports.iter().filter_map(|report| report.figures.as_ref()).all(is_stored)
    })
    .await;
    // Use a remote client, because an embedded client may read from a follower, which puts no load
    // on the leader.
    let remote = Client::connect([nodes[0].addr()]).await.expect("connected");
    eventually("reads count as the load of their partition alone", async || {
        try_join_all((0..200).map(|_| remote.get(key(0)))).await.expect("read");
        let mut measured = measured(&client).await;
        measured.sort_by_key(|(report, _)| report.descriptor.range.start.clone());
        matches!(
            &measured[..],
            [(_, first), .., (_, last)] if first.load_us > 5000 && last.load_us < 1000
        )
    })
    .await;

    let mut metrics = String::new();
    for http in &https {
        metrics += &http_get(http, "/metrics").await.1;
    }
    let sum = |name: &str| -> f64 {
        let rows = metrics.lines().filter(|row| row.starts_with(name));
        rows.filter_map(|row| row.rsplit(' ').next()?.parse::<f64>().ok()).sum()
    };
    assert_eq!(sum("kontiki_partition_splits_total{reason=\"size\"}"), 3.0, "{metrics}");
    assert!(sum("kontiki_partition_size_bytes") > (ROWS * VALUE_BYTES / 2) as f64, "{metrics}");
    assert!(
        sum("kontiki_partition_stored_bytes") >= sum("kontiki_partition_size_bytes"),
        "{metrics}"
    );
    assert!(
        sum("kontiki_partition_load_ratio") > 0.0
            && sum("kontiki_partition_birth_seconds_count") >= 3.0,
        "{metrics}"
    );
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_reported_sizes_include_values_that_a_small_sample_misses() {
    const PREFIXES: [&str; 3] = ["a", "b", "c"];
    const BLANK_BYTES: usize = 1_000_000;
    let root = tempfile::tempdir().expect("a folder");
    let engine = RocksOptions { memtable_bytes: 4 << 20, ..RocksOptions::default() };
    let options = Node::builder(root.path().join("node")).partitions(1).engine(engine);
    let node = start_when_free(&options).await;
    node.ready(PATIENCE).await.expect("ready");

    // The blank values are a third of each partition, but take almost no space.
    let client = node.client().with_timeout(PATIENCE);
    for prefix in PREFIXES {
        client.split_at(prefix).await.expect("split");
        for round in 0..8_u64 {
            let put = |batch: WriteBatch, row: u64| {
                batch.put(format!("{prefix}/{round}/{row}"), value(round * 120 + row, 0))
            };
            client.write((0..120).fold(WriteBatch::new(), put)).await.expect("written");
            client
                .put(format!("{prefix}/4/50/{round}"), vec![0; BLANK_BYTES])
                .await
                .expect("written");
        }
    }
    node.stop().await;

    let truth = 8 * (120 * value(0, 0).len() + BLANK_BYTES) as u64;
    let node = start_when_free(&options).await;
    node.ready(PATIENCE).await.expect("ready");
    eventually("all partitions are measured", async || {
        let reports = measured(&node.client()).await;
        let sizes: Vec<_> = reports
            .iter()
            .map(|(_, figures)| figures.size_bytes)
            .filter(|bytes| *bytes > 0)
            .collect();
        assert!(
            sizes.iter().all(|bytes| bytes.abs_diff(truth) <= truth / 5),
            "{sizes:?}, in truth {truth}"
        );
        sizes.len() == PREFIXES.len()
    })
    .await;
    node.stop().await;
}
