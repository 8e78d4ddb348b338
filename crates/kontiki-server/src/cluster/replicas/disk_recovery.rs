//! Reopens replicas that a disk fault has stopped, once the fault has cleared. This is a separate
//! loop because the disk may be slow to respond, and the node must keep following the map
//! meanwhile.

use std::sync::Arc;
use std::time::Duration;

use kontiki_raft::Dormancy;
use tokio_util::sync::CancellationToken;

use crate::cluster::replicas::replica::wake;
use crate::state::{Access, Replicas, Standing};

/// The polling interval. [`kontiki_raft::Groups::reopen_stopped`] decides how often the disk is
/// actually tried.
const POLL_EVERY: Duration = Duration::from_secs(1);

/// Runs until the node stops or is excluded from the cluster.
pub(crate) async fn run(
    replicas: Arc<Replicas>,
    standing: Arc<Standing>,
    access: Arc<Access>,
    dormancy: Dormancy,
    aborting: CancellationToken,
) {
    while let Some(groups) = replicas.groups().filter(|_| !standing.is_excluded()) {
        let reopened = tokio::select! {
            reopened = groups.reopen_stopped() => reopened,
            () = aborting.cancelled() => return,
        };
        drop(groups);
        reopened.iter().for_each(|group| wake(replicas.node, &access, &standing.stopping, group));
        tokio::select! {
            () = dormancy.pause(POLL_EVERY) => {}
            () = standing.stopping.cancelled() => return,
        }
    }
}
