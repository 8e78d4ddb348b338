//! A lone caller of the client library uses the stream of calls, which then stays open while the
//! caller is idle.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use futures::future::BoxFuture;
use kontiki_client::dial::{Io, TcpDial};
use kontiki_client::{Client, ClientOptions, Dial, WriteBatch};
use kontiki_server::Node;
use kontiki_types::ReadLevel;
use kontiki_types::namespace::QuotaChange;
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::io::{copy_bidirectional, duplex};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::io::InspectWriter;

use crate::{PATIENCE, eventually};

/// Carries a client's connections, and counts the client's writes to them.
#[derive(Default)]
struct Proxy {
    writes: Arc<AtomicUsize>,
    carrying: Arc<Mutex<Vec<JoinHandle<()>>>>,
}

impl Dial for Proxy {
    fn dial(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        let writes = Arc::clone(&self.writes);
        let carrying = Arc::clone(&self.carrying);
        Box::pin(async move {
            let mut node = TcpDial.dial(addr).await?;
            let (near, mut far) = duplex(64 * 1024);
            carrying.lock().push(tokio::spawn(async move {
                drop(copy_bidirectional(&mut far, &mut node).await)
            }));

            let count = move |_: &[u8]| {
                writes.fetch_add(1, Relaxed);
            };
            Ok(Box::new(InspectWriter::new(near, count)) as Box<dyn Io>)
        })
    }
}

/// Starts a node, and a client whose stream to it is open.
async fn start() -> (Node, Client, Arc<Proxy>, TempDir) {
    let folder = tempfile::tempdir().expect("a folder");
    let node = Node::builder(folder.path()).listen("127.0.0.1:0").start().await.expect("it starts");
    let proxy = Arc::<Proxy>::default();
    let client = Client::connect_by(proxy.clone(), [node.addr()], ClientOptions::default())
        .await
        .expect("connects");

    client.put("key", "value").await.expect("written");
    until_streaming(&client, &node, 1).await;
    (node, client, proxy, folder)
}

/// Makes lone calls until the node has accepted its `count`th stream.
async fn until_streaming(client: &Client, node: &Node, count: usize) {
    let is_counted =
        |line: &str| line.contains("method=\"Kv/Stream\"") && line.ends_with(&format!(" {count}"));
    eventually("a stream is open", async || {
        let is_open = node.metrics().lines().any(is_counted);
        client.get("key").await.expect("read");
        is_open
    })
    .await;
}

#[tokio::test]
async fn a_lone_call_takes_one_write_to_the_socket() {
    const CALLS: usize = 200;
    let (node, client, proxy, _folder) = start().await;

    let before = proxy.writes.load(Relaxed);
    for _ in 0..CALLS / 2 {
        client.put("key", "value").await.expect("written");
        client.get("key").await.expect("read");
    }

    // Pings and flow control need a few more.
    let writes = proxy.writes.load(Relaxed) - before;
    assert!((CALLS..CALLS * 5 / 4).contains(&writes), "{writes} writes for {CALLS} calls");
    node.stop().await;
}

#[tokio::test]
async fn large_values_stay_off_the_stream_of_small_calls() {
    let (node, client, _proxy, _folder) = start().await;
    let large = vec![7; 100_000];
    client.put("large", large.clone()).await.expect("written");
    until_streaming(&client, &node, 2).await;

    let served = |method: &str| -> usize {
        let metrics = node.metrics();
        let counts = metrics.lines().filter(|line| {
            line.contains("_total{") && line.contains(&format!("method=\"{method}\""))
        });
        counts.filter_map(|line| line.rsplit(' ').next()?.parse::<usize>().ok()).sum()
    };
    let before = served("Kv/Get");
    for _ in 0..40 {
        assert_eq!(client.get("large").await.expect("read").expect("there").value, large);
    }
    assert_eq!(served("Kv/Get") - before, 41, "only the first is refused on the stream");

    for _ in 0..16 {
        client.get("key").await.expect("read");
    }
    let rows = client.batch_get(["key", "large"], ReadLevel::Linearizable).await.expect("read");
    assert_eq!(rows[1].as_ref().expect("there").value, large);
    assert_eq!(served("Kv/BatchGet"), 2, "the small gets have led back to the stream");
    node.stop().await;
}

#[tokio::test]
async fn a_get_that_is_refused_on_the_stream_leaves_the_quota_to_its_repetition() {
    let (node, client, _proxy, _folder) = start().await;
    let shop =
        client.create_namespace("shop", QuotaChange::default().reads(1)).await.expect("created");
    shop.put("large", vec![7; 1_000_000]).await.expect("written");

    // The value takes four minutes of the quota.
    assert!(shop.get("large").await.expect("a single read may exceed the quota").is_some());
    node.stop().await;
}

#[tokio::test]
async fn an_idle_stream_that_a_proxy_closes_fails_no_call() {
    let (node, client, proxy, _folder) = start().await;

    // The client has not noticed the end of its stream when it sends the write, which fails if it
    // is applied twice.
    proxy.carrying.lock().drain(..).for_each(|carrying| carrying.abort());
    client.write(WriteBatch::new().if_absent("new").put("new", "once")).await.expect("written");
    until_streaming(&client, &node, 2).await;

    proxy.carrying.lock().drain(..).for_each(|carrying| carrying.abort());
    assert_eq!(client.get("new").await.expect("read").expect("written").value, "once");
    node.stop().await;
}

#[tokio::test]
async fn an_idle_stream_does_not_keep_a_node_from_stopping() {
    let (node, _client, proxy, _folder) = start().await;
    timeout(PATIENCE, node.stop()).await.expect("it stops");
    eventually("the connection is closed", async || {
        proxy.carrying.lock().iter().all(JoinHandle::is_finished)
    })
    .await;
}
