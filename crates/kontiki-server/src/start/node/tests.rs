//! Tests a whole node in states that its public interface reaches only with gigabytes of data.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use kontiki_client::{Client, WriteBatch};
use kontiki_types::namespace::{QuotaChange, Selection};
use tokio::time::{sleep, timeout};

use super::Node;
use crate::RocksOptions;

const PATIENCE: Duration = Duration::from_secs(60);

/// Writes 12 MB that do not compress, always to the same keys.
async fn rewrite(client: &Client) {
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    let value = |key: &str| {
        (0..500).flat_map(|word| hasher.hash_one((key, word)).to_le_bytes()).collect::<Vec<_>>()
    };
    for batch in 0..30 {
        let keys = (0..100).map(|row| format!("{batch}/{row}"));
        client
            .write(keys.fold(WriteBatch::new(), |batch, key| batch.put(key.clone(), value(&key))))
            .await
            .expect("written");
    }
}

/// Returns whether a partition's size is unverified, and whether a namespace's is.
async fn unverified(client: &Client) -> [bool; 2] {
    let reports = client.replica_reports().await.expect("reported");
    let namespaces = client.list_namespaces(Selection::Measured).await.expect("listed");
    [
        reports.iter().flat_map(|report| &report.figures).any(|figures| figures.is_size_unverified),
        namespaces.usages.values().any(|usage| usage.is_size_unverified),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn sizes_are_reported_as_unverified_while_the_allowance_is_spent() {
    let folder = tempfile::tempdir().expect("a folder");
    let options = Node::builder(folder.path().join("node"))
        .listen("127.0.0.1:0")
        .partitions(1)
        .engine(RocksOptions { memtable_bytes: 4 << 20, ..RocksOptions::default() });
    let node = options.start().await.expect("starts");
    node.ready(PATIENCE).await.expect("ready");
    let client = Client::connect([node.addr()]).await.expect("connects").with_timeout(PATIENCE);
    let tenant = client.create_namespace("tenant", QuotaChange::default()).await.expect("created");
    let allowances = [&node.parts.this.meters.allowance, &node.parts.this.usage.allowance];

    // After overwrites, the bytes written cannot confirm a sample.
    allowances.iter().for_each(|allowance| allowance.spend(100_000_000_000));
    let marked = async {
        while unverified(&client).await != [true; 2] {
            rewrite(&tenant).await;
            sleep(Duration::from_millis(500)).await;
        }
    };
    timeout(PATIENCE, marked).await.expect("both sizes are marked");

    allowances.iter().for_each(|allowance| allowance.repay());
    let verified = async {
        while unverified(&client).await != [false; 2] {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(PATIENCE, verified).await.expect("both sizes are verified");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_even_number_of_replicas_stops_only_a_new_node() {
    let folder = tempfile::tempdir().expect("a folder");
    let builder = || Node::builder(folder.path().join("node")).listen("127.0.0.1:0");
    let refused = builder().replicas(2).start().await.expect_err("it would found a cluster");
    assert!(refused.message().contains("give 1 or 3"), "{refused}");

    for replicas in [3, 2] {
        let node = builder().replicas(replicas).start().await.expect("starts");
        node.ready(PATIENCE).await.expect("ready");
        node.stop().await;
    }
}
