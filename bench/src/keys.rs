//! The keys of a cluster under load: which exist, how often each is chosen, and which are new.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};

use bytes::Bytes;
use clap::ValueEnum;
use rand::Rng;
use rand::distr::Distribution as _;
use rand_distr::Zipf;
use serde::Serialize;

use crate::Failure;
use crate::workload::{key, mix};

/// How often each key is chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Distribution {
    /// Every key is equally likely
    Uniform,
    /// Skewed: the nth most popular key is chosen n^0.99 times less often than the first; popular keys are spread over the key
    /// space
    Zipfian,
}

/// The exponent that YCSB uses.
const THETA: f64 = 0.99;

/// Chooses among the numbers below `count`; the most popular is 0.
#[derive(Clone, Debug)]
pub enum Chooser {
    /// All alike.
    Uniform(u64),
    /// By Zipf's law.
    Zipfian(Zipf<f64>),
}

impl Chooser {
    /// Chooses among `count` numbers, at least 1.
    pub fn new(distribution: Distribution, count: u64) -> Result<Self, Failure> {
        Ok(match distribution {
            Distribution::Uniform => Self::Uniform(count.max(1)),
            Distribution::Zipfian => {
                Self::Zipfian(Zipf::new(count as f64, THETA).map_err(Failure::doing(format!("choosing among {count} keys")))?)
            }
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

/// All keys that the callers of a cluster share.
pub struct Keyspace {
    loaded: u64,
    value_bytes: usize,
    /// The loaded keys in key order, for scans. The first scan builds this list, because millions of keys take gigabytes.
    ordered: OnceLock<Vec<Bytes>>,
    taken: AtomicU64,
    written: Mutex<Written>,
}

/// The numbers of the keys that have been written: all numbers less than `below`, and those in `above`.
struct Written {
    below: u64,
    above: BTreeSet<u64>,
}

impl Keyspace {
    /// The first `loaded` keys, each with a value of `value_bytes`. The caller writes them.
    pub fn new(loaded: u64, value_bytes: usize) -> Self {
        let written = Mutex::new(Written { below: loaded, above: BTreeSet::new() });
        Self { loaded, value_bytes, ordered: OnceLock::new(), taken: AtomicU64::new(loaded), written }
    }

    /// How many keys are there from the start.
    pub fn loaded(&self) -> u64 {
        self.loaded
    }

    /// Bytes of every value.
    pub fn value_bytes(&self) -> usize {
        self.value_bytes
    }

    /// Returns the start and end key of a range that holds `rows` loaded keys. `rows` must be less than the number of loaded
    /// keys. A scan needs the end key because a store may examine the whole range regardless of the limit, as etcd does to count
    /// its keys.
    pub fn range(&self, chosen: u64, rows: usize) -> (Bytes, Bytes) {
        // Hash the choice, so that popular ranges are spread over the key space like popular keys.
        let ordered = self.ordered();
        let from = (mix(chosen) % (ordered.len() - rows) as u64) as usize;
        (ordered[from].clone(), ordered[from + rows].clone())
    }

    fn ordered(&self) -> &[Bytes] {
        self.ordered.get_or_init(|| {
            let mut ordered: Vec<Bytes> = (0..self.loaded).map(key).collect();
            ordered.sort_unstable();
            ordered
        })
    }

    /// Reserves the number of a new key, which the caller then writes.
    pub fn insert(&self) -> u64 {
        self.taken.fetch_add(1, Ordering::Relaxed)
    }

    /// Records that the new key with number `n` has been written.
    pub fn inserted(&self, n: u64) {
        let mut written = self.written.lock().unwrap_or_else(PoisonError::into_inner);
        written.above.insert(n);
        let mut next = written.below;
        while written.above.remove(&next) {
            next += 1;
        }
        written.below = next;
    }

    /// Returns a number below which all keys have been written.
    pub fn below(&self) -> u64 {
        self.written.lock().unwrap_or_else(PoisonError::into_inner).below
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::SmallRng;

    use super::*;

    /// How often each of `count` numbers is chosen in `draws`.
    fn counts(distribution: Distribution, count: u64, draws: usize) -> Vec<usize> {
        let (chooser, mut rng) = (Chooser::new(distribution, count).expect("a chooser"), SmallRng::seed_from_u64(3));
        let mut counts = vec![0; count as usize];
        for _ in 0..draws {
            counts[chooser.choose(&mut rng) as usize] += 1;
        }
        counts
    }

    #[test]
    fn zipfian_numbers_come_as_often_as_the_law_says() {
        let (count, draws) = (1000_u64, 1_000_000);
        let counts = counts(Distribution::Zipfian, count, draws);
        let sum: f64 = (1..=count).map(|rank| (rank as f64).powf(-0.99)).sum();
        for rank in [1_u64, 2, 3, 10, 100, 1000] {
            let expected = draws as f64 * (rank as f64).powf(-0.99) / sum;
            let seen = counts[rank as usize - 1] as f64;
            // Five standard deviations of a count.
            assert!((seen - expected).abs() < 5.0 * expected.sqrt(), "rank {rank}: {seen} times, {expected:.0} expected");
        }
    }

    #[test]
    fn uniform_numbers_come_alike() {
        let counts = counts(Distribution::Uniform, 100, 1_000_000);
        assert!(counts.iter().all(|seen| seen.abs_diff(10_000) < 500), "{counts:?}");
    }

    #[test]
    fn popular_ranges_are_not_neighbours_and_hold_their_rows() {
        let keyspace = Keyspace::new(5000, 256);
        let starts: Vec<Bytes> = (0..4).map(|chosen| keyspace.range(chosen, 100).0).collect();
        let first_bytes: BTreeSet<u8> = starts.iter().map(|start| start[0]).collect();
        assert_eq!(first_bytes.len(), starts.len(), "{first_bytes:?}");
        let (from, end) = keyspace.range(7, 100);
        assert_eq!(keyspace.ordered().iter().filter(|key| **key >= from && **key < end).count(), 100);
    }

    #[test]
    fn an_inserted_key_is_read_only_when_all_before_it_are_there() {
        let keyspace = Keyspace::new(10, 256);
        assert_eq!([keyspace.insert(), keyspace.insert(), keyspace.insert()], [10, 11, 12]);
        keyspace.inserted(11);
        assert_eq!(keyspace.below(), 10, "10 is still under way");
        keyspace.inserted(10);
        assert_eq!(keyspace.below(), 12);
    }
}
