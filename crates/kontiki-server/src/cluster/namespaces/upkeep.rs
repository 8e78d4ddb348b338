//! Namespace maintenance on the leader of the system partition. It removes deleted namespaces once
//! their one-day grace period has passed.

use std::time::Duration;

use kontiki_raft::Group;
use kontiki_storage::system::partitioning::delete_cut;
use kontiki_types::limits::WRITE_RAISED_OPS_MAX;
use kontiki_types::namespace::NamespaceChange;
use kontiki_types::{CallError, PartitionId, key};

use crate::cluster::access::access_change::change_namespace;
use crate::cluster::access::clocks;
use crate::cluster::system::system_write::{self, leading};
use crate::state::origin::Origin;
use crate::state::this_node::ThisNode;

/// The number of ticks between rounds.
const POLL_TICKS: u32 = 2;

/// Runs the maintenance loop. Never returns.
pub(super) async fn run(this: &ThisNode, tick: Duration) {
    loop {
        this.dormancy.pause(tick * POLL_TICKS).await;
        let Ok(system) = leading(&this.replicas, PartitionId::SYSTEM) else { continue };
        remove_deleted(this).await;
        if let Err(error) = forget_split_keys(this, &system).await {
            tracing::info!(%error, "the split keys of a deleted namespace are not removed yet");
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
        let due = policy
            .namespaces()
            .all()
            .filter(|namespace| namespace.gone_at_ms.is_some_and(|at_ms| at_ms <= now_ms));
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

/// Removes the records of manual splits inside permanently removed namespaces. The records would
/// keep the empty partitions from merging.
async fn forget_split_keys(this: &ThisNode, system: &Group) -> Result<(), CallError> {
    if this.access.policy().namespaces().gone().next().is_none() {
        return Ok(());
    }
    let held = this.system.read(system).await?;
    let ops: Vec<_> = {
        let policy = this.access.policy();
        let gone = held
            .partitioning
            .cuts
            .iter()
            .filter(|split_key| policy.namespaces().is_gone(key::namespace_of(split_key)));
        gone.take(WRITE_RAISED_OPS_MAX).map(|split_key| delete_cut(split_key)).collect()
    };
    if ops.is_empty() { Ok(()) } else { system_write::write(system, Vec::new(), ops).await }
}
