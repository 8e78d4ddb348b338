//! Tells a silent node from a slow one. A living node answers the pings of its connection, also while a call takes
//! long. A half-dead machine, or a port-forward without a target, accepts connections and never sends a byte.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::dial::activity::Activity;

/// The calls that a silent node leaves without an answer. They count together, because each may be too short to prove
/// anything.
#[derive(Debug)]
pub(super) struct Silence {
    pub(super) activity: Arc<Activity>,
    /// The silence that proves that a node is not reached: a connection whose ping is not answered is closed after the
    /// same time.
    pub(super) lasts_max: Duration,
    /// The count of reads at the first unanswered call since the node was heard, and when that call was made.
    first: Mutex<Option<(u64, Instant)>>,
}

impl Silence {
    pub(super) fn new(activity: Arc<Activity>, lasts_max: Duration) -> Self {
        Self { activity, lasts_max, first: Mutex::default() }
    }

    /// Books a call that ended without an answer: made at `since`, when the count was `heard`. Returns how long the
    /// node has been silent, if that proves that it is not reached.
    pub(super) fn note(&self, since: Instant, heard: u64) -> Option<Duration> {
        if self.activity.reads() != heard {
            return None;
        }
        let mut first = self.first.lock();
        let since = first.filter(|(count, _)| *count == heard).map_or(since, |(_, first)| first.min(since));
        *first = Some((heard, since));
        Some(since.elapsed()).filter(|lasted| *lasted >= self.lasts_max)
    }
}
