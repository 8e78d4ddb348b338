//! The random numbers of a run. Each stream derives from the seed and a name, so that drawing more
//! numbers from one stream does not change the other streams. The kernel and the processes are not
//! deterministic, so a seed reproduces the planned faults but not the exact execution.

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

/// A stream of random numbers.
#[derive(Clone, Debug)]
pub struct Dice(SmallRng);

impl Dice {
    /// Returns the stream with this name.
    pub fn of(seed: u64, name: &str) -> Self {
        // The FNV-1a hash is the same on every machine and in every release.
        let start = seed ^ 0xcbf2_9ce4_8422_2325;
        let number = name
            .bytes()
            .fold(start, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3));
        Self(SmallRng::seed_from_u64(number))
    }

    /// Returns a number from `least` to `most`, inclusive.
    pub fn between(&mut self, least: u64, most: u64) -> u64 {
        self.0.random_range(least..=most.max(least))
    }

    /// Returns a number below `bound`, or 0 if `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.between(0, bound.saturating_sub(1))
    }

    /// Returns true with probability `part / of`.
    pub fn chance(&mut self, part: u64, of: u64) -> bool {
        self.below(of) < part
    }

    /// Returns a random element.
    ///
    /// # Panics
    /// If the slice is empty.
    pub fn pick<'a, T>(&mut self, of: &'a [T]) -> &'a T {
        &of[self.below(of.len() as u64) as usize]
    }

    /// Shuffles the slice.
    pub fn shuffle<T>(&mut self, of: &mut [T]) {
        for at in (1..of.len()).rev() {
            of.swap(at, self.below(at as u64 + 1) as usize);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_a_stream_of_its_own() {
        let draw = |seed, name| {
            (0..20)
                .map(|_| 0)
                .scan(Dice::of(seed, name), |dice, _: u64| Some(dice.below(1000)))
                .collect::<Vec<_>>()
        };
        assert_eq!(draw(7, "faults"), draw(7, "faults"));
        assert_ne!(draw(7, "faults"), draw(7, "client 1"));
        assert_ne!(draw(7, "faults"), draw(8, "faults"));
    }

    #[test]
    fn shuffling_keeps_everything() {
        let mut all: Vec<u64> = (0..50).collect();
        Dice::of(1, "cards").shuffle(&mut all);
        assert_ne!(all, (0..50).collect::<Vec<_>>());
        all.sort_unstable();
        assert_eq!(all, (0..50).collect::<Vec<_>>());
    }
}
