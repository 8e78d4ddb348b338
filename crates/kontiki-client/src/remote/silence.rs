//! Distinguishes an unresponsive node from a slow one. A live node acknowledges pings even while a
//! call takes a long time. A half-dead machine, or a port forward without a target, accepts
//! connections but never sends a byte.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::dial::activity::Activity;

/// Measures for how long a node has sent nothing. The time accumulates across unanswered calls,
/// because a single call may be too short to be conclusive.
#[derive(Debug)]
pub(super) struct Silence {
    pub(super) activity: Arc<Activity>,
    /// The length of silence after which the node counts as unreachable. A connection with an
    /// unanswered ping is closed after the same time.
    pub(super) lasts_max: Duration,
    /// The start of the earliest call that has gone unanswered since the node last sent data: the
    /// value of `Activity::reads` at that moment, and the time.
    first: Mutex<Option<(u64, Instant)>>,
}

impl Silence {
    pub(super) fn new(activity: Arc<Activity>, lasts_max: Duration) -> Self {
        Self { activity, lasts_max, first: Mutex::default() }
    }

    /// Records a call that ended without a response. The call started at `since`, when
    /// `Activity::reads` was `heard`. Returns how long the node has been silent, if that is long
    /// enough to count as unreachable.
    pub(super) fn note(&self, since: Instant, heard: u64) -> Option<Duration> {
        if self.activity.reads() != heard {
            return None;
        }
        let mut first = self.first.lock();
        let since =
            first.filter(|(count, _)| *count == heard).map_or(since, |(_, first)| first.min(since));
        *first = Some((heard, since));
        Some(since.elapsed()).filter(|lasted| *lasted >= self.lasts_max)
    }
}
