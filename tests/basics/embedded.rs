//! One node inside this process, on RocksDB.

use futures::TryStreamExt as _;
use kontiki::{Error, Node, Row, ScanOptions, WriteBatch};

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_across_partitions_survives_a_restart() -> Result<(), Error> {
    let folder = tempfile::tempdir().expect("a folder");
    let start = || Node::builder(folder.path()).boundaries(["m"]).start();

    let node = start().await?;
    node.client().put("gone", "0").await?;
    node.client().write(WriteBatch::new().put("a", "1").put("z", "2").delete("gone")).await?;
    node.stop().await;

    let node = start().await?;
    let rows: Vec<Row> = node.client().scan(ScanOptions::all()).try_collect().await?;
    let pairs: Vec<_> = rows.into_iter().map(|row| (row.key, row.value)).collect();
    assert_eq!(pairs, [("a".into(), "1".into()), ("z".into(), "2".into())]);
    node.stop().await;
    Ok(())
}
