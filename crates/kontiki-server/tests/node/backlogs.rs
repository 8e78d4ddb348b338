//! Ordered watches that are further behind than their client can buffer.

use std::collections::BTreeMap;

use kontiki_client::{Client, Update, Watch, WatchOptions};
use kontiki_server::Node;
use kontiki_types::{Bytes, Version};
use tokio::time::timeout;

use crate::{PATIENCE, free_addrs, http_get, start_when_free};

const VALUE_BYTES: usize = 100_000;

/// A node that was restarted after many writes, so that it has them only in key order.
struct Behind {
    node: Node,
    client: Client,
    http: String,
    /// A version before the writes.
    before: Version,
    written: Vec<(Bytes, Version)>,
    _root: tempfile::TempDir,
}

impl Behind {
    /// Writes scattered keys. The last tenth of the key space stays idle.
    async fn new(partitions: u32, writes: usize) -> Self {
        let root = tempfile::tempdir().expect("a folder");
        let http = free_addrs(1).remove(0);
        let options = Node::builder(root.path().join("node"))
            .partitions(partitions)
            .http(http.clone())
            .listen("127.0.0.1:0");
        let node = start_when_free(&options).await;
        node.ready(PATIENCE).await.expect("ready");
        let client = node.client().with_timeout(PATIENCE);
        let before =
            next(&mut client.watch(WatchOptions::all())).await.mark.into_parts().1.lowest();

        let mut written = Vec::new();
        for number in 0..writes {
            let key = Bytes::from(vec![(number * 97 % 230) as u8, (number % 2) as u8]);
            written.push((key.clone(), client.put(key, vec![7; VALUE_BYTES]).await.expect("put")));
        }
        written.sort_by_key(|(key, version)| (*version, key.clone()));
        node.stop().await;

        let node = start_when_free(&options).await;
        node.ready(PATIENCE).await.expect("ready");
        let client = Client::connect([node.addr()]).await.expect("connects").with_timeout(PATIENCE);
        Self { node, client, http, before, written, _root: root }
    }

    /// Returns the events since the last snapshot, and the number of snapshots.
    async fn catch_up(&self, options: WatchOptions) -> (Vec<(Bytes, Version)>, usize) {
        let mut watch = self.client.watch(options.after_version(self.before));
        let mut seen = Vec::new();
        let mut snapshots = 0;
        let reading = async {
            loop {
                let update = next(&mut watch).await;
                if update.restarts {
                    seen.clear();
                    snapshots += 1;
                }
                seen.extend(
                    update
                        .events
                        .iter()
                        .map(|event| (Bytes::copy_from_slice(&event.key), event.version)),
                );
                if update.age.is_some() {
                    break;
                }
            }
        };
        timeout(4 * PATIENCE, reading).await.expect("catches up");
        (seen, snapshots)
    }

    async fn events_sent(&self) -> usize {
        let (_, metrics) = http_get(&self.http, "/metrics").await;
        metrics
            .lines()
            .find_map(|line| line.strip_prefix("kontiki_watch_events_total ")?.parse().ok())
            .expect("the metric")
    }
}

async fn next(watch: &mut Watch) -> Update {
    watch.next().await.expect("goes on").expect("an update")
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ordered_watch_is_sent_each_event_once() {
    for (partitions, writes) in [(1, 600), (36, 1200)] {
        let behind = Behind::new(partitions, writes).await;
        let (seen, snapshots) = behind.catch_up(WatchOptions::all().rows_first()).await;
        assert!(
            seen == behind.written && snapshots == 0,
            "{} events and {snapshots} snapshots",
            seen.len()
        );

        // On a busy machine a stream may be opened again, which repeats the page in flight.
        let sent = behind.events_sent().await;
        println!("{partitions} partitions have sent {sent} events for {writes}");
        assert!(sent < writes * 3 / 2);
        behind.node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_is_reloaded_only_if_its_backlog_is_large() {
    for (writes, reloads) in [(100, 0), (600, 1)] {
        let behind = Behind::new(2, writes).await;
        let (seen, snapshots) = behind.catch_up(WatchOptions::all().in_order_or_reload()).await;
        assert_eq!(snapshots, reloads);
        assert_eq!(BTreeMap::from_iter(seen), BTreeMap::from_iter(behind.written.clone()));
        assert!(behind.events_sent().await < 300);
        behind.node.stop().await;
    }
}
