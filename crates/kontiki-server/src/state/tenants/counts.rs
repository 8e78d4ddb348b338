//! The counters behind one namespace's metrics. They count from the start of the node.

use std::time::Duration;

/// The upper bound of the first latency bucket, in µs. Each further bound is twice the previous
/// one.
const FIRST_BUCKET_US: u128 = 50;
/// Buckets from 50 µs to 26 s, and one for anything longer.
const BUCKETS: usize = 21;

/// The kinds of calls. Each has its own fair share, so that a get never waits behind its
/// namespace's scans.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Read,
    Scan,
    Write,
}

impl Kind {
    /// All kinds with their labels, in discriminant order.
    pub(crate) const NAMED: [(Self, &str); 3] =
        [(Self::Read, "read"), (Self::Scan, "scan"), (Self::Write, "write")];
}

/// The limit that refused a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Limit {
    Bytes,
    Rate,
    Share,
}

impl Limit {
    /// All limits with their labels, in discriminant order.
    pub(crate) const NAMED: [(Self, &str); 3] =
        [(Self::Bytes, "bytes"), (Self::Rate, "rate"), (Self::Share, "share")];
}

/// One namespace's counters since the node started.
#[derive(Clone, Debug, Default)]
pub(crate) struct Counts {
    /// The number of calls, indexed by [`Kind`].
    pub(crate) calls: [u64; 3],
    /// The bytes read or written, indexed by [`Kind`].
    pub(crate) bytes: [u64; 3],
    /// The number of refused calls, indexed by [`Limit`].
    pub(crate) refusals: [u64; 3],
    /// The namespace's size in the partitions that this node leads.
    pub(crate) led_bytes: u64,
    /// The total duration of all calls.
    pub(crate) took: Duration,
    by_time: [u64; BUCKETS],
}

impl Counts {
    pub(super) fn note(&mut self, kind: Kind, bytes: u64, took: Duration) {
        self.calls[kind as usize] += 1;
        self.bytes[kind as usize] += bytes;
        self.took += took;
        let bucket = took.as_micros().div_ceil(FIRST_BUCKET_US).next_power_of_two().ilog2();
        self.by_time[(bucket as usize).min(BUCKETS - 1)] += 1;
    }

    /// Returns the number of calls whose duration was recorded.
    pub(crate) fn timed(&self) -> u64 {
        self.by_time.iter().sum()
    }

    /// Adds another namespace's call durations.
    pub(crate) fn add_times(&mut self, other: &Self) {
        self.took += other.took;
        self.by_time.iter_mut().zip(other.by_time).for_each(|(own, count)| *own += count);
    }

    /// Returns each bucket's upper bound in seconds, and its number of calls.
    pub(crate) fn buckets(&self) -> Vec<(f64, u64)> {
        let bound = |at: usize| {
            if at == BUCKETS - 1 { f64::INFINITY } else { (FIRST_BUCKET_US << at) as f64 / 1e6 }
        };
        self.by_time.iter().enumerate().map(|(at, count)| (bound(at), *count)).collect()
    }
}
