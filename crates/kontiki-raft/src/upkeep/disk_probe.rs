//! Measures the latency of the log's disk while no group writes to it.
//!
//! An idle node performs no fsyncs, so its latency measurement would never be updated. That matters
//! for a disk that was slow, and for the disks that it is compared with. While any disk in the
//! cluster is slow, each idle node therefore writes and syncs a no-op record every second. At other
//! times it does so only every few seconds, to detect a hung disk. A slow probe wakes a dormant
//! node, so that it times the hang.

use std::sync::Weak;

use kontiki_storage::log::Record;
use kontiki_types::PartitionId;
use tokio::time::{Duration, sleep};

use crate::log::disk_watch::CHECK_EVERY;
use crate::node::groups::Groups;

/// How often an idle disk is probed. A disk is judged by its median latency, which changes only
/// once half of the samples have been replaced.
const PROBE_EVERY: Duration = Duration::from_secs(1);

/// While all disks are fast, a disk is probed only when it has been idle for this many intervals.
const IDLE_INTERVALS: u32 = 5;

/// No partition has this id, so a `Forget` record for it is a no-op.
const NO_PARTITION: PartitionId = PartitionId(u64::MAX);

/// Probes the disk until the node stops or its log fails permanently.
pub(crate) async fn run(groups: Weak<Groups>) {
    let mut idle = 0;
    loop {
        let Some(durable) = groups.upgrade().map(|groups| groups.queue.durable()) else {
            return;
        };
        sleep(PROBE_EVERY).await;
        let Some(groups) = groups.upgrade() else { return };
        let queue = &groups.queue;
        idle = if queue.durable() == durable { idle + 1 } else { 0 };
        if idle >= if queue.disk().needs_probing() { 1 } else { IDLE_INTERVALS } {
            idle = 0;
            let no_change = vec![Record::Forget { group: NO_PARTITION }];
            let wake_if_slow = async {
                sleep(CHECK_EVERY).await;
                groups.dormancy().wake();
                std::future::pending().await
            };
            tokio::select! {
                biased;
                synced = queue.push_and_wait(no_change) => {
                    if synced.is_err() && queue.has_ended() { return }
                }
                () = wake_if_slow => {}
            }
        }
    }
}
