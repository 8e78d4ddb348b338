//! Reopens replicas that a disk fault has stopped, once the fault has cleared. This is a separate loop because the disk may
//! be slow to respond, and the node must keep following the map meanwhile.

use std::time::Duration;

use tokio::time::sleep;

use crate::cluster::replicas::replica::wake;
use crate::state::this_node::ThisNode;

/// The polling interval. [`kontiki_raft::Groups::reopen_stopped`] decides how often the disk is actually tried.
const POLL_EVERY: Duration = Duration::from_secs(1);

/// Runs until the node stops or is excluded from the cluster.
pub(crate) async fn run(this: ThisNode) {
    while let Some(groups) = this.replicas.groups().filter(|_| !this.standing.is_excluded()) {
        let reopened = tokio::select! {
            reopened = groups.reopen_stopped() => reopened,
            () = this.aborting.cancelled() => return,
        };
        drop(groups);
        reopened.iter().for_each(|group| wake(&this, group));
        tokio::select! {
            () = sleep(POLL_EVERY) => {}
            () = this.stopping.cancelled() => return,
        }
    }
}
