//! The retry policy: how the router handles each error, and how long it waits before the next
//! attempt.
//!
//! Every request is safe to retry. Reads change nothing, the session table deduplicates writes, and
//! operator calls are idempotent.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use kontiki_types::{CallError, Denial, Denied, NodeId, Reject, Retry};
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng};

/// What the router does about an error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Return the error to the caller.
    GiveUp,
    /// The map is out of date: take the descriptors from the error, or refresh the map, and find
    /// the partition again.
    Relocate,
    /// Another node leads the partition: send the request there, if that node is known.
    Follow(Option<NodeId>),
    /// Try another replica, after a pause.
    Elsewhere,
    /// Try the same node, but not before this time has passed.
    Wait(Duration),
    /// Open a new session, if the request was certainly not applied under the old one.
    NewSession,
    /// A node of another cluster responds at the address: refresh the map. Return the error if no
    /// node of this cluster is found.
    Replaced,
}

/// Returns the action to take after an error.
pub(super) fn decide(error: &CallError) -> Action {
    match error {
        CallError::Reject(Reject::StaleEpoch { .. }) => Action::Relocate,
        CallError::Reject(Reject::SessionExpired { .. }) => Action::NewSession,
        CallError::Reject(Reject::OtherCluster { .. }) => Action::Replaced,
        CallError::Denied(Denied { reason: Denial::UntrustedNode, .. }) => Action::Elsewhere,
        CallError::Reject(_) | CallError::Denied(_) => Action::GiveUp,
        CallError::Retry(Retry::UnknownPartition { .. }) => Action::Relocate,
        CallError::Retry(Retry::NotLeader { leader, .. }) => Action::Follow(*leader),
        CallError::Retry(Retry::Unavailable { .. } | Retry::BeingCreated)
        | CallError::Ambiguous(_)
        | CallError::Fault(_) => Action::Elsewhere,
        CallError::Retry(Retry::Overloaded { retry_after_ms, .. }) => {
            Action::Wait(Duration::from_millis(*retry_after_ms))
        }
    }
}

/// Whether a write that failed with this error may have been applied, or may still be.
pub(crate) fn may_be_applied(error: &CallError) -> bool {
    matches!(error, CallError::Ambiguous(_) | CallError::Fault(_))
}

/// The number of successful calls that restore one retry to the budget.
const SUCCESSES_PER_REPEAT: u32 = 5;

/// Returns the delay of an exponential backoff: `min`, doubled `retry` times (at most 16), and
/// capped at `max`. It adds no jitter.
pub fn backoff(min: Duration, max: Duration, retry: u32) -> Duration {
    min.saturating_mul(1 << retry.min(16)).min(max)
}

/// The delays between attempts: exponential backoff with jitter, and a retry budget for the whole
/// client.
pub(crate) struct Pace {
    min: Duration,
    max: Duration,
    budget_max: u32,
    /// The remaining retry budget, in fifths of a retry.
    budget: AtomicU32,
    rng: Mutex<SmallRng>,
}

impl Pace {
    pub(crate) fn new(min: Duration, max: Duration, budget: u32, seed: u64) -> Self {
        let budget_max = budget.saturating_mul(SUCCESSES_PER_REPEAT);
        let rng = Mutex::new(SmallRng::seed_from_u64(seed));
        Self { min, max, budget_max, budget: AtomicU32::new(budget_max), rng }
    }

    /// Records a call that succeeded at its first attempt.
    pub(crate) fn earn(&self) {
        // Of the calls that succeed in the same instant, one counts.
        let budget = self.budget.load(Relaxed);
        if budget < self.budget_max {
            let _ = self.budget.compare_exchange(budget, budget + 1, Relaxed, Relaxed);
        }
    }

    /// Returns the delay before retry number `repeat`, counted from 0. The delay is random, so that
    /// retries spread out. It is 50% to 100% of the exponential backoff, so that no retry is
    /// immediate. If the retry budget is exhausted, the maximum backoff is used.
    pub(crate) fn pause(&self, repeat: u32) -> Duration {
        // Only the holder of this lock spends the budget, so it cannot shrink between the check and
        // the subtraction.
        let mut rng = self.rng.lock();
        let step = if self.budget.load(Relaxed) >= SUCCESSES_PER_REPEAT {
            self.budget.fetch_sub(SUCCESSES_PER_REPEAT, Relaxed);
            backoff(self.min, self.max, repeat)
        } else {
            self.max
        };
        step.mul_f64(rng.random_range(0.5..1.0))
    }

