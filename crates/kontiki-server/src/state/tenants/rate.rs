//! A token bucket for this node's share of a cluster-wide rate quota.

use std::time::Duration;

use kontiki_types::namespace::Quotas;
use tokio::time::Instant;

/// Each node's demand is padded by `quota / nodes / RESERVE_PARTS`, so that an idle node can admit
/// its first calls.
const RESERVE_PARTS: f64 = 10.0;
/// The shortest and the longest retry delay in a refusal, in seconds.
const WAITS: (f64, f64) = (0.02, 1.0);

/// A token bucket that refills at this node's fraction of the quota.
#[derive(Debug)]
pub(super) struct Rate {
    quota: u64,
    /// This node's fraction of the quota.
    fraction: f64,
    /// The available tokens (credit): at most one second's worth, and negative after a large call.
    credit: f64,
    filled: Option<Instant>,
}

impl Default for Rate {
    fn default() -> Self {
        Self { quota: Quotas::UNLIMITED, fraction: 1.0, credit: 0.0, filled: None }
    }
}

impl Rate {
    pub(super) fn quota(&self) -> u64 {
        self.quota
    }

    /// Sets the quota. Changing it clears any negative balance.
    pub(super) fn set_quota(&mut self, quota: u64) {
        if quota != self.quota {
            self.quota = quota;
            self.filled = None;
        }
    }

    /// Sets this node's fraction of the quota to its share of the total demand on all `nodes`.
    pub(super) fn divide(&mut self, own: u64, total: u64, nodes: usize) {
        let nodes = nodes.max(1) as f64;
        let reserves = self.quota as f64 / RESERVE_PARTS;
        self.fraction = (own as f64 + reserves / nodes) / (total.max(own) as f64 + reserves);
    }

    /// Takes `units` if the balance is positive, so that even a call larger than one second's worth
    /// is admitted. Otherwise it returns the retry delay.
    pub(super) fn take(&mut self, units: u64, now: Instant) -> Result<(), Duration> {
        if self.quota == Quotas::UNLIMITED {
            return Ok(());
        }
        let per_second = self.quota as f64 * self.fraction;
        let earned =
            self.filled.replace(now).map(|filled| (now - filled).as_secs_f64() * per_second);
        self.credit = earned.map_or(per_second, |earned| per_second.min(self.credit + earned));
        if self.credit <= 0.0 {
            return Err(Duration::from_secs_f64(
                (-self.credit / per_second).clamp(WAITS.0, WAITS.1),
            ));
        }
        self.owe(units);
        Ok(())
    }

    /// The whole seconds until the balance is positive again, as of the last call.
    pub(super) fn debt_s(&self) -> u64 {
        // Avoid dividing by zero, although validation rejects a rate quota of 0.
        if self.quota == 0 {
            0
        } else {
            (-self.credit / (self.quota as f64 * self.fraction)) as u64
        }
    }

    /// The whole seconds from now for which all calls would be refused, even if this node had the
    /// whole quota.
    pub(super) fn blocked_s(&self) -> u64 {
        self.filled.map_or(0, |filled| {
            (-self.credit / self.quota.max(1) as f64 - filled.elapsed().as_secs_f64()) as u64
        })
    }

    /// Takes `units`, even if that makes the balance negative.
    pub(super) fn owe(&mut self, units: u64) {
        self.credit -= units as f64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the units admitted in ten seconds, with one call every ms.
    fn passed(rate: &mut Rate, units: u64) -> u64 {
        let start = Instant::now();
        (0..10_000)
            .filter(|ms| rate.take(units, start + Duration::from_millis(*ms)).is_ok())
            .count() as u64
            * units
    }

    #[test]
    fn the_nodes_together_pass_the_quota_and_one_second_of_it() {
        let of_node = |own| {
            let mut rate = Rate::default();
            rate.set_quota(100);
            rate.divide(own, 4000, 3);
            passed(&mut rate, 1)
        };
        assert_eq!([3000, 1000, 0].map(of_node), [824, 276, 1]);
    }

    #[test]
    fn a_large_call_passes_and_is_paid_off_unless_the_quota_changes() {
        let mut rate = Rate::default();
        assert_eq!(passed(&mut rate, 1), 10_000);
        rate.set_quota(10);
        assert_eq!(passed(&mut rate, 1000), 1000);
        assert_eq!(rate.take(1, Instant::now()), Err(Duration::from_secs(1)));
        rate.set_quota(20);
        assert_eq!(rate.take(1, Instant::now()), Ok(()));
    }
}
