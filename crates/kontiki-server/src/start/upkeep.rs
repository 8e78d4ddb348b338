//! Upkeep at the end and at the beginning of a node's life, for processes that end before their
//! loops get to it.

use std::time::Duration;

use kontiki_types::Level;
use tokio::time::timeout;

use crate::cluster::namespaces;
use crate::leases::expiry_loop;
use crate::state::this_node::ThisNode;

/// The most that overdue upkeep adds to a start or a stop.
const UPKEEP_TIMEOUT: Duration = Duration::from_secs(2);

/// Catches up if earlier processes have left a long log, because they ended without a stop.
pub(super) async fn after_start(this: &ThisNode) {
    if let Some(groups) =
        this.replicas.groups().filter(|groups| groups.has_long_log() && groups.is_alone())
    {
        in_time(this, groups.run_overdue_upkeep()).await;
    }
}

/// Records the lease clocks, and does whatever else is overdue. The node must take no more calls.
pub(super) async fn before_stop(this: &ThisNode) {
    let upkeep = async {
        expiry_loop::finish(&this.replicas, &this.metrics).await;
        if let Some(groups) = this.replicas.groups().filter(|groups| groups.is_alone()) {
            groups.run_overdue_upkeep().await;
            // This comes last, because a large namespace may take the time of several stops.
            namespaces::run_overdue_upkeep(this).await;
        }
    };
    in_time(this, upkeep).await;
}

async fn in_time(this: &ThisNode, upkeep: impl Future<Output = ()>) {
    let has_sound_disk = this
        .replicas
        .groups()
        .is_some_and(|groups| !groups.is_disk_stalled(this.node) && groups.damage().is_none());
    let may_write =
        has_sound_disk && this.standing.fault().is_none() && this.level.allows(Level::OLDEST);
    if may_write && timeout(UPKEEP_TIMEOUT, upkeep).await.is_err() {
        tracing::debug!(node = %this.node, "some upkeep is left for later");
    }
}
