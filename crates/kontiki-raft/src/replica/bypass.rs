//! Redirects callers to other replicas while this replica's disk hangs and it is not the leader.
//! Otherwise, calls that wait for an apply would hold their admission slots and block their callers
//! until they time out.

use kontiki_types::{CallError, PartitionId};
use tokio::sync::watch;

/// A switch that redirects a replica's callers to other replicas while its disk hangs. Cheap to
/// clone.
#[derive(Clone, Default)]
pub(crate) struct Bypass(watch::Sender<bool>);

impl Bypass {
    pub(crate) fn set(&self, is_on: bool) {
        self.0.send_if_modified(|was_on| std::mem::replace(was_on, is_on) != is_on);
    }

    pub(crate) fn is_on(&self) -> bool {
        *self.0.borrow()
    }

    /// Waits for `work`. Returns `None` if the bypass is on, or is turned on, before the work is
    /// done.
    pub(crate) async fn or<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let turned_on = async { self.0.subscribe().wait_for(|is_on| *is_on).await.is_ok() };
        tokio::select! {
            biased;
            done = work => Some(done),
            true = turned_on => None,
        }
    }

    /// Returns the error for a call that was redirected and has changed nothing.
    pub(crate) fn refusal(partition: PartitionId) -> CallError {
        CallError::unavailable(format!(
            "the disk of this replica of {partition} hangs; ask another node"
        ))
    }
}
