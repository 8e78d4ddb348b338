//! Measures the fsync latency of the log. Leadership is moved away from a node whose disk is slow
//! by this measure. It is the median of the most recent fsyncs, so a single fsync that waited for
//! another program's writes has no effect. A histogram of all fsyncs is kept for the metrics.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::time::Duration;

/// The median is taken over this many fsyncs.
const REMEMBERED: usize = 16;

/// Idle disks are probed frequently only while some disk's latency exceeds this threshold, in us.
/// Below the threshold, no node is considered slow.
const PROBE_ABOVE_US: u64 = 10_000;

/// The upper bound of the histogram's first bucket, in us. Each further bucket doubles the bound,
/// up to 8 s. The last bucket is unbounded.
const FIRST_BUCKET_US: u64 = 125;
const BUCKETS: usize = 18;

/// The fsync latency of this node's disk, and the highest known latency of the other nodes. Cheap
/// to clone.
#[derive(Clone, Default)]
pub(crate) struct DiskSpeed(Arc<Speeds>);

#[derive(Default)]
struct Speeds {
    own_us: AtomicU64,
    last_us: AtomicU64,
    others_us: AtomicU64,
    total_us: AtomicU64,
    buckets: [AtomicU64; BUCKETS],
}

impl DiskSpeed {
    /// Returns the median fsync latency in us, or 0 before the first fsync.
    pub(crate) fn fsync_us(&self) -> u64 {
        self.0.own_us.load(Ordering::Relaxed)
    }

    pub(crate) fn last_fsync(&self) -> Duration {
        Duration::from_micros(self.0.last_us.load(Ordering::Relaxed))
    }

    /// Returns the total duration of all fsyncs, and the upper bound and the count of each bucket.
    pub(crate) fn histogram(&self) -> (Duration, Vec<(Duration, u64)>) {
        let bound = |at: usize| {
            if at + 1 < BUCKETS {
                Duration::from_micros(FIRST_BUCKET_US << at)
            } else {
                Duration::MAX
            }
        };
        let buckets = self
            .0
            .buckets
            .iter()
            .enumerate()
            .map(|(at, count)| (bound(at), count.load(Ordering::Relaxed)));
        (Duration::from_micros(self.0.total_us.load(Ordering::Relaxed)), buckets.collect())
    }

    /// Records the fsync latency of the slowest other node.
    pub(crate) fn note_others(&self, slowest_us: u64) {
        self.0.others_us.store(slowest_us, Ordering::Relaxed);
    }

    /// Returns whether this disk or another node's disk is slow, so that fresh measurements are
    /// needed.
    pub(crate) fn needs_probing(&self) -> bool {
        self.fsync_us().max(self.0.others_us.load(Ordering::Relaxed)) > PROBE_ABOVE_US
    }
}

/// The durations of the most recent fsyncs, in us. Owned by the log writer.
#[derive(Default)]
pub(crate) struct Fsyncs {
    last: [u64; REMEMBERED],
    seen: usize,
    speed: DiskSpeed,
}

impl Fsyncs {
    pub(crate) fn speed(&self) -> DiskSpeed {
        self.speed.clone()
    }

    pub(crate) fn note(&mut self, took: Duration) {
        let took_us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX).max(1);
        let bucket = took_us.div_ceil(FIRST_BUCKET_US).next_power_of_two().ilog2() as usize;
        self.speed.0.buckets[bucket.min(BUCKETS - 1)].fetch_add(1, Ordering::Relaxed);
        self.speed.0.total_us.fetch_add(took_us, Ordering::Relaxed);
        self.speed.0.last_us.store(took_us, Ordering::Relaxed);
        self.last[self.seen % REMEMBERED] = took_us;
        self.seen += 1;
        let mut known = self.last;
        let known = &mut known[..self.seen.min(REMEMBERED)];
        let middle = (known.len() - 1) / 2;
        self.speed.0.own_us.store(*known.select_nth_unstable(middle).1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(fsyncs_us: impl IntoIterator<Item = u64>) -> u64 {
        let mut fsyncs = Fsyncs::default();
        for took in fsyncs_us {
            fsyncs.note(Duration::from_micros(took));
        }
        fsyncs.speed().fsync_us()
    }

    #[test]
    fn one_that_was_late_by_chance_says_nothing_and_a_slow_disk_shows() {
        assert_eq!(after([]), 0, "nothing is known yet");
        assert_eq!(after([0]), 1, "something is");
        assert_eq!(after([2_000_000, 900]), 900, "not even the first one");
        assert_eq!(after([900, 900, 900, 2_000_000, 900]), 900);
        let slow = [900; 16].into_iter().chain([60_000; 9]);
        assert_eq!(after(slow.clone()), 60_000);
        assert_eq!(after(slow.chain([900; 8])), 900, "well again");
    }

    #[test]
    fn each_fsync_is_counted_in_the_first_bucket_that_holds_it() {
        let mut fsyncs = Fsyncs::default();
        let us = Duration::from_micros;
        for took in [1, 125, 126, 1000, 8_192_000, 8_192_001, 60_000_000] {
            fsyncs.note(us(took));
        }
        let (total, mut buckets) = fsyncs.speed().histogram();
        buckets.retain(|(_, count)| *count > 0);
        assert_eq!(
            buckets,
            [(us(125), 2), (us(250), 1), (us(1000), 1), (us(8_192_000), 1), (Duration::MAX, 2)]
        );
        assert_eq!(total, us(76_385_253));
    }
}
