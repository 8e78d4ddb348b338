//! Transactions that read across more deleted keys than a page examines.

use std::sync::atomic::{AtomicU32, Ordering};

use kontiki_client::{ScanOptions, WriteBatch};
use kontiki_server::Node;
use kontiki_types::limits::{CONDITION_RAISED_RANGES_MAX, SCAN_KEYS_LOOKED_AT_MAX};

use crate::PATIENCE;

#[tokio::test(flavor = "multi_thread")]
async fn pages_of_deleted_keys_are_one_condition_that_covers_them_all() {
    let root = tempfile::tempdir().expect("a folder");
    let options = Node::builder(root.path().join("node")).listen("127.0.0.1:0").partitions(1);
    let node = options.start().await.expect("starts");
    node.ready(PATIENCE).await.expect("ready");
    let client = node.client().with_timeout(4 * PATIENCE);
    let rival = kontiki_client::Client::connect([node.addr()])
        .await
        .expect("connects")
        .with_timeout(PATIENCE);

    // The rival's key lies in the second page.
    for (prefix, reverse, job, inserted) in
        [("p/", false, "p/z", "p/y"), ("q/", true, "q/!", "q/#")]
    {
        for first in (0..=SCAN_KEYS_LOOKED_AT_MAX).step_by(2048) {
            let keys = (first..first + 2048).map(|number| format!("{prefix}{number:06}"));
            client
                .write(
                    keys.fold(WriteBatch::new(), |batch, key| {
                        batch.put(key.clone(), "").delete(key)
                    }),
                )
                .await
                .expect("written");
        }
        client.put(job, "").await.expect("put");

        let runs = AtomicU32::new(0);
        let taking = client.transact(async |tx| {
            for other in 1..CONDITION_RAISED_RANGES_MAX {
                tx.scan(ScanOptions::prefix(format!("other/{other}/"))).await?;
            }
            let first = ScanOptions::prefix(prefix).limit(1);
            let row = tx.scan(if reverse { first.reverse() } else { first }).await?.remove(0);
            if runs.fetch_add(1, Ordering::Relaxed) == 0 {
                rival.put(inserted, "").await?;
            }
            tx.delete(row.key.clone());
            Ok(row.key)
        });
        assert_eq!(taking.await.expect("commits"), inserted);
    }
    node.stop().await;
}
