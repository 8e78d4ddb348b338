//! The counter and the histogram that every call updates. Each thread has its own numbers, and a
//! scrape adds them up, so calls on different threads write to no common memory.
//!
//! **Invariant:** only its thread writes to a number, so a load and a store cannot lose an update.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::{MetricType, TypedMetric};
use thread_local::ThreadLocal;

/// The upper bounds of the buckets in seconds. They double from 50 µs (a local read) to 26 s (a
/// call that reaches its deadline).
const BOUNDS: [f64; 21] = {
    let mut bounds = [f64::INFINITY; 21];
    let mut at = 0;
    while at < 20 {
        bounds[at] = 0.000_05 * (1 << at) as f64;
        at += 1;
    }
    bounds
};

/// Keeps a value out of the cache lines of other threads.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Padded<T>(T);

/// The value of a thread that has ended passes to a later thread.
type PerThread<T> = Arc<ThreadLocal<Box<Padded<T>>>>;

fn increment(own: &AtomicU64) {
    own.store(own.load(Relaxed) + 1, Relaxed);
}

/// A counter of calls. Clones share their numbers.
#[derive(Clone, Debug, Default)]
pub(super) struct CallCounter(PerThread<AtomicU64>);

impl CallCounter {
    pub(super) fn inc(&self) {
        increment(&self.0.get_or_default().0);
    }
}

impl TypedMetric for CallCounter {
    const TYPE: MetricType = MetricType::Counter;
}

impl EncodeMetric for CallCounter {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let total: u64 = self.0.iter().map(|own| own.0.load(Relaxed)).sum();
        encoder.encode_counter::<NoLabelSet, _, u64>(&total, None)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}

/// A histogram of the durations of calls. Clones share their numbers.
#[derive(Clone, Debug, Default)]
pub(super) struct CallDurations(PerThread<Observed>);

#[derive(Debug, Default)]
struct Observed {
    buckets: [AtomicU64; BOUNDS.len()],
    /// The bits of an `f64`.
    sum: AtomicU64,
}

impl CallDurations {
    pub(super) fn observe(&self, seconds: f64) {
        let Observed { buckets, sum } = &self.0.get_or_default().0;
        increment(&buckets[BOUNDS.iter().take_while(|bound| **bound < seconds).count()]);
        sum.store((f64::from_bits(sum.load(Relaxed)) + seconds).to_bits(), Relaxed);
    }
}

impl TypedMetric for CallDurations {
    const TYPE: MetricType = MetricType::Histogram;
}

impl EncodeMetric for CallDurations {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let mut sum = 0.0;
        let mut buckets = BOUNDS.map(|bound| (bound, 0));
        for own in self.0.iter() {
            sum += f64::from_bits(own.0.sum.load(Relaxed));
            for ((_, total), count) in buckets.iter_mut().zip(&own.0.buckets) {
                *total += count.load(Relaxed);
            }
        }

        let count = buckets.iter().map(|(_, count)| count).sum();
        encoder.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use prometheus_client::encoding::text::encode;
    use prometheus_client::metrics::counter::Counter;
    use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
    use prometheus_client::registry::{Metric, Registry};

    use super::*;

    fn text(counter: impl Metric, histogram: impl Metric) -> String {
        let mut registry = Registry::default();
        registry.register("calls", "Calls", counter);
        registry.register("durations", "Durations", histogram);
        let mut text = String::new();
        encode(&mut text, &registry).expect("encoded");
        text
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "it is about real threads")]
    fn the_sums_of_all_threads_read_like_shared_metrics() {
        let (calls, durations) = (CallCounter::default(), CallDurations::default());
        let (counter, histogram) =
            (Counter::<u64>::default(), Histogram::new(exponential_buckets(0.000_05, 2.0, 20)));

        // Sums of powers of two are exact in any order.
        let all_running = Barrier::new(4);
        let observe = || {
            for seconds in (-20..8).map(|power| 2_f64.powi(power)) {
                calls.inc();
                counter.inc();
                durations.observe(seconds);
                histogram.observe(seconds);
            }
            all_running.wait();
        };
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(observe);
            }
        });
        assert_eq!(text(calls, durations), text(counter, histogram));
    }
}
