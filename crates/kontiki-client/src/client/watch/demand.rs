//! Decides when an ordered watch asks a partition to advance its clock.
//!
//! An event waits until all partitions have reached its version. An idle partition gets there only
//! through a log entry, so a busy watch must not ask for each event. A partition that has been
//! quiet is asked at once, and any other a pause after it last kept up. It does not matter why it
//! kept up. So a partition that has writes of its own is rarely asked, and the demands of one
//! watcher postpone those of all others.

use std::time::Duration;

use kontiki_types::Version;
use tokio::time::Instant;

/// The pause grows by this for each partition of the watch, which limits the watch to 500 log
/// entries a second.
const PAUSE_PER_PARTITION: Duration = Duration::from_millis(2);
/// A shorter pause would be of no use, because a replica does not report its progress more often.
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// How long a demand may go unanswered before it is repeated. It is also the longest pause, however
/// wide the watch is.
pub(super) const REPEAT_AFTER: Duration = Duration::from_millis(400);

/// What a watch expects of one partition.
pub(super) struct Demand {
    /// The partition keeps up if it reaches this version. Mere progress is not enough, because its
    /// clock may be far behind.
    goal: Version,
    /// When the partition may be asked next.
    pub(super) due_at: Instant,
}

impl Demand {
    pub(super) fn new(now: Instant) -> Self {
        Self { goal: Version::ZERO, due_at: now }
    }

    /// Records that the partition, one of `partitions`, has advanced to `reached`, while the watch
    /// waits for version `wanted`.
    pub(super) fn note_progress(
        &mut self,
        reached: Version,
        wanted: Version,
        partitions: usize,
        now: Instant,
    ) {
        if reached >= self.goal {
            let pause =
                PAUSE_PER_PARTITION.saturating_mul(u32::try_from(partitions).unwrap_or(u32::MAX));
            *self = Self { goal: wanted, due_at: now + pause.clamp(PAUSE_MIN, REPEAT_AFTER) };
        }
    }

    /// Returns whether the partition, which is below version `wanted`, is to be asked now.
    pub(super) fn take(&mut self, wanted: Version, now: Instant) -> bool {
        let is_due = self.due_at <= now;
        if is_due {
            *self = Self { goal: wanted, due_at: now + REPEAT_AFTER };
        }
        is_due
    }
}
