//! Remembers the automatic merges that have failed. Each attempt flushes all replicas, so a failed
//! pair of partitions backs off, and other pairs are tried meanwhile.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_client::toolkit::backoff;
use kontiki_types::Bytes;
use tokio::time::Instant;

/// The backoff after the first failure. It doubles with each further failure.
const WAIT_MIN: Duration = Duration::from_secs(4);
/// The maximum backoff, which also applies immediately after a merge is refused.
const WAIT_MAX: Duration = Duration::from_secs(600);

/// For each split key, the time of the last failed merge and the backoff after it.
#[derive(Default)]
pub(crate) struct FailedMerges(BTreeMap<Bytes, (Instant, Duration)>);

impl FailedMerges {
    /// Records a failure. `is_refused` means that the merge cannot succeed while the partitions
    /// stay as they are.
    pub(crate) fn note(&mut self, at: Bytes, is_refused: bool) {
        self.0.retain(|_, (failed, wait)| failed.elapsed() < *wait + WAIT_MAX);
        let doubled = self.0.get(&at).map_or(WAIT_MIN, |(_, wait)| backoff(*wait, WAIT_MAX, 1));
        self.0.insert(at, (Instant::now(), if is_refused { WAIT_MAX } else { doubled }));
    }

    /// Returns whether the merge at this split key is still backing off.
    pub(crate) fn is_postponed(&self, at: &Bytes) -> bool {
        self.0.get(at).is_some_and(|(failed, wait)| failed.elapsed() < *wait)
    }

    /// Returns the split keys whose merges are at the maximum backoff. The partitions on either
    /// side may meanwhile merge with their other neighbours.
    pub(crate) fn given_up(&self) -> impl Iterator<Item = &Bytes> {
        self.0
            .iter()
            .filter(|(at, (_, wait))| *wait == WAIT_MAX && self.is_postponed(at))
            .map(|(at, _)| at)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_wait_doubles_until_the_pair_is_given_up() {
        let mut failed = FailedMerges::default();
        let at = Bytes::from("m");
        for seconds in [4, 8, 16, 32, 64, 128, 256, 512, 600, 600] {
            failed.note(at.clone(), false);
            advance(Duration::from_secs(seconds - 1)).await;
            assert!(failed.is_postponed(&at) && !failed.is_postponed(&Bytes::from("n")));
            assert_eq!(failed.given_up().count(), usize::from(seconds == 600));
            advance(Duration::from_secs(1)).await;
            assert!(!failed.is_postponed(&at) && failed.given_up().next().is_none());
        }
        failed.note(Bytes::from("n"), true);
        assert!(failed.given_up().eq([&Bytes::from("n")]));
    }
}
