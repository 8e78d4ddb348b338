//! Neither a requested split nor an automatic one makes the appends of a lock or a queue fail.

use kontiki_client::{Client, WriteBatch};
use kontiki_server::Node;
use kontiki_types::ErrorKind;
use kontiki_types::lease::append_slot;
use kontiki_types::partitioning::{SPLIT_BYTES_MIN, SettingsChange, SplitLimit};

use crate::{PATIENCE, eventually};

async fn start(root: &tempfile::TempDir) -> (Node, Client) {
    let options = Node::builder(root.path().join("node")).partitions(1);
    let node = options.start().await.expect("starts");
    node.ready(PATIENCE).await.expect("ready");
    let client = node.client().with_timeout(PATIENCE);
    (node, client)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_split_among_future_appends_is_refused() {
    let root = tempfile::tempdir().expect("a folder");
    let (node, client) = start(&root).await;
    let cases = [
        ("log/", append_slot(b"log/")),
        ("a/.lock/", "a/.lock/\x07".into()),
        ("q/.queue/jobs/07/", "q/.queue/jobs/07/\x05x".into()),
    ];
    for (prefix, harmful) in cases {
        let error = client.split_at(harmful).await.expect_err("refused");
        assert!(
            error.kind() == ErrorKind::Invalid
                && error.message().contains(&format!("appends to `{prefix}`")),
            "{error}"
        );

        let append = async || {
            client.write(WriteBatch::new().append(prefix, "v")).await.expect("appended").version
        };
        for harmless in [
            prefix.into(),
            WriteBatch::appended(prefix, append().await, 0),
            format!("{prefix}\x08").into(),
        ] {
            assert!(client.split_at(harmless).await.expect("split").changed);
            append().await;
        }
    }
    assert!(client.split_at("binary/\x05").await.expect("split").changed);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_automatic_split_avoids_the_slot_of_an_append() {
    let root = tempfile::tempdir().expect("a folder");
    let (node, client) = start(&root).await;
    // The slot is the middle key.
    for (key, tenths) in [("a".into(), 7), (append_slot(b"log/"), 1), ("z".into(), 6)] {
        client.put(key, vec![1; SPLIT_BYTES_MIN as usize / 10 * tenths]).await.expect("put");
    }

    let limit = SettingsChange::default().split_size(SplitLimit::At(SPLIT_BYTES_MIN));
    client.change_partition_settings(limit).await.expect("changed");
    eventually("it is split", async || node.status().partitions.len() == 3).await;
    client.write(WriteBatch::new().append("log/", "v")).await.expect("appended");
    node.stop().await;
}
