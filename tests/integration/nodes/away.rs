//! A node is down for so long that the others truncate the log entries that it lacks, so it must
//! catch up by a snapshot while clients write. It is killed while receiving the snapshot, with its
//! old data still on disk.

use kontiki_tests::bulk::{Bulk, VALUE_BYTES};
use kontiki_tests::installation::{LOG, Moment};
use kontiki_tests::processes::{Cluster, DEADLINE};
use kontiki_tests::progress;
use tokio::time::{Duration, Instant, sleep};

use super::{ASK_EVERY, Load, cuts, metric};

/// The number of values written to one partition, which is more than its log retains.
const VALUES: u64 = 160;

/// Log truncation stops waiting for a node that has been unreachable this long: ten seconds, plus
/// the time to detect the outage.
const SILENT: Duration = Duration::from_secs(12);

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(
    not(optimised),
    ignore = "it keeps even optimised nodes busy against real deadlines: make test-all"
)]
async fn what_a_node_missed_is_trimmed_and_it_comes_back_by_a_snapshot() {
    let mut cluster = Cluster::start(3, cuts()).await;
    let load = Load::start_light(&cluster).await;
    let from_us = load.history().now_us();
    cluster.node(3).kill().await;
    let silent = Instant::now() + SILENT;
    while Instant::now() < silent {
        load.writes(1).await;
    }
    let bulk = Bulk::put(&load.client, VALUES).await;
    let until = Instant::now() + DEADLINE;
    for id in [1, 2] {
        // Wait until at least one value has been trimmed from the log. That is enough, because node
        // 3 lacks all the values. How many remain in the log depends on when the trimming ran.
        while metric(cluster.node(id), "kontiki_log_entries_bytes").await >= bulk.bytes() {
            assert!(
                Instant::now() < until,
                "node {id} does not trim its log:\n{}",
                cluster.node(id).log_tail(30)
            );
            sleep(ASK_EVERY).await;
        }
    }
    load.recovered("a node is away, and the log is trimmed without it", from_us);

    let from_us = load.history().now_us();
    cluster.node(3).add("--log", LOG);
    for moment in [Moment::Received(VALUES * VALUE_BYTES / 2), Moment::Complete] {
        let receiver = cluster.node(3).receiver(bulk.partition());
        cluster.node(3).start();
        receiver.reaches(moment).await;
        cluster.node(3).kill().await;
        assert!(
            receiver.is_at(moment),
            "it was faster: it has the snapshot, and this shows nothing"
        );
    }
    cluster.node(3).start();
    cluster.node(3).ready().await.unwrap_or_else(|why| panic!("{why}"));
    progress::caught_up(&load.client, 3, DEADLINE).await.unwrap_or_else(|why| panic!("{why}"));
    assert!(
        metric(cluster.node(3), "kontiki_snapshot_installs_total").await > 0,
        "it was caught up without a snapshot: this shows nothing"
    );
    load.went_on("it is back", from_us);
    bulk.check_and_remove(&load.client).await;
    load.end().await;
}
