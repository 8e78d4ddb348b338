//! Versions. A version is the commit timestamp of a write, taken from a hybrid logical clock
//! (Kulkarni et al., "Logical Physical Clocks", 2014) with 48 bits of milliseconds and 16 bits of
//! counter. The leader's wall clock is only a hint. Correctness depends on the state machine, which
//! gives each write a version greater than all earlier versions in its partition.

use std::fmt;

use serde::{Deserialize, Serialize};

/// How a partition assigns versions to its writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ClockKind {
    /// Milliseconds plus a counter. Versions are comparable between partitions.
    #[default]
    Hybrid,
    /// Each version is the previous version plus one. Versions have no gaps, and are comparable
    /// only within the partition. Such a partition holds a pinned (etcd-compatible) namespace.
    Counter,
}

/// A commit timestamp. 0 means "never written"; a read at [`Version::MAX`] sees the newest data.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[doc(alias = "revision", alias = "mod_revision", alias = "commit_timestamp")]
pub struct Version(pub u64);

/// The number of counter bits below the milliseconds.
pub(crate) const COUNTER_BITS: u32 = 16;

impl Version {
    /// A version below that of every write.
    pub const ZERO: Self = Self(0);
    /// A version above that of every write.
    pub const MAX: Self = Self(u64::MAX);

    /// The first version of a millisecond since the Unix epoch. Saturates at 48 bits (the year
    /// 10889).
    pub fn from_ms(ms: u64) -> Self {
        Self(ms.min((1 << (64 - COUNTER_BITS)) - 1) << COUNTER_BITS)
    }

    /// Returns the milliseconds part. It is meaningless for a partition whose versions are etcd
    /// revisions (`ClockKind::Counter`).
    pub fn ms(self) -> u64 {
        self.0 >> COUNTER_BITS
    }

    /// Returns the version after `self`, given the leader's wall clock hint `stamp_ms`. The result
    /// is greater than `self`, except that it saturates at `u64::MAX` (see
    /// [`Version::is_exhausted`]).
    pub fn next(self, clock: ClockKind, stamp_ms: u64) -> Self {
        let least = Self(self.0.saturating_add(1));
        match clock {
            ClockKind::Hybrid => least.max(Self::from_ms(stamp_ms)),
            ClockKind::Counter => least,
        }
    }

    /// Whether no greater version exists.
    pub fn is_exhausted(self) -> bool {
        self == Self::MAX
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl From<u64> for Version {
    fn from(value: u64) -> Self {
        Self(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_counter_clock_is_dense_whatever_the_wall_says() {
        assert_eq!(Version(7).next(ClockKind::Counter, 1_000_000), Version(8));
    }

    #[test]
    fn a_clock_that_jumps_back_still_moves_forward() {
        let now = Version::from_ms(5_000);
        assert_eq!(now.next(ClockKind::Hybrid, 10), Version(now.0 + 1));
        assert_eq!(now.next(ClockKind::Hybrid, 5_001).ms(), 5_001);
    }

    proptest! {
        #[test]
        fn next_is_greater(last in 0..u64::MAX, stamp: u64) {
            prop_assert!(Version(last).next(ClockKind::Hybrid, stamp) > Version(last));
            prop_assert!(Version(last).next(ClockKind::Counter, stamp) > Version(last));
        }
    }
}
