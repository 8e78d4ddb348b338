//! A byte quota is enforced by the counted size, also where the data is too large to be counted routinely.

use kontiki_client::WriteBatch;
use kontiki_server::{Node, NodeOptions, RocksOptions};
use kontiki_types::ErrorKind;
use kontiki_types::namespace::QuotaChange;

use crate::forgets::value;
use crate::{PATIENCE, eventually};

const ROWS: u64 = 2000;
/// A value, a key and their framing.
const ROW_BYTES: u64 = 16 * 1024 + 4 + 18;

#[tokio::test(flavor = "multi_thread")]
async fn a_namespace_in_table_files_is_full_and_has_room_again_by_its_exact_size() {
    let root = tempfile::tempdir().expect("a folder");
    let engine = RocksOptions { memtable_bytes: 4 << 20, ..RocksOptions::default() };
    let node =
        Node::start(NodeOptions { data_dir: root.path().join("node"), engine, ..NodeOptions::default() }).await.expect("starts");
    node.ready(PATIENCE).await.expect("ready");
    let quota = QuotaChange::default().bytes((ROWS - 5) * ROW_BYTES);
    let shop = node.client().with_timeout(PATIENCE).create_namespace("shop", quota).await.expect("created");
    for first in (0..ROWS).step_by(100) {
        let put = |batch: WriteBatch, row| batch.put(format!("{row:04}"), value(row, 0));
        shop.write((first..first + 100).fold(WriteBatch::new(), put)).await.expect("there is room");
    }

    // An overwrite of the same size changes nothing, but a full namespace refuses it.
    let overwrite = async || shop.put("1999", value(0, 0)).await;
    eventually("the namespace is full", async || overwrite().await.is_err()).await;
    for deleted in 0..=5 {
        let exact = format!("holds about {} bytes", (ROWS - deleted) * ROW_BYTES);
        eventually(&exact, async || {
            let error = overwrite().await.expect_err("it is still full");
            assert_eq!(error.kind(), ErrorKind::QuotaExceeded);
            error.message().contains(&exact)
        })
        .await;
        shop.delete(format!("{deleted:04}")).await.expect("deleted");
    }
    eventually("there is room for one row", async || overwrite().await.is_ok()).await;
    node.stop().await;
}
