//! When keys are overwritten repeatedly under load, disk usage depends on the data that is
//! retained, not on the data that was written.

use kontiki_tests::bulk::{Bulk, VALUE_BYTES};
use kontiki_tests::processes::{Cluster, DEADLINE};
use tokio::time::{Instant, sleep};

use super::{ASK_EVERY, Load, cuts, metric};

/// The number of keys with large values, and how many times each is written.
const VALUES: u64 = 3;
const ROUNDS: u64 = 16;
/// The limit on a node's data size. It allows for garbage that is not worth a compaction, and for
/// the background load's writes.
const DATA_BYTES_MAX: u64 = VALUES * ROUNDS * VALUE_BYTES / 3;

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(
    not(optimised),
    ignore = "it keeps even optimised nodes busy against real deadlines: make test-all"
)]
async fn what_was_overwritten_goes_from_all_disks_while_clients_write() {
    let mut cluster = Cluster::prepare(3, cuts());
    cluster.each_with("--retention", "1s");
    cluster.start_all();
    cluster.all_ready().await;

    let load = Load::start(&cluster).await;
    let from_us = load.history().now_us();
    let mut bulk = Bulk::put(&load.client, VALUES).await;
    for _ in 1..ROUNDS {
        bulk = Bulk::put(&load.client, VALUES).await;
    }

    load.went_on("overwritten", from_us);
    let until = Instant::now() + DEADLINE;
    for node in cluster.nodes() {
        let mut most = 0;
        loop {
            let rewrites = metric(node, "kontiki_storage_rewrites_total").await;
            let bytes = metric(node, "kontiki_data_bytes").await;
            most = bytes.max(most);
            // A small size alone proves nothing, because the written data may not be flushed yet.
            if (rewrites > 0 || most >= DATA_BYTES_MAX) && (1..DATA_BYTES_MAX).contains(&bytes) {
                break;
            }
            let written = VALUES * ROUNDS * VALUE_BYTES;
            assert!(
                Instant::now() < until,
                "node {} has {bytes} bytes of {written}, after {rewrites} rewrites",
                node.id()
            );
            sleep(ASK_EVERY).await;
        }
    }

    load.went_on("old versions are gone", from_us);
    bulk.check_and_remove(&load.client).await;
    load.end().await;
}