    /// Returns a random number below `bound`, which is treated as at least 1. Used to choose among
    /// equivalent options.
    pub(crate) fn pick(&self, bound: usize) -> usize {
        self.rng.lock().random_range(0..bound.max(1))
    }
}

#[cfg(test)]
mod tests {
    use kontiki_types::{ClusterId, Fault, PartitionId, SessionId, Version};

    use super::*;

    #[test]
    fn the_backoff_doubles_up_to_its_maximum() {
        let seconds =
            |retry| backoff(Duration::from_secs(4), Duration::from_secs(20), retry).as_secs();
        assert_eq!([0, 1, 2, 3, u32::MAX].map(seconds), [4, 8, 16, 20, 20]);
    }

    #[test]
    fn the_table() {
        let partition = PartitionId(2);
        let session = SessionId { partition, opened: Version(1) };
        let same: Vec<(CallError, Action)> = vec![
            (Reject::StaleEpoch { partition, descriptors: vec![] }.into(), Action::Relocate),
            (Retry::UnknownPartition { partition }.into(), Action::Relocate),
            (Reject::SessionExpired { session, sequence: 1 }.into(), Action::NewSession),
            (
                Reject::OtherCluster { asked: ClusterId([1; 16]), here: ClusterId([2; 16]) }.into(),
                Action::Replaced,
            ),
            (Reject::SessionConflict { session, sequence: 1 }.into(), Action::GiveUp),
            (
                Reject::ConditionFailed { index: 0, key: "k".into(), version: None }.into(),
                Action::GiveUp,
            ),
            (Reject::invalid("x").into(), Action::GiveUp),
            (
                Reject::VersionInFuture { version: Version(2), newest: Version(1) }.into(),
                Action::GiveUp,
            ),
            (
                Retry::NotLeader { partition, leader: Some(NodeId(3)) }.into(),
                Action::Follow(Some(NodeId(3))),
            ),
            (Retry::NotLeader { partition, leader: None }.into(), Action::Follow(None)),
            (CallError::unavailable("x"), Action::Elsewhere),
            (
                Retry::Overloaded { what: "q".into(), limit: 1, retry_after_ms: 70 }.into(),
                Action::Wait(Duration::from_millis(70)),
            ),
        ];

        for (error, action) in same {
            assert_eq!(decide(&error), action, "{error}");
            assert!(!may_be_applied(&error), "{error}");
        }

        for error in [CallError::ambiguous("x"), Fault::Invariant("x".into()).into()] {
            assert_eq!(decide(&error), Action::Elsewhere, "{error}");
            assert!(may_be_applied(&error), "{error}");
        }
    }

    fn pace(budget: u32) -> Pace {
        Pace::new(Duration::from_millis(10), Duration::from_millis(500), budget, 7)
    }

    #[test]
    fn a_success_does_not_overflow_the_largest_budget() {
        let pace = pace(u32::MAX);
        pace.earn();
        assert!(pace.pause(0) <= Duration::from_millis(10), "the budget is not used up");
    }

    #[test]
    fn pauses_grow_spread_and_stay_under_the_bound() {
        let pace = pace(1000);
        for (repeat, step_ms) in [(0, 10), (1, 20), (5, 320), (6, 500), (40, 500)] {
            for _ in 0..50 {
                let pause = pace.pause(repeat);
                assert!(
                    pause >= Duration::from_millis(step_ms / 2)
                        && pause <= Duration::from_millis(step_ms),
                    "{repeat}: {pause:?}"
                );
            }
        }
    }

    #[test]
    fn without_budget_every_pause_is_long_and_successes_earn_it_back() {
        let pace = pace(1);
        assert!(pace.pause(0) <= Duration::from_millis(10));
        assert!(pace.pause(0) >= Duration::from_millis(250));
        for _ in 0..SUCCESSES_PER_REPEAT {
            pace.earn();
        }
        assert!(pace.pause(0) <= Duration::from_millis(10));
    }

    #[test]
    fn the_same_seed_gives_the_same_pauses() {
        let a = pace(100);
        let b = pace(100);
        assert!((0..20).all(|repeat| a.pause(repeat) == b.pause(repeat)));
    }
}
