//! How much work of one kind a node has under way while namespaces compete: as much as it can without making calls slower.
//!
//! The time of calls at the smallest window is the baseline. Where calls wait for a network, more of them take no longer,
//! and the window grows. Where they wait for processors or a disk, they do, and it shrinks again.

use std::time::Duration;

/// The smallest window, by the price list: some 64 small puts, which share their fsyncs well.
pub(super) const FLOOR_NS: u64 = 1_000_000;
/// The window shrinks when calls take longer than the baseline by one part in this many.
const SLOWER_PARTS: u32 = 5;
/// It shrinks by one part in this many.
const SHRINK_PARTS: u64 = 4;
/// It grows by one part in this many.
const GROW_PARTS: u64 = 20;
/// A median is taken of so many calls at least, and of the last so many at most.
const SAMPLES: (usize, usize) = (8, 128);

/// See the module.
#[derive(Debug)]
pub(super) struct Window {
    size_ns: u64,
    baseline: Option<Duration>,
    samples: Vec<Duration>,
    seen: usize,
}

impl Default for Window {
    fn default() -> Self {
        Self { size_ns: FLOOR_NS, baseline: None, samples: Vec::new(), seen: 0 }
    }
}

impl Window {
    pub(super) fn size_ns(&self) -> u64 {
        self.size_ns
    }

    /// Notes the time of a call, without its wait for a turn.
    pub(super) fn sample(&mut self, took: Duration) {
        match self.samples.get_mut(self.seen % SAMPLES.1) {
            Some(oldest) => *oldest = took,
            None => self.samples.push(took),
        }
        self.seen += 1;
    }

    /// Goes by the calls since the last turn. `is_full`: the namespaces have asked for more than the window.
    pub(super) fn turn(&mut self, is_full: bool) {
        if self.samples.len() < SAMPLES.0 {
            return;
        }
        // The median: a call that waits for a lock says nothing of the node.
        let middle = self.samples.len() / 2;
        let median = *self.samples.select_nth_unstable(middle).1;
        self.samples.clear();
        self.seen = 0;
        let baseline = self.baseline.get_or_insert(median);
        if self.size_ns == FLOOR_NS || median < *baseline {
            *baseline = (*baseline * 3 + median) / 4;
        }
        if median > *baseline + *baseline / SLOWER_PARTS {
            self.size_ns = FLOOR_NS.max(self.size_ns - self.size_ns / SHRINK_PARTS);
        } else if is_full {
            self.size_ns += self.size_ns / GROW_PARTS;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The largest window in the last of thirty seconds, in floors, on a node whose calls take `took_us(floors)`.
    fn settled(window: &mut Window, took_us: impl Fn(f64) -> f64) -> f64 {
        let mut turn = |_| {
            let floors = window.size_ns() as f64 / FLOOR_NS as f64;
            (0..200).for_each(|_| window.sample(Duration::from_micros(took_us(floors) as u64)));
            window.turn(true);
            floors
        };
        (0..300).map(&mut turn).collect::<Vec<_>>()[290..].iter().copied().fold(0.0, f64::max)
    }

    #[test]
    fn it_grows_until_calls_get_slower_and_follows_a_change_of_the_node() {
        let (mut window, far) = (Window::default(), |floors: f64| 500.0 * floors.max(10.0));
        let wide = settled(&mut window, far);
        assert!((10.0..13.0).contains(&wide), "{wide}");
        let narrow = settled(&mut window, |floors| 9000.0 * floors);
        assert!(narrow < 1.3, "{narrow}");
        let again = settled(&mut window, far);
        assert!((10.0..13.0).contains(&again), "{again}");
    }
}
