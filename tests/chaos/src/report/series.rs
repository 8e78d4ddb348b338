//! Throughput and latency over time. Calls are grouped by their end time into buckets of equal
//! length.

use kontiki_checker::history::{Operation, Outcome};

/// The maximum number of buckets. More would be too narrow to see.
const BUCKETS_MAX: u64 = 260;
/// The possible bucket lengths.
const LENGTHS_US: [u64; 8] =
    [100_000, 250_000, 500_000, 1_000_000, 2_000_000, 5_000_000, 10_000_000, 30_000_000];

/// The calls that ended in one interval.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Bucket {
    /// Calls that were acknowledged, or whose condition did not hold.
    pub answered: u64,
    /// Calls that certainly had no effect.
    pub failed: u64,
    /// Calls with an unknown outcome.
    pub unknown: u64,
    /// The latencies of acknowledged writes, in ascending order.
    pub writes_us: Vec<u64>,
    /// The latencies of acknowledged reads, in ascending order.
    pub reads_us: Vec<u64>,
}

/// The buckets of a run.
#[derive(Clone, Debug)]
pub(super) struct Series {
    /// Length of a bucket.
    pub length_us: u64,
    /// The buckets in time order.
    pub buckets: Vec<Bucket>,
}

impl Series {
    /// Groups the calls that ended by `end_us`.
    pub(super) fn of(history: &[Operation], end_us: u64) -> Self {
        let fits = |length: &&u64| end_us / **length < BUCKETS_MAX;
        let length_us = LENGTHS_US.iter().find(fits).copied().unwrap_or(end_us / BUCKETS_MAX + 1);
        let mut buckets = vec![Bucket::default(); (end_us / length_us + 1) as usize];
        for operation in history {
            // The final reads after `end_us` are not part of the load.
            let Some(end) = operation.end_us.filter(|end| *end <= end_us) else { continue };
            let Some(bucket) = buckets.get_mut((end / length_us) as usize) else { continue };
            match operation.outcome {
                Outcome::Ok { .. } | Outcome::Refused => bucket.answered += 1,
                Outcome::Failed { .. } => bucket.failed += 1,
                Outcome::Unknown { .. } => bucket.unknown += 1,
            }
            if operation.is_ok() {
                let took = end - operation.start_us;
                if operation.call.changes() {
                    bucket.writes_us.push(took)
                } else {
                    bucket.reads_us.push(took)
                }
            }
        }
        for bucket in &mut buckets {
            bucket.writes_us.sort_unstable();
            bucket.reads_us.sort_unstable();
        }
        Self { length_us, buckets }
    }
}

/// Returns the latency at the quantile `permille / 1000` of a sorted slice, or `None` if it is
/// empty.
pub(super) fn quantile(rising: &[u64], permille: usize) -> Option<u64> {
    let at = (rising.len() * permille).div_ceil(1000).saturating_sub(1);
    rising.get(at).copied()
}

#[cfg(test)]
mod tests {
    use kontiki_checker::timeline;

    use super::*;

    #[test]
    fn quantiles_are_values_that_were_seen() {
        let hundred: Vec<u64> = (1..=100).collect();
        assert_eq!(
            [quantile(&hundred, 500), quantile(&hundred, 990), quantile(&hundred, 1000)],
            [Some(50), Some(99), Some(100)]
        );
        assert_eq!(quantile(&[], 500), None);
        assert_eq!(quantile(&[7], 0), Some(7));
    }

    #[test]
    fn calls_lie_where_they_end() {
        let mut history = timeline::parse("p1 [put x 1] [get x 1] [put x 2 ?").expect("lanes");
        history[1].start_us = 90_000;
        history[1].end_us = Some(250_000);
        let series = Series::of(&history, 300_000);
        assert_eq!((series.length_us, series.buckets.len()), (100_000, 4));
        assert_eq!(series.buckets[2].reads_us, [160_000]);
        assert_eq!((series.buckets[0].answered, series.buckets[0].unknown), (1, 1));
    }
}
