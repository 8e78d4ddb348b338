//! Tests against two classic errors of load generators: latency that leaves out stalls, and
//! averaged percentiles.

use std::time::Duration;

use super::*;

/// A server that responds immediately, except for one request that blocks its caller for a long
/// time.
struct Stalls {
    before: u32,
    stall: Duration,
}

impl Work for Stalls {
    async fn next(&mut self) -> Result<u64, String> {
        if self.before == 0 {
            sleep(self.stall).await;
        }
        self.before = self.before.wrapping_sub(1);
        Ok(1)
    }
}

const STALL: Duration = Duration::from_millis(300);

/// Runs one caller, and returns its results and the longest time without a response.
async fn one_caller(rate: Option<f64>, window: Duration) -> (Part, Duration) {
    let begins = Instant::now();
    let times = Times { opens: begins, closes: begins + window };
    let schedule =
        rate.map(|rate| Schedule::start(begins, times.closes, rate, 1).expect("a thread"));
    let answered = Arc::new(Answered::since(begins));
    let part = call(Stalls { before: 100, stall: STALL }, schedule, times, answered.clone()).await;
    (part, answered.longest_gap(times.closes))
}

fn slower_than(part: &Part, least: Duration) -> u64 {
    let least = least.as_nanos() as u64;
    part.latency
        .iter_recorded()
        .filter(|value| value.value_iterated_to() >= least)
        .map(|value| value.count_at_value())
        .sum()
}

#[tokio::test]
async fn an_open_loop_counts_what_a_stall_held_up() {
    let (part, gap) = one_caller(Some(1000.0), Duration::from_millis(800)).await;
    assert!(gap >= STALL, "nobody was answered for {gap:?}");
    // At 1000 per second, 200 requests were due in the first 200 ms of the stall, and each of them
    // waited at least 100 ms. A busy machine can only increase that number.
    let slow = slower_than(&part, STALL - Duration::from_millis(200));
    assert!((195..=800).contains(&slow), "{slow} requests waited 100 ms or more");
    assert_eq!(part.latency.len(), 800, "each request that was due is counted once");
    assert_eq!(part.unsent, 0);
}

#[tokio::test]
async fn a_closed_loop_waits_with_the_server() {
    let (part, _) = one_caller(None, Duration::from_millis(600)).await;
    assert_eq!(slower_than(&part, STALL), 1, "only the request that stalled");
}

#[tokio::test]
async fn a_request_that_ends_after_the_window_is_counted_with_its_whole_latency() {
    // The stalled request is due at 100 ms, and the window closes at 200 ms.
    let (part, gap) = one_caller(Some(1000.0), Duration::from_millis(200)).await;
    assert!(
        gap >= Duration::from_millis(50),
        "the stall was on when the window closed, after {gap:?}"
    );
    assert!(slower_than(&part, STALL) >= 1);
    assert_eq!(part.latency.len(), 200);
    assert!(part.operations <= 100, "{} ended inside the window", part.operations);
}

#[test]
fn percentiles_are_those_of_all_requests_together() {
    let part = |values: std::ops::RangeInclusive<u64>| {
        let mut part = Part::new();
        values.for_each(|ms| part.latency.saturating_record(ms * 1_000_000));
        part
    };
    // Two of 100 callers are slow. The 99th percentile of all requests is 50 ms, whereas the mean
    // of the callers' percentiles is about 2.5 ms.
    let mut all = Part::new();
    (0..98).for_each(|_| all.add(part(1..=1)));
    all.add(part(50..=50));
    all.add(part(100..=100));
    let at = |quantile| (all.latency.value_at_quantile(quantile) as f64 / 1e6).round();
    assert_eq!([at(0.5), at(0.98), at(0.99), at(1.0)], [1.0, 1.0, 50.0, 100.0]);
}
