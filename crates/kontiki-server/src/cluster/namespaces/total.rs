//! Enforces the quota `total_bytes` of pinned (etcd-compatible) namespaces, which counts their
//! history.
//!
//! Every replica knows its own size, so a new leader enforces the quota at once. A replica adds the
//! size of each write to its total, and recounts its records after a compaction.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_raft::Group;
use kontiki_types::namespace::{Quotas, Usages};
use kontiki_types::{CallError, Denial, NamespaceId, PartitionId, key};
use tokio::time::{Instant, sleep, timeout};

use crate::state::this_node::ThisNode;
use crate::state::{Access, Disk, Replicas};

/// Between two counts of a replica's size, the node waits up to this many times as long as the last
/// count took. The wait gets shorter as the size approaches the quota, so that a recount corrects
/// an overestimate before the overestimate reaches the quota.
const REST_TIMES: f64 = 25.0;
/// The minimum pause between two rounds of counts.
const PAUSE: Duration = Duration::from_millis(10);
/// How long a write waits for a count that may show that a compaction has made room.
const RECOUNT_TIMEOUT: Duration = Duration::from_secs(1);

fn namespace_of(group: &Group) -> NamespaceId {
    key::namespace_of(&group.descriptor().range.start)
}

fn quota_of(access: &Access, group: &Group) -> Option<u64> {
    let quota = access.policy().namespaces().get(namespace_of(group))?.quotas.total_bytes;
    (quota != Quotas::UNLIMITED && group.descriptor().is_pinned()).then_some(quota)
}

/// Keeps the sizes of this node's replicas up to date. Never returns.
pub(super) async fn follow(this: &ThisNode, tick: Duration) {
    // For each replica, when its last count ended and how long that took.
    let mut counts = BTreeMap::<PartitionId, (Instant, Duration)>::new();
    let is_needed = || {
        this.access
            .policy()
            .namespaces()
            .all()
            .any(|one| one.quotas.total_bytes != Quotas::UNLIMITED)
    };
    loop {
        this.access.until(is_needed).await;
        let limited: Vec<(u64, Group)> = this
            .replicas
            .all()
            .into_iter()
            .filter_map(|group| Some((quota_of(&this.access, &group)?, group)))
            .collect();
        counts.retain(|partition, _| {
            limited.iter().any(|(_, group)| group.partition() == *partition)
        });

        for (quota, group) in limited {
            let room = quota.saturating_sub(group.reader().total_bytes().unwrap_or(quota)) as f64
                / quota.max(1) as f64;
            let is_rested = counts
                .get(&group.partition())
                .is_none_or(|(ended, took)| ended.elapsed() >= took.mul_f64(REST_TIMES * room));
            if is_rested && group.reader().needs_recount() {
                let began = Instant::now();
                if let Err(error) = recount(&this.disk, &group).await {
                    tracing::debug!(
                        partition = %group.partition(),
                        %error,
                        "the total size could not be counted"
                    );
                    sleep(tick).await;
                }
                counts.insert(group.partition(), (Instant::now(), began.elapsed()));
            }
        }

        this.usage.recounting.end();
        this.dormancy.pause(PAUSE).await;
        let _ = timeout(tick / 2, this.usage.recounting.until_asked()).await;
    }
}

async fn recount(disk: &Disk, group: &Group) -> Result<(), CallError> {
    let mut begun = None;
    loop {
        let reader = group.reader().clone();
        begun = disk.blocking(move || reader.recount(begun)).await??;
        if begun.is_none() {
            return Ok(());
        }
    }
}

/// Returns a replica's size and its namespace's quota, or `None` if there is no quota or the first
/// count is not finished. If the replica had reached the quota before a compaction, waits up to
/// `wait_max` for the recount.
pub(crate) async fn measure(
    this: &ThisNode,
    group: &Group,
    wait_max: Duration,
) -> Option<(u64, u64)> {
    let quota = quota_of(&this.access, group)?;
    let reader = group.reader();
    let is_in_doubt =
        || reader.needs_recount() && reader.total_bytes().is_some_and(|bytes| bytes >= quota);
    if is_in_doubt() {
        let settled = async {
            loop {
                let recounted = this.usage.recounting.next_end();
                if !is_in_doubt() {
                    break;
                }
                this.usage.recounting.ask();
                recounted.await;
            }
        };
        // If the count takes longer, the last known size decides.
        let _ = Box::pin(timeout(wait_max, settled)).await;
    }
    Some((reader.total_bytes()?, quota))
}

/// Checks on the leader that the namespace has room for a write. Waits at most `within`.
pub(crate) async fn check_room(
    this: &ThisNode,
    group: &Group,
    within: Duration,
) -> Result<(), CallError> {
    match measure(this, group, within.min(RECOUNT_TIMEOUT)).await {
        // Only the leader enforces the quota, because a follower may not have applied a compaction
        // yet. A follower refuses the write later in any case, and names the leader.
        Some((bytes, quota)) if bytes >= quota && group.is_leader() => {
            let name = this.access.tenants().refuse_bytes(namespace_of(group));
            let why = format!(
                "the namespace {name} holds {bytes} bytes with its history, its quota is {quota}; \
                 compact it, or ask for more (kontiki namespace set {name} --total-bytes SIZE)"
            );
            Err(Denial::QuotaExceeded.because(why).into())
        }
        _ => Ok(()),
    }
}

/// Returns the size of each namespace that has the quota `total_bytes`, and whose partition this
/// node leads.
pub(super) fn led(access: &Access, replicas: &Replicas) -> Usages {
    let mut usages = Usages::new();
    for group in replicas.led().filter(|group| quota_of(access, group).is_some()) {
        usages.entry(namespace_of(&group)).or_default().total_bytes =
            group.reader().total_bytes().unwrap_or(0);
    }
    usages
}
