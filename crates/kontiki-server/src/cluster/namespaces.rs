//! The background loops of a cluster with namespaces. None of them runs until the first namespace
//! or quota is created.
//!
//! ```text
//!   sizes    each leader estimates the size of each namespace in its partitions
//!   counts   each leader counts the namespaces that seem to have reached their byte quota
//!   total    each replica of a pinned namespace with the quota `total_bytes` counts its size with
//!            history
//!   usage    each node polls all others for the usage of limited namespaces, and derives its share
//!            of each rate limit
//!   reached  each node lists the quotas that refuse all writes of a namespace
//!   purge    each leader deletes the keys and leases of namespaces that are gone
//!   upkeep   the leader of the system partition removes deleted namespaces
//! ```
//!
//! `pinning` creates pinned (etcd-compatible) namespaces and drops their compacted history. `full`
//! decides which writes a namespace still accepts when it has reached its byte quota. `succession`
//! keeps the versions of two namespaces apart when one takes over the other's name.

mod counts;
pub(crate) mod full;
pub(crate) mod pinning;
mod purge;
mod reached;
mod sizes;
pub(crate) mod total;
mod upkeep;
pub(crate) mod usage;

use kontiki_placement::load::Periods;

use crate::cluster::access::succession;
use crate::state::this_node::ThisNode;

/// Runs until the node stops.
pub(crate) async fn run(this: ThisNode, periods: Periods) {
    this.access.until(|| this.access.tenants().is_used()).await;
    tokio::join!(
        sizes::follow(&this, periods.tick),
        sizes::verify(&this, periods.tick),
        counts::follow(&this),
        total::follow(&this, periods.tick),
        usage::exchange(&this, periods.tick),
        reached::run(&this, periods.tick),
        purge::run(&this, periods.tick),
        succession::run(&this, periods.tick),
        upkeep::run(&this, periods.tick)
    );
}

/// Removes the deleted namespaces whose grace period has passed, and purges all that are gone. No
/// write may be in flight.
pub(crate) async fn run_overdue_upkeep(this: &ThisNode) {
    upkeep::remove_deleted(this).await;
    purge::run_once(this).await;
}
