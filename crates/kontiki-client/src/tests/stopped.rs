//! Tests an embedded client after its node has stopped.

use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use kontiki_types::{ErrorKind, NodeId, PartitionId, ReadLevel};
use tokio::time::{Instant, sleep};

use super::fake::Cluster;
use super::options;
use crate::admin::ChangesOptions;
use crate::{Client, ScanOptions};

#[tokio::test(start_paused = true)]
async fn it_goes_on_with_the_other_nodes() {
    let cluster = Cluster::new(&["m"]);
    let client = cluster.embedded(1, options());
    client.put("k", "0").await.expect("written");
    cluster.state().stopped.insert(NodeId(1));
    cluster.lead(2, None);
    let writing = tokio::spawn({
        let client = client.clone();
        async move { client.put("k", "1").await }
    });
    sleep(Duration::from_millis(300)).await;
    cluster.lead(2, Some(2));
    cluster.lead(3, Some(3));
    writing.await.expect("no panic").expect("another node serves");
    assert_eq!(client.get("k").await.expect("read").expect("there").value, "1");
}

/// Makes every kind of call, and returns the error kinds.
async fn errors(client: &Client) -> Vec<ErrorKind> {
    let key = || Bytes::from("k");
    let calls = [
        client.put(key(), "1").await.map(drop),
        client.get(key()).await.map(drop),
        client.batch_get([key(), "z".into()], ReadLevel::Linearizable).await.map(drop),
        client.scan(ScanOptions::all()).try_collect::<Vec<_>>().await.map(drop),
        client
            .changes(ChangesOptions::after(kontiki_types::Version::ZERO))
            .try_collect::<Vec<_>>()
            .await
            .map(drop),
        client.delete_all().await.map(drop),
        client.open_session(key()).await.map(drop),
        client.transfer_leader(PartitionId(2), NodeId(2)).await,
        client.decommission(NodeId(2)).await,
        client.refresh_map().await.map(drop),
    ];
    calls.into_iter().map(|call| call.expect_err("no node serves").kind()).collect()
}

#[tokio::test(start_paused = true)]
async fn where_no_other_node_serves_every_call_says_so_soon() {
    let cluster = Cluster::new(&["m"]);
    let client = cluster.embedded(1, options());
    client.put("k", "0").await.expect("written");
    cluster.state().stopped.insert(NodeId(1));
    cluster.state().down.extend([NodeId(2), NodeId(3)]);
    let since = Instant::now();
    let kinds = errors(&client).await;
    assert!(kinds.iter().all(|kind| *kind == ErrorKind::Stopped), "{kinds:?}");
    assert!(since.elapsed() < Duration::from_secs(2) * kinds.len() as u32, "{:?}", since.elapsed());

    // The node never served this client, so the client knows no other node.
    let early = cluster.embedded(1, options());
    let since = Instant::now();
    let kinds = errors(&early).await;
    assert!(kinds.iter().all(|kind| *kind == ErrorKind::Stopped), "{kinds:?}");
    assert!(since.elapsed() < Duration::from_millis(500), "{:?}", since.elapsed());
}
