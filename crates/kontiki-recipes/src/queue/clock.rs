//! The cluster's time, as a worker knows it from the versions of its own writes.
//!
//! Versions never decrease. After a node's clock has been far ahead, they therefore stand still
//! until the others have caught up. So that delays and backoffs go on meanwhile, a wait is measured
//! from the first reading after its row was written. `clock_sync` passes such readings on to later
//! workers.

use std::time::Duration;

use kontiki_client::Client;
use kontiki_client::toolkit::moving_clock_at;
use kontiki_types::{Error, Version};
use parking_lot::Mutex;
use tokio::time::Instant;

/// While versions stand still, readings are thinned out, which lengthens a wait by at most one part
/// in this many.
const PRECISION: u32 = 8;
/// Readings that are closer together do not show whether versions stand still.
const STANDSTILL_MIN: Duration = Duration::from_millis(500);

/// A version, and an instant at which the cluster had reached it.
pub(super) type Reading = (Version, Instant);

/// Returns a version from the present of a key's partition. The clock of an idle partition advances
/// only with a write.
pub(super) async fn read(client: &Client, key: &[u8]) -> Result<Version, Error> {
    Ok(client.write(moving_clock_at(key)).await?.version)
}

/// Rounds a duration up to milliseconds.
pub(super) fn ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

/// Returns whether versions have kept up with the time between two readings.
fn has_run(earlier: Reading, later: Reading) -> bool {
    2 * Duration::from_millis(later.0.ms() - earlier.0.ms()) >= later.1 - earlier.1
}

/// Adds a reading unless a later one is known, and drops those that it makes needless.
fn add(readings: &mut Vec<Reading>, reading @ (version, now): Reading) {
    if readings.last().is_some_and(|(last, _)| *last >= version) {
        return;
    }

    while readings.pop_if(|last| has_run(*last, reading)).is_some() {}
    readings.push(reading);

    for middle in (1..readings.len() - 1).rev() {
        let before = readings[middle - 1].1;
        let after = readings[middle + 1].1;
        if (after - before) * PRECISION <= now - after {
            readings.remove(middle);
        }
    }
}

/// Returns those of the readings that are needed, in ascending order.
pub(super) fn thinned(readings: impl IntoIterator<Item = Reading>) -> Vec<Reading> {
    let mut all = Vec::from_iter(readings);
    all.sort_unstable();
    let mut needed = Vec::new();
    all.into_iter().for_each(|reading| add(&mut needed, reading));
    needed
}

/// Readings in ascending order.
#[derive(Default)]
pub(super) struct Clock(Mutex<Vec<Reading>>);

impl Clock {
    /// Records the version of a write that has just been applied.
    pub(super) fn observe(&self, version: Version) {
        add(&mut self.0.lock(), (version, Instant::now()));
    }

    /// Adds a reading of another worker.
    pub(super) fn merge(&self, other: Reading) {
        let mut readings = self.0.lock();
        *readings = thinned(readings.iter().copied().chain([other]));
    }

    pub(super) fn stands_still(&self) -> bool {
        let readings = self.0.lock();
        readings.first().zip(readings.last()).is_some_and(|(first, last)| {
            last.1 - first.1 >= STANDSTILL_MIN && !has_run(*first, *last)
        })
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.0
            .lock()
            .last()
            .map_or(0, |(version, at)| version.ms() + at.elapsed().as_millis() as u64)
    }

    /// Returns how long after `since` a time in a row with the given version comes, or `None` if
    /// that needs a newer reading.
    pub(super) fn until(&self, due_ms: u64, written: Version, since: Instant) -> Option<Duration> {
        if due_ms <= written.ms() {
            return Some(Duration::ZERO);
        }
        let (version, at) =
            self.0.lock().iter().copied().find(|(version, _)| *version >= written)?;
        let ahead = Duration::from_millis(due_ms.saturating_sub(version.ms()))
            + at.saturating_duration_since(since);
        let behind = Duration::from_millis(version.ms().saturating_sub(due_ms))
            + since.saturating_duration_since(at);
        Some(ahead.saturating_sub(behind))
    }

    pub(super) fn had_reached(&self, due_ms: u64, written: Version, at: Instant) -> bool {
        self.until(due_ms, written, at) == Some(Duration::ZERO)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_wait_ends_on_time_while_versions_stand_still() {
        let clock = Clock::default();
        let version = |tick: u64| Version(Version::from_ms(1000).0 + 20 * tick);
        for tick in 0..10_000 {
            clock.observe(version(tick));
            tokio::time::advance(Duration::from_millis(100)).await;
        }

        // The row was written 500 s ago.
        let has_passed =
            |wait_ms: u64| clock.had_reached(1000 + wait_ms, version(5000), Instant::now());
        assert!(has_passed(430_000) && !has_passed(501_000));
        assert_eq!(clock.until(2000, version(10_000), Instant::now()), None);
        assert!(clock.0.lock().len() < 200);
    }
}
