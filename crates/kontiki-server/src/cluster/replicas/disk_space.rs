//! Keeps the store from filling its own disk. Below a reserve, a node counts as full, and a
//! partition accepts a write that adds data only if its leader and a majority of its voters have
//! room. Everything else goes on, in the reserve.
//!
//! A full minority keeps receiving entries, and stops if its disk fills up completely. The majority
//! then still serves.

use std::sync::Arc;
use std::time::Duration;

use kontiki_types::problem::{Problem, Severity, code};
use kontiki_types::{CallError, Denial, Descriptor, NodeId};
use tokio::time::sleep;

use crate::base::env::DataDir;
use crate::base::volume::{reserve_bytes, warning_bytes};
use crate::state::this_node::ThisNode;

/// The disk is measured again before writes at this rate can have reached the reserve.
const BYTES_PER_MS_MAX: u64 = 1 << 20;
/// The bounds of the interval between measurements.
const POLL_MS_MIN: u64 = 25;
const POLL_MS_MAX: u64 = 1000;

const REMEDY: &str = "enlarge the disk, or delete keys; deleted and overwritten values stay for \
                      the retention, so to drop them now, restart the nodes with \
                      `--retention 10s`, or run `etcdctl compact REVISION` for etcd's keys";

/// Measures the disk until the node stops. Unless the operator has set the reserve, it grows with
/// the data.
pub(crate) async fn run(this: ThisNode, dir: Arc<dyn DataDir>, set_reserve: Option<u64>) {
    loop {
        let dir = dir.clone();
        let sizes =
            move || dir.root().and_then(|disk| Ok(disk.total_bytes()?.zip(disk.free_bytes()?)));
        let pause_ms = match this.disk.blocking(sizes).await {
            Ok(Ok(Some((all @ 1.., free)))) => {
                note(&this, all, free, set_reserve) / BYTES_PER_MS_MAX
            }
            // This file system has no size.
            Ok(Ok(_)) => return,
            // After an error, the previous measurement stays.
            _ => POLL_MS_MAX,
        };
        sleep(Duration::from_millis(pause_ms.clamp(POLL_MS_MIN, POLL_MS_MAX))).await;
    }
}

/// Records a measurement, and returns the bytes that may be written until the next one.
fn note(this: &ThisNode, all: u64, free: u64, set_reserve: Option<u64>) -> u64 {
    {
        let mut capacity = this.meters.capacity.lock();
        capacity.disk_bytes = Some(all);
        capacity.disk_free_bytes = Some(free);
    }

    let node = this.node;
    let stats = this.replicas.groups().map(|groups| groups.engine_stats()).unwrap_or_default();
    let reserve = set_reserve
        .map_or_else(|| reserve_bytes(all, stats.data_bytes), |reserve| reserve.min(all));
    let left = free.saturating_sub(stats.unflushed_bytes);

    // A full node needs some more room to recover, or its leaderships would move back and forth.
    let is_full = left < reserve + if this.fitness.own().is_full { reserve / 8 } else { 0 };
    this.fitness.note_full(is_full);
    if let Some(groups) = this.replicas.groups() {
        groups.note_free_space(free, reserve);
        groups.note_disk_full(is_full);
    }

    let problem =
        (left < reserve + warning_bytes(all, stats.data_bytes).max(reserve / 2)).then(|| {
            let refuses = || {
                this.replicas.all().iter().any(|group| blamed(this, &group.descriptor()).is_some())
            };
            let (code, severity, what) = match is_full {
                true if refuses() => (
                    code::DISK_FULL,
                    Severity::Critical,
                    "full, so writes that add data are refused",
                ),
                true => (code::DISK_FULL, Severity::Warning, "full"),
                false => (code::DISK_ALMOST_FULL, Severity::Warning, "almost full"),
            };
            let [left, all, reserve] = [left, all, reserve].map(|bytes| bytes >> 20);
            let source = if set_reserve.is_some() { ", as `--disk-reserve` sets it" } else { "" };
            let summary = format!(
                "the disk of {node} is {what}: {left} of {all} MiB are left, and the reserve is \
                 {reserve} MiB{source}"
            );
            Problem::new(code, severity, summary, REMEDY).on(node)
        });
    this.problems.note("disk space", problem);
    if is_full { u64::MAX } else { left - reserve }
}

/// Returns a voter with a full disk, unless a majority responds and has room.
fn blamed(this: &ThisNode, partition: &Descriptor) -> Option<NodeId> {
    let condition = |node| {
        if node == this.node { Some(this.fitness.own()) } else { this.peers.condition(node) }
    };
    let is_full = |node: &NodeId| condition(*node).map(|condition| condition.is_full);
    let voters = || partition.voters().map(|replica| replica.node);
    let with_room = voters().filter(|node| is_full(node) == Some(false)).count();
    voters().find(|node| is_full(node) == Some(true)).filter(|_| with_room * 2 <= voters().count())
}

/// Checks that a partition has room for a write that adds data.
pub(crate) fn check_room(this: &ThisNode, partition: &Descriptor) -> Result<(), CallError> {
    if let Some(node) = blamed(this, partition) {
        return Err(Denial::QuotaExceeded
            .because(format!("the disk of {node} is full, so no data can be added; {REMEDY}"))
            .into());
    }
    // Disks of one size fill up together, so the followers may be full too, and not have said so
    // yet.
    if this.fitness.own().is_full
        && this.replicas.get(partition.id).is_some_and(|group| group.is_leader())
    {
        return Err(CallError::unavailable(format!(
            "the disk of {} is full, and it hands over {}",
            this.node, partition.id
        )));
    }
    Ok(())
}
