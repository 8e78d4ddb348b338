//! Sends callers to other replicas while this one's disk hangs and it does not lead. Calls that wait here for an apply
//! would otherwise hold their admission slots, and their callers, until their timeouts.

use kontiki_types::{CallError, PartitionId};
use tokio::sync::watch;

/// The switch of one replica. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Bypass(watch::Sender<bool>);

impl Bypass {
    pub(crate) fn set(&self, is_on: bool) {
        self.0.send_if_modified(|was_on| std::mem::replace(was_on, is_on) != is_on);
    }

    pub(crate) fn is_on(&self) -> bool {
        *self.0.borrow()
    }

    /// Waits for `work`. `None` if the switch is on, or is turned on, before the work is done.
    pub(crate) async fn or<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let turned_on = async { self.0.subscribe().wait_for(|is_on| *is_on).await.is_ok() };
        tokio::select! {
            biased;
            done = work => Some(done),
            true = turned_on => None,
        }
    }

    /// The error of a call that was sent away and has changed nothing.
    pub(crate) fn refusal(partition: PartitionId) -> CallError {
        CallError::unavailable(format!("the disk of this replica of {partition} hangs; ask another node"))
    }
}
