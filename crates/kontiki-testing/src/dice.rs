//! The random numbers of a simulation. Each stream of numbers is derived from the run's seed and a
//! name, so drawing more from one stream does not change the others.

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng};

/// One stream of random numbers.
#[derive(Clone, Debug)]
pub struct Dice(SmallRng);

impl Dice {
    /// Creates the stream with this name.
    pub fn of(seed: u64, name: &str) -> Self {
        Self(SmallRng::seed_from_u64(mix(seed, name)))
    }

    /// Returns a number below `bound`, or 0 if `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        if bound == 0 { 0 } else { self.0.random_range(0..bound) }
    }

    /// A number from `least` to `most`, both included.
    pub fn between(&mut self, least: u64, most: u64) -> u64 {
        self.0.random_range(least..=most.max(least))
    }

    /// Returns true with probability `part / of`.
    pub fn chance(&mut self, part: u64, of: u64) -> bool {
        self.below(of) < part
    }

    /// Any number.
    pub fn any(&mut self) -> u64 {
        self.0.random()
    }

    /// Returns a random element of the slice.
    ///
    /// # Panics
    /// If the slice is empty.
    pub fn pick<'a, T>(&mut self, of: &'a [T]) -> &'a T {
        &of[self.below(of.len() as u64) as usize]
    }

    /// Returns a random non-empty subset of `0..below` as a bit set. If `below` is 2 or more, it is
    /// never the full set.
    pub fn some_of(&mut self, below: usize) -> u64 {
        let all = (1_u64 << below) - 1;
        if below < 2 { all } else { self.between(1, all - 1) }
    }
}

/// Hashes the name with FNV-1a, starting from the seed.
pub(crate) fn mix(seed: u64, name: &str) -> u64 {
    let start = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0xcbf2_9ce4_8422_2325;
    name.bytes().fold(start, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}
