//! Tests the window of rounds in flight with whole groups. Time is simulated, so the durations are
//! exact.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use kontiki_types::{CallError, NodeId, PartitionId, Retry, Version};
use tokio::time::{Duration, Instant, sleep, timeout};

use crate::testing::cluster::{Cluster, TestNode, config, descriptor, put};
use crate::{Exec, Group, Groups, GroupsConfig, LogWriter};

const FSYNC_MS: u64 = 20;
const CALLERS: u64 = 8;
const WRITES: u32 = 40;

/// An executor without threads, whose fsyncs and applies take a given time.
struct Timed {
    fsync_ms: Arc<AtomicU64>,
    apply_ms: u64,
}

impl Exec for Timed {
    fn spawn_log_writer(&self, writer: LogWriter) -> std::io::Result<()> {
        let fsync_ms = self.fsync_ms.clone();
        tokio::spawn(writer.run_inline_with(move || {
            tokio::time::sleep(Duration::from_millis(fsync_ms.load(Ordering::Relaxed)))
        }));
        Ok(())
    }

    fn blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        tokio::spawn(async move { work() }).map(drop).boxed()
    }

    fn before_apply(&self, _: PartitionId) -> Option<BoxFuture<'static, ()>> {
        (self.apply_ms > 0).then(|| sleep(Duration::from_millis(self.apply_ms)).boxed())
    }
}

/// Starts three voters, and writes until the window has settled. Returns the leader, and the
/// duration of all nodes' fsyncs.
pub(super) async fn start(apply_ms: u64) -> (Cluster, Group, Arc<AtomicU64>) {
    let mut cluster = Cluster::empty();
    let fsync_ms = Arc::new(AtomicU64::new(FSYNC_MS));
    for node in (1..=3).map(TestNode::new) {
        let exec = Arc::new(Timed { fsync_ms: fsync_ms.clone(), apply_ms });
        let groups = Groups::open(GroupsConfig { exec, ..config(&node, &cluster.wires) })
            .await
            .expect("opens");
        cluster.wires.plug(&groups);
        groups.create(descriptor()).await.expect("creates");
        cluster.nodes.push(node);
        cluster.groups.push(Some(groups));
    }
    cluster.group(0).initialize().await.expect("initialises");
    let leader = cluster.leader().await;
    assert!(load(&leader).await.is_empty());
    (cluster, leader, fsync_ms)
}

/// Runs callers whose writes arrive at different times. Each stops at its first error, and these
/// errors are returned.
async fn load(leader: &Group) -> Vec<CallError> {
    let callers = (1..=CALLERS).map(async |caller| {
        for _ in 0..WRITES {
            sleep(Duration::from_millis(caller)).await;
            leader.write(put("k", "v", None)).await?;
        }
        Ok::<(), CallError>(())
    });
    join_all(callers).await.into_iter().filter_map(Result::err).collect()
}

#[tokio::test(start_paused = true)]
async fn a_write_waits_only_for_the_running_fsync_and_its_own() {
    let (_cluster, leader, _) = start(0).await;
    let begun = Instant::now();
    assert!(load(&leader).await.is_empty());
    let each = begun.elapsed() / WRITES;
    assert!(each <= Duration::from_millis(FSYNC_MS) * 21 / 10, "{each:?}");
}

#[tokio::test(start_paused = true)]
async fn slow_applies_keep_the_window_narrow() {
    let (cluster, leader, _) = start(FSYNC_MS / 2).await;
    assert_eq!(cluster.groups(cluster.place_of(&leader)).widest_window(), 2);
}

#[tokio::test(start_paused = true)]
async fn writes_are_refused_when_the_disks_are_throttled_under_a_wide_window() {
    let (_cluster, leader, fsync_ms) = start(0).await;
    assert!(leader.shared().proposer.window() >= 8);
    fsync_ms.store(500, Ordering::Relaxed);
    let patience = Duration::from_millis(50);
    let writes = (0..6).map(async |number: u64| {
        sleep(Duration::from_millis(60 * number)).await;
        timeout(3 * patience, leader.write_after(put("k", "v", None), Version::ZERO, patience))
            .await
    });
    let results = join_all(writes).await;
    assert!(
        results[2..]
            .iter()
            .all(|result| matches!(result, Ok(Err(CallError::Retry(Retry::Overloaded { .. }))))),
        "{results:?}"
    );
    drop(leader.shared().proposer.hold().await);
    assert_eq!(leader.shared().proposer.window(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_leadership_transfer_drains_a_wide_window() {
    let (_cluster, leader, _) = start(0).await;
    let transfer = async {
        sleep(Duration::from_millis(10 * FSYNC_MS + CALLERS + 2)).await;
        let status = leader.status();
        assert!(status.last_next - status.applied_next > 2, "{status:?}");
        leader.transfer_leader(NodeId(leader.node().0 % 3 + 1)).await.expect("transfers");
    };
    let (errors, ()) = tokio::join!(load(&leader), transfer);
    assert_eq!(errors.len() as u64, CALLERS);
    assert!(
        errors.iter().all(|error| matches!(error, CallError::Retry(Retry::NotLeader { .. }))),
        "{errors:?}"
    );
}
