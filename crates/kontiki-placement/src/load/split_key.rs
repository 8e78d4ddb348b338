//! Finds the split key that best divides a partition's load, from samples of its requests.
//!
//! A split key is good if at least a quarter of the load is on each side, and less than half comes
//! from requests that span it. A key is reported only if the best key of one sampling window is
//! still good in the next. A moving hot spot, such as the end of a queue, has a good split key in
//! every window, but is entirely on one side of that key a moment later.

use std::time::Duration;

use bytes::Bytes;

/// The maximum number of samples kept per window. With this many, the share of load on each side is
/// accurate to about 2%.
const SAMPLES_MAX: usize = 512;
/// The minimum number of samples for a window to be meaningful.
const SAMPLES_MIN: usize = 16;
/// The length to which sampled keys are truncated. Keys that differ only beyond this length count
/// as equal.
const KEY_BYTES_MAX: usize = 1024;

/// The lowest and highest key of one request. Requests are sampled in proportion to their cost, so
/// each sample represents the same load.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sample {
    first: Bytes,
    last: Bytes,
}

impl Sample {
    /// Creates the sample for a request with these internal keys, or returns `None` if it has no
    /// keys. The keys are copied, because a slice would keep the whole request in memory.
    pub fn of<'a>(keys: impl Iterator<Item = &'a [u8]>) -> Option<Self> {
        let (first, last) = keys
            .map(|key| (key, key))
            .reduce(|(first, last), (key, _)| (first.min(key), last.max(key)))?;
        let copy = |key: &[u8]| Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX)]);
        Some(Self { first: copy(first), last: copy(last) })
    }
}

/// The split key or hot key found in two consecutive sampling windows.
#[derive(Clone, Debug)]
pub(super) enum Finding {
    Split {
        at: Bytes,
        left_percent: u64,
    },
    /// There is no good split key. This is the median key, weighted by load.
    Key(Bytes),
}

#[derive(Clone, Debug, Default)]
pub(super) struct SplitKeyFinder {
    window: Duration,
    age: Duration,
    /// A uniform reservoir sample of this window's requests (Vitter's algorithm R).
    samples: Vec<Sample>,
    seen: u64,
    /// The best split key of the previous window, or the window's median key if it had no good
    /// split key.
    before: Option<Finding>,
    finding: Option<Finding>,
}

impl SplitKeyFinder {
    pub(super) fn new(window: Duration) -> Self {
        Self { window, ..Self::default() }
    }

    pub(super) fn finding(&self) -> Option<&Finding> {
        self.finding.as_ref()
    }

    pub(super) fn tick(&mut self, elapsed: Duration, samples: Vec<Sample>) {
        for sample in samples {
            self.seen += 1;
            if self.samples.len() < SAMPLES_MAX {
                self.samples.push(sample);
            } else if let Some(kept) =
                self.samples.get_mut((scramble(self.seen) % self.seen) as usize)
            {
                *kept = sample;
            }
        }
        self.age += elapsed;
        if self.age >= self.window {
            self.close_window();
        }
    }

    fn close_window(&mut self) {
        let window = Window::of(std::mem::take(&mut self.samples));
        self.age = Duration::ZERO;
        self.seen = 0;
        let best = window.best();
        self.finding = match (self.before.take(), &best) {
            (Some(Finding::Split { at, .. }), Some(_)) if window.smaller_side(&at).is_some() => {
                best.clone()
            }
            // A newly found split key is not reported until the next window confirms it.
            (Some(Finding::Key(_)), Some(Finding::Split { .. })) | (None, _) | (_, None) => None,
            (Some(_), Some(_)) => window.middle(),
        };
        self.before = best;
    }
}

/// The lowest keys and the highest keys of one window's sampled requests, as two sorted lists.
struct Window {
    firsts: Vec<Bytes>,
    lasts: Vec<Bytes>,
}

impl Window {
    fn of(samples: Vec<Sample>) -> Self {
        let (mut firsts, mut lasts): (Vec<_>, Vec<_>) =
            samples.into_iter().map(|sample| (sample.first, sample.last)).unzip();
        firsts.sort_unstable();
        lasts.sort_unstable();
        Self { firsts, lasts }
    }

    /// Returns how many samples are entirely to the left of a split key, and how many are entirely
    /// to its right.
    fn sides(&self, at: &Bytes) -> (usize, usize) {
        (
            self.lasts.partition_point(|last| last < at),
            self.firsts.len() - self.firsts.partition_point(|first| first < at),
        )
    }

    /// Returns the number of samples on the smaller side of a split key, or `None` if it is not a
    /// good split key.
    fn smaller_side(&self, at: &Bytes) -> Option<usize> {
        let (left, right) = self.sides(at);
        let all = self.firsts.len();
        (left.min(right) * 4 >= all && (left + right) * 2 > all).then_some(left.min(right))
    }

    fn best(&self) -> Option<Finding> {
        if self.firsts.len() < SAMPLES_MIN {
            return None;
        }
        let good = self.firsts.iter().filter_map(|at| Some((self.smaller_side(at)?, at)));
        let Some((_, at)) = good.max() else { return self.middle() };
        let (left, right) = self.sides(at);
        Some(Finding::Split { at: at.clone(), left_percent: (left * 100 / (left + right)) as u64 })
    }

    fn middle(&self) -> Option<Finding> {
        self.firsts.get(self.firsts.len() / 2).cloned().map(Finding::Key)
    }
}

/// A deterministic substitute for a random number, using the finaliser of SplitMix64.
fn scramble(number: u64) -> u64 {
    let mixed = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}
