//! The concurrency window: how much work of one kind a node keeps in flight while namespaces
//! compete. It is as large as possible without making calls slower.
//!
//! The latency at the smallest window is the baseline. If calls wait for the network, more
//! concurrency does not slow them down, and the window grows. If they wait for the CPU or a disk,
//! more concurrency does slow them down, and the window shrinks again.

use std::time::Duration;

/// The smallest window, in ns of CPU time according to the cost model. It equals about 64 small
/// puts, enough to batch their fsyncs well.
pub(super) const FLOOR_NS: u64 = 1_000_000;
/// The window shrinks when latency exceeds `baseline + baseline / SLOWER_PARTS`.
const SLOWER_PARTS: u32 = 5;
/// The window shrinks by its size divided by this.
const SHRINK_PARTS: u64 = 4;
/// The window grows by its size divided by this.
const GROW_PARTS: u64 = 20;
/// The minimum and maximum number of recent calls from which a median is taken.
const SAMPLES: (usize, usize) = (8, 128);

/// An adaptive concurrency limit for one kind of call.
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

    /// Records the duration of a call, excluding its time in the queue.
    pub(super) fn sample(&mut self, took: Duration) {
        match self.samples.get_mut(self.seen % SAMPLES.1) {
            Some(oldest) => *oldest = took,
            None => self.samples.push(took),
        }
        self.seen += 1;
    }

    /// Adjusts the window based on the calls since the last round. `is_full` means that the
    /// namespaces' demand exceeded the window.
    pub(super) fn tick(&mut self, is_full: bool) {
        if self.samples.len() < SAMPLES.0 {
            return;
        }
        // Use the median, because a call that waits for a lock says nothing about the node's load.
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

    /// Runs for thirty seconds on a node whose calls take `took_us(floors)`, and returns the
    /// largest window in the last second, in multiples of `FLOOR_NS`.
    fn settled(window: &mut Window, took_us: impl Fn(f64) -> f64) -> f64 {
        let mut tick = |_| {
            let floors = window.size_ns() as f64 / FLOOR_NS as f64;
            (0..200).for_each(|_| window.sample(Duration::from_micros(took_us(floors) as u64)));
            window.tick(true);
            floors
        };
        (0..300).map(&mut tick).collect::<Vec<_>>()[290..].iter().copied().fold(0.0, f64::max)
    }

    #[test]
    fn it_grows_until_calls_get_slower_and_follows_a_change_of_the_node() {
        let mut window = Window::default();
        let far = |floors: f64| 500.0 * floors.max(10.0);
        let wide = settled(&mut window, far);
        assert!((10.0..13.0).contains(&wide), "{wide}");
        let narrow = settled(&mut window, |floors| 9000.0 * floors);
        assert!(narrow < 1.3, "{narrow}");
        let again = settled(&mut window, far);
        assert!((10.0..13.0).contains(&again), "{again}");
    }
}
