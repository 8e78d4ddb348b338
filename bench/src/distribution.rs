//! The distributions from which a load chooses its keys.

use clap::ValueEnum;
use rand::distr::Distribution as _;
use rand::{Rng, RngExt as _};
use rand_distr::Zipf;
use serde::Serialize;

use crate::Failure;

/// How often each key is chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Distribution {
    /// Every key is equally likely
    Uniform,
    /// Skewed: the nth most popular key is chosen n^0.99 times less often than the first; popular
    /// keys are spread over the key space
    Zipfian,
}

/// The exponent that YCSB uses.
const THETA: f64 = 0.99;

/// Chooses among the numbers below `count`; the most popular is 0.
#[derive(Clone, Debug)]
pub enum Chooser {
    /// Every number is equally likely.
    Uniform(u64),
    /// The numbers follow Zipf's law.
    Zipfian(Zipf<f64>),
}

impl Chooser {
    /// Creates a chooser for the numbers below `count`, which must be at least 1.
    pub fn new(distribution: Distribution, count: u64) -> Result<Self, Failure> {
        Ok(match distribution {
            Distribution::Uniform => Self::Uniform(count.max(1)),
            Distribution::Zipfian => Self::Zipfian(
                Zipf::new(count as f64, THETA)
                    .map_err(Failure::doing(format!("choosing among {count} keys")))?,
            ),
        })
    }

    /// Returns a random number from the distribution.
    pub fn choose(&self, rng: &mut impl Rng) -> u64 {
        match self {
            Self::Uniform(count) => rng.random_range(0..*count),
            // The sample ranges from 1 to `count`.
            Self::Zipfian(zipf) => zipf.sample(rng) as u64 - 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::SmallRng;

    use super::*;

    /// Returns how often each of `count` numbers is chosen in `draws` random draws.
    fn counts(distribution: Distribution, count: u64, draws: usize) -> Vec<usize> {
        let chooser = Chooser::new(distribution, count).expect("a chooser");
        let mut rng = SmallRng::seed_from_u64(3);
        let mut counts = vec![0; count as usize];
        for _ in 0..draws {
            counts[chooser.choose(&mut rng) as usize] += 1;
        }
        counts
    }

    #[test]
    fn zipfian_numbers_come_as_often_as_the_law_says() {
        let count = 1000_u64;
        let draws = 1_000_000;
        let counts = counts(Distribution::Zipfian, count, draws);
        let sum: f64 = (1..=count).map(|rank| (rank as f64).powf(-0.99)).sum();
        for rank in [1_u64, 2, 3, 10, 100, 1000] {
            let expected = draws as f64 * (rank as f64).powf(-0.99) / sum;
            let seen = counts[rank as usize - 1] as f64;
            // Allow the count to differ from its expected value by five standard deviations.
            assert!(
                (seen - expected).abs() < 5.0 * expected.sqrt(),
                "rank {rank}: {seen} times, {expected:.0} expected"
            );
        }
    }

    #[test]
    fn uniform_numbers_come_alike() {
        let counts = counts(Distribution::Uniform, 100, 1_000_000);
        assert!(counts.iter().all(|seen| seen.abs_diff(10_000) < 500), "{counts:?}");
    }
}
