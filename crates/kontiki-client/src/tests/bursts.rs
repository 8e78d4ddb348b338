//! Tests the reads of a burst: how many are in flight, and that waiting counts against the timeout.

use std::time::Duration;

use futures::future::try_join_all;
use kontiki_types::read::Scan;
use kontiki_types::{Error, ErrorKind, KeyRange, NamespaceId, Read, ReadLevel};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::fake::{Cluster, NODES};
use super::options;
use super::wire::{Pipes, TIME, the_write};
use crate::Client;
use crate::endpoint::Endpoint as _;
use crate::rpc::Remote;

const BURST: usize = 6000;
const LATENCY: Duration = Duration::from_millis(80);

fn slow_cluster(latency: Duration) -> Cluster {
    let cluster = Cluster::new(&[]);
    cluster.state().read_latencies.extend(NODES.map(|node| (node, latency)));
    cluster
}

fn start_burst(client: &Client) -> Vec<JoinHandle<Result<(), Error>>> {
    let get = |client: Client| tokio::spawn(async move { client.get("a").await.map(drop) });
    (0..BURST).map(|_| get(client.clone())).collect()
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_gets_is_sent_in_parts_and_does_not_hold_up_later_callers() {
    let cluster = slow_cluster(LATENCY);
    let client = cluster.client(options());
    client.put("a", "1").await.expect("written");

    let burst = start_burst(&client);
    sleep(LATENCY * 3 / 2).await;
    let first_part = cluster.reads_asked().len();
    assert!((3000..3200).contains(&first_part), "{first_part}");

    let since = Instant::now();
    client.get("a").await.expect("read");
    assert!(since.elapsed() < LATENCY * 5 / 4, "{:?}", since.elapsed());

    for result in try_join_all(burst).await.expect("no panic") {
        result.expect("read");
    }
}

#[tokio::test(start_paused = true)]
async fn the_gets_that_a_burst_holds_back_keep_to_their_timeout() {
    let cluster = slow_cluster(TIME);
    let client = cluster.client(options());
    client.put("a", "1").await.expect("written");

    let timeout = Duration::from_millis(150);
    let since = Instant::now();
    let last = start_burst(&client.with_timeout(timeout)).pop().expect("a get");
    let error = last.await.expect("no panic").expect_err("the nodes are too slow");
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(error.to_string().contains("earlier reads"), "{error}");
    assert!(since.elapsed() < timeout * 11 / 10, "{:?}", since.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_read_that_has_waited_for_a_place_gets_only_the_rest_of_its_timeout() {
    let pipes = Pipes::new(&slow_cluster(TIME));
    let remote = Remote::new("node-1:7601", pipes.dial(), &options()).expect("an address");
    let (route, _) = the_write();
    let page = |timeout| {
        let range = KeyRange::namespace(NamespaceId::DEFAULT);
        let scan =
            Scan { range, reverse: false, keys_only: false, rows_max: 1000, bytes_max: 1000 };
        remote.read(route, ReadLevel::Linearizable, Read::Scan(scan), timeout)
    };
    let _ahead: Vec<_> = (0..128).map(|_| tokio::spawn(page(TIME))).collect();
    sleep(Duration::from_millis(10)).await;

    // The first gets no place. The second gets one when the reads ahead count as stuck.
    for (timeout_ms, reason) in [(100, "earlier reads"), (300, "node-1:7601")] {
        let timeout = Duration::from_millis(timeout_ms);
        let since = Instant::now();
        let error = page(timeout).await.expect_err("the node is too slow");
        assert!(error.to_string().contains(reason), "{error}");
        assert!(
            (timeout * 9 / 10..timeout * 11 / 10).contains(&since.elapsed()),
            "{:?}",
            since.elapsed()
        );
    }
}
