//! Keeps a hung disk from blocking the cluster. `log/disk_watch.rs` defines when a disk counts as
//! hung.
//!
//! ```text
//!   at once     leaders step down; calls that wait on this node's followers are redirected;
//!               snapshots are refused
//!   after 5 s   appends are refused, if they would pile up in memory or in the log
//! ```
//!
//! **Invariant:** nothing is stopped or closed, so the node resumes as soon as the disk responds.

use std::sync::Weak;

use tokio::time::Duration;

use crate::base::dormancy::Dormancy;
use crate::log::disk_watch::{CHECK_EVERY, DiskHang};
use crate::node::groups::Groups;
use crate::replica::step_down::step_down;

/// How long a follower with a hung disk keeps accepting appends, even though it cannot acknowledge
/// them. The follower thus stays in contact with its leader, and a short stall of all disks
/// triggers no election.
const REFUSES_AFTER: Duration = Duration::from_secs(5);

/// Checks the disk until the node stops.
pub(crate) async fn run(groups: Weak<Groups>, dormancy: Dormancy) {
    let mut before: Option<DiskHang> = None;
    loop {
        dormancy.pause(CHECK_EVERY).await;
        let Some(groups) = groups.upgrade() else { return };
        let hang = groups.disk.check(groups.engine(), groups.log_reader().disk_reads());
        match (before, hang) {
            (None, None) => continue,
            (None, Some(hang)) => tracing::warn!(
                "{hang}; other nodes take over the partitions that this one leads, if they can"
            ),
            (Some(hang), None) => {
                tracing::warn!(after_ms = hang.lasted().as_millis(), "the disk answers again")
            }
            (Some(_), Some(_)) => {}
        }
        before = hang;
        act(&groups, hang);
    }
}

fn act(groups: &Groups, hang: Option<DiskHang>) {
    let config = &groups.config;
    // If the hang affects only the storage engine, the log still works and may be needed for a
    // majority. The log cannot be trimmed though, so appends are refused once it is too large.
    let piles_up = |hang: DiskHang| {
        hang.is_of_log() || groups.log_reader().needed_bytes() > groups.log_bytes_max()
    };
    groups
        .disk
        .refuse_appends(hang.is_some_and(|hang| hang.lasted() >= REFUSES_AFTER && piles_up(hang)));
    for group in groups.all() {
        group.shared().bypass.set(hang.is_some() && !group.is_leader());
        if let Some(hang) = &hang {
            step_down(group.shared(), hang, &config.options);
        }
    }
}
