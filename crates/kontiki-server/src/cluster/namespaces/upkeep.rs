//! Namespace maintenance on the leader of the system partition. It removes deleted namespaces once their one-day grace
//! period has passed. Below `Level::FEW_PARTITIONS`, it also splits partitions at the boundaries of namespaces that should not
//! share one.

use std::collections::BTreeMap;

use kontiki_placement::load::Periods;
use kontiki_placement::namespaces::{is_busy, next_cut};
use kontiki_raft::Group;
use kontiki_storage::system::partitioning::delete_cut;
use kontiki_types::limits::WRITE_OPS_MAX;
use kontiki_types::namespace::NamespaceChange;
use kontiki_types::partitioning::BoundaryReason;
use kontiki_types::{CallError, Level, NamespaceId, PartitionId, key};
use tokio::time::{Instant, sleep};

use super::usage;
use crate::cluster::access::access_change::change_namespace;
use crate::cluster::access::clocks;
use crate::cluster::reshape::Repartitioner;
use crate::cluster::system::system_write::{self, leading};
use crate::state::origin::Origin;
use crate::state::this_node::ThisNode;

/// The number of ticks between rounds.
const POLL_TICKS: u32 = 2;

/// Runs the maintenance loop. Never returns.
pub(super) async fn run(this: &ThisNode, periods: Periods, may_split: bool) {
    let mut busy_since = BTreeMap::new();
    loop {
        sleep(periods.tick * POLL_TICKS).await;
        let Ok(system) = leading(&this.replicas, PartitionId::SYSTEM) else {
            busy_since.clear();
            continue;
        };
        remove_deleted(this).await;
        if let Err(error) = forget_split_keys(this, &system).await {
            tracing::info!(%error, "the split keys of a deleted namespace are not removed yet");
        }
        let may_split = may_split && !this.level.allows(Level::FEW_PARTITIONS);
        if may_split && let Err(error) = split_between_namespaces(this, &system, periods, &mut busy_since).await {
            tracing::info!(%error, "a namespace has no partitions of its own yet");
        }
    }
}

/// Removes the deleted namespaces whose grace period has passed.
pub(super) async fn remove_deleted(this: &ThisNode) {
    if let Err(error) = expire(this).await {
        tracing::info!(%error, "a deleted namespace is not removed yet");
    }
}

async fn expire(this: &ThisNode) -> Result<(), CallError> {
    let due_at = |now_ms: u64| -> Vec<NamespaceChange> {
        let policy = this.access.policy();
        let due = policy.namespaces().all().filter(|namespace| namespace.gone_at_ms.is_some_and(|at_ms| at_ms <= now_ms));
        due.map(|namespace| NamespaceChange::Expire { name: namespace.name.clone() }).collect()
    };
    if due_at(this.wall_ms()).is_empty() {
        return Ok(());
    }

    for change in due_at(clocks::reached_ms(this).await) {
        change_namespace(this, &Origin::EMBEDDED, &change, this.access.version()).await?;
    }
    Ok(())
}

/// Removes the records of manual splits inside permanently removed namespaces. The records would keep the empty partitions from
/// merging.
async fn forget_split_keys(this: &ThisNode, system: &Group) -> Result<(), CallError> {
    if this.access.policy().namespaces().gone().next().is_none() {
        return Ok(());
    }
    let held = this.system.read(system).await?;
    let ops: Vec<_> = {
        let policy = this.access.policy();
        let gone = held.partitioning.cuts.iter().filter(|split_key| policy.namespaces().is_gone(key::namespace_of(split_key)));
        gone.take(WRITE_OPS_MAX).map(|split_key| delete_cut(split_key)).collect()
    };
    if ops.is_empty() { Ok(()) } else { system_write::write(system, Vec::new(), ops).await }
}

async fn split_between_namespaces(
    this: &ThisNode,
    system: &Group,
    periods: Periods,
    busy_since: &mut BTreeMap<NamespaceId, Instant>,
) -> Result<(), CallError> {
    let usages = usage::total(this).await;
    let now = Instant::now();
    let busy = usages.iter().filter(|(_, usage)| is_busy(usage));
    *busy_since = busy.map(|(id, _)| (*id, busy_since.get(id).copied().unwrap_or(now))).collect();
    let stays_busy = |id| busy_since.get(&id).is_some_and(|since| now - *since >= periods.window);
    let held = this.system.read(system).await?;
    let settings = held.partitioning.settings.unwrap_or_default();
    let at = next_cut(&held.map, this.access.policy().namespaces(), &settings, &usages, stays_busy);
    match at {
        Some(at) => Repartitioner::new(this, system)?.ensure_boundary(&at, BoundaryReason::Namespace).await.map(drop),
        None => Ok(()),
    }
}
