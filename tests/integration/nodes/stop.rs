//! On SIGTERM a node first transfers its leaderships, so that no client waits for an election.

use std::time::Duration;

use kontiki_tests::processes::{Cluster, DEADLINE};
use kontiki_tests::progress;
use tokio::time::Instant;

use super::{Load, cuts, groups, until_spread};

/// The time limit for a stop.
const STOP_WITHIN: Duration = Duration::from_secs(2);
/// The limit on the write stall. It is below the 0.95 s or more that an election after a timeout
/// would take.
const STALL_MS_MAX: u128 = 700;

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(
    not(optimised),
    ignore = "it keeps even optimised nodes busy against real deadlines: make test-all"
)]
async fn a_node_that_is_stopped_hands_over_first() {
    let mut cluster = Cluster::start_spread(3, cuts()).await;
    let load = Load::start(&cluster).await;
    let partitions: Vec<u64> = groups().iter().map(|group| group.partition).collect();
    let mut stalls = Vec::new();
    for id in 1..=3 {
        // The node must lead a partition, so that it has something to transfer.
        until_spread(&cluster, &load.client).await;
        let leaders = progress::all_led(&load.client, &partitions, DEADLINE)
            .await
            .expect("every partition is led");
        let from_us = load.history().now_us();
        let since = Instant::now();
        assert!(cluster.node(id).stop().await.success());
        let took = since.elapsed();
        load.serves().await;

        let stalled = load
            .tell(&format!("node {id}, leading {:?}, stopped within {took:?}", leaders), from_us);
        stalls.push(stalled);
        assert!(took < STOP_WITHIN, "the stop took {took:?}");

        cluster.node(id).start();
        cluster.node(id).ready().await.unwrap_or_else(|why| panic!("{why}"));
        progress::caught_up(&load.client, id, DEADLINE).await.unwrap_or_else(|why| panic!("{why}"));
    }

    stalls.sort_unstable();
    assert!(stalls[2] < STALL_MS_MAX, "writes stalled while nodes were stopped: {stalls:?} ms");
    load.end().await;
}
