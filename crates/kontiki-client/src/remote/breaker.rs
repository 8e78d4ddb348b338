//! A circuit breaker for one node. After several consecutive failures, calls fail immediately,
//! except for one probe at a time.
//!
//! ```text
//!            failures in a row                  open time over: one probe
//!   closed ---------------------> open(until) -------------------------> probing
//!      ^                            ^                                      |  |
//!      |                            +------------ probe failed ------------+  |
//!      +------------------------------- probe reached it --------------------+
//! ```
//!
//! An error returned by the node itself (not leader, overloaded, ...) counts as a success here,
//! because the node was reached. The caller passes in the current time.

use std::time::Duration;

use tokio::time::Instant;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Closed { failures: u32 },
    Open { until: Instant },
    Probing { since: Instant },
    OpenForGood,
}

/// What an attempt showed about the node's reachability.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The node responded.
    Reached,
    /// The node could not be reached.
    Unreached,
    /// Unknown: the caller stopped waiting.
    Unknown,
}

/// The breaker of one node.
#[derive(Clone, Debug)]
pub(crate) struct Breaker {
    state: State,
    failures_max: u32,
    open: Duration,
}

impl Breaker {
    /// Creates a closed breaker. After `failures_max` consecutive failures (at least 1), it opens
    /// for the duration `open`.
    pub(crate) fn new(failures_max: u32, open: Duration) -> Self {
        Self { state: State::Closed { failures: 0 }, failures_max: failures_max.max(1), open }
    }

    /// Returns a new, closed breaker with the same settings, unless this one is open for good.
    pub(crate) fn another(&self) -> Option<Self> {
        (self.state != State::OpenForGood).then(|| Self::new(self.failures_max, self.open))
    }

    /// Admits no more attempts.
    pub(crate) fn open_for_good(&mut self) {
        self.state = State::OpenForGood;
    }

    /// Whether [`Breaker::admit`] would admit an attempt.
    pub(crate) fn would_admit(&self, now: Instant) -> bool {
        match self.state {
            State::Closed { .. } => true,
            State::Open { until } => now >= until,
            // A probe whose task was dropped with its runtime never reports back, so another probe
            // is admitted after a while.
            State::Probing { since } => now >= since + self.open * 4,
            State::OpenForGood => false,
        }
    }

    /// Returns whether an attempt may be made now. Unless the breaker is closed, an admitted
    /// attempt becomes the probe.
    pub(crate) fn admit(&mut self, now: Instant) -> bool {
        let admitted = self.would_admit(now);
        if admitted && !matches!(self.state, State::Closed { .. }) {
            self.state = State::Probing { since: now };
        }
        admitted
    }

    /// Records the outcome of an admitted attempt.
    pub(crate) fn report(&mut self, outcome: Outcome, now: Instant) {
        let open = State::Open { until: now + self.open };
        self.state = match (self.state, outcome) {
            (_, Outcome::Reached) => State::Closed { failures: 0 },
            (State::Closed { failures }, Outcome::Unreached)
                if failures + 1 >= self.failures_max =>
            {
                open
            }
            (State::Closed { failures }, Outcome::Unreached) => {
                State::Closed { failures: failures + 1 }
            }
            (State::Probing { .. }, Outcome::Unreached | Outcome::Unknown) => open,
            // The attempt started before the breaker opened, so its outcome changes nothing.
            (state, Outcome::Unreached | Outcome::Unknown) => state,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OPEN: Duration = Duration::from_secs(1);

    fn tick(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[tokio::test(start_paused = true)]
    async fn it_opens_after_failures_in_a_row_and_closes_after_one_good_probe() {
        let now = Instant::now();
        let mut breaker = Breaker::new(3, OPEN);
        for outcome in [
            Outcome::Unreached,
            Outcome::Unreached,
            Outcome::Reached,
            Outcome::Unreached,
            Outcome::Unreached,
        ] {
            assert!(breaker.admit(now));
            breaker.report(outcome, now);
        }
        assert!(breaker.would_admit(now), "never three in a row");
        breaker.report(Outcome::Unreached, now);
        assert!(!breaker.admit(now + tick(999)));
        assert!(breaker.admit(now + tick(1000)), "the probe");
        assert!(!breaker.admit(now + tick(1000)), "only one at a time");
        breaker.report(Outcome::Reached, now + tick(1001));
        assert!(breaker.admit(now + tick(1001)) && breaker.admit(now + tick(1001)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_probe_that_fails_or_tells_nothing_opens_it_again() {
        let now = Instant::now();
        let mut breaker = Breaker::new(1, OPEN);
        breaker.report(Outcome::Unreached, now);
        for (round, outcome) in (1..).zip([Outcome::Unreached, Outcome::Unknown]) {
            let at = now + OPEN * round;
            assert!(breaker.admit(at));
            breaker.report(outcome, at);
            assert!(!breaker.admit(at + tick(999)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_lost_probe_does_not_hold_the_door_for_ever() {
        let now = Instant::now();
        let mut breaker = Breaker::new(1, OPEN);
        breaker.report(Outcome::Unreached, now);
        assert!(breaker.admit(now + OPEN));
        assert!(!breaker.admit(now + OPEN * 4));
        assert!(breaker.admit(now + OPEN * 5));
    }

    #[tokio::test(start_paused = true)]
    async fn late_news_do_not_prolong_the_open_time() {
        let now = Instant::now();
        let mut breaker = Breaker::new(1, OPEN);
        breaker.report(Outcome::Unreached, now);
        breaker.report(Outcome::Unreached, now + tick(900));
        assert!(breaker.admit(now + tick(1000)));
    }
}
