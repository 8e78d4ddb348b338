//! A byte quota is enforced by the counted size, also where the data is too large to be counted
//! routinely.

use kontiki_client::WriteBatch;
use kontiki_server::{Node, RocksOptions};
use kontiki_types::namespace::QuotaChange;
use kontiki_types::{ErrorKind, key};

use crate::forgets::value;
use crate::{PATIENCE, eventually, start_registered, stop, three_options};

const ROWS: u64 = 2000;
/// A value, a key and their framing.
const ROW_BYTES: u64 = 16 * 1024 + 4 + 18;

#[tokio::test(flavor = "multi_thread")]
async fn a_namespace_in_table_files_is_full_and_has_room_again_by_its_exact_size() {
    let root = tempfile::tempdir().expect("a folder");
    let engine = RocksOptions { memtable_bytes: 4 << 20, ..RocksOptions::default() };
    let node =
        Node::builder(root.path().join("node")).engine(engine).start().await.expect("starts");
    node.ready(PATIENCE).await.expect("ready");
    let quota = QuotaChange::default().bytes((ROWS - 5) * ROW_BYTES);
    let shop = node
        .client()
        .with_timeout(PATIENCE)
        .create_namespace("shop", quota)
        .await
        .expect("created");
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

#[tokio::test(flavor = "multi_thread")]
async fn a_full_namespace_accepts_no_put_while_leaders_and_ranges_change() {
    let root = tempfile::tempdir().expect("a folder");
    let mut nodes = start_registered(&three_options(root.path())).await;
    let client = nodes[0].client().with_timeout(PATIENCE);
    let shop =
        client.create_namespace("shop", QuotaChange::default().bytes(1000)).await.expect("created");
    shop.split_at("m").await.expect("split");
    shop.put("z", vec![0; 2000]).await.expect("there is room");

    // The puts go to a partition that stays available, while the other one holds the data.
    let put = async || shop.put("a", "v").await;
    let transfer = async |user: &[u8], to| {
        eventually("the leader moves", async || {
            let reports = client.replica_reports().await.expect("reported");
            let key = key::internal(shop.namespace_id(), user);
            let Some(report) = reports.iter().find(|report| report.descriptor.range.contains(&key))
            else {
                return false;
            };
            client.transfer_leader(report.descriptor.id, to).await.is_ok()
        })
        .await;
    };
    for node in nodes.iter().rev() {
        transfer(b"a", node.id()).await;
        eventually("the node knows that the namespace is full", async || put().await.is_err())
            .await;
    }

    let is_refused = async || {
        assert_eq!(put().await.expect_err("it is still full").kind(), ErrorKind::QuotaExceeded)
    };
    let keep_putting = async {
        loop {
            is_refused().await;
        }
    };
    let change = async {
        for (round, at) in (b'n'..b'z').enumerate() {
            shop.split_at(vec![at]).await.expect("split");
            transfer(b"z", nodes[round % 3].id()).await;
        }
        drop(nodes.pop());
        shop.get("z").await.expect("another node leads");
        is_refused().await;
    };
    tokio::select! {
        () = keep_putting => {}
        () = change => {}
    }

    shop.delete("z").await.expect("deleted");
    eventually("there is room again", async || put().await.is_ok()).await;
    stop(nodes).await;
}
