//! The background loops that a node runs for all its groups. A loop decides when to act, and the
//! replica implements the action.

mod ages;
mod catch_up;
mod compaction;
mod disk_hang;
mod disk_probe;
mod fast_failover;
mod file_deletion;
mod garbage;
mod heartbeat;
mod history;
mod overdue;
mod relocation;
mod tombstones;

use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use kontiki_types::Fault;

use crate::node::groups::{Groups, GroupsConfig};

impl Groups {
    /// Recovers the log, and starts the log writer, every replica in the engine, and the background
    /// loops. A replica that cannot be opened stays down without affecting the others
    /// ([`Groups::broken`]).
    pub async fn open(config: GroupsConfig) -> Result<Arc<Self>, Fault> {
        Self::boxed_open(config).await
    }

    /// Boxes the future, so that the background loops are compiled only here. An `async fn` is
    /// compiled in each crate that awaits it.
    #[inline(never)]
    fn boxed_open(config: GroupsConfig) -> BoxFuture<'static, Result<Arc<Self>, Fault>> {
        Box::pin(Self::recover_and_run(config))
    }

    async fn recover_and_run(config: GroupsConfig) -> Result<Arc<Self>, Fault> {
        let groups = Self::recover(config).await?;
        let weak = || Arc::downgrade(&groups);
        let dormancy = || groups.dormancy().clone();
        groups.spawn("following splits and merges", Self::follow_range_changes(weak()));
        groups.spawn("trimming the log", compaction::run(weak(), dormancy()));
        groups.spawn("removing old versions", history::run(weak()));
        groups.spawn("removing deleted keys", tombstones::run(weak(), dormancy()));
        groups.spawn("detecting disk hangs", disk_hang::run(weak(), dormancy()));
        groups.spawn("probing the disk", disk_probe::run(weak()));
        groups.spawn("heartbeats of idle partitions", heartbeat::run(weak(), dormancy()));
        groups.spawn("deleting obsolete files", file_deletion::run(weak(), dormancy()));
        Ok(groups)
    }

    /// Starts a loop that is dropped when the node stops.
    fn spawn(&self, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        self.loops().spawn(name, self.stopping.clone().run_until_cancelled_owned(work).map(drop));
    }
}
