//! Limits the cost of thorough size measurements with a token bucket: 1 % of a core, after a burst
//! of two seconds.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The time that repays one byte of effort. Reading it takes roughly a nanosecond.
const REPAYMENT_NS: u64 = 100;
/// The debt up to which a doubtful sample is verified at once.
const BURST: Duration = Duration::from_secs(200);
/// The further debt that is reserved for the ranges that had to wait, so that the others cannot
/// starve them.
const RESERVE: Duration = Duration::from_secs(10);

/// What one loop may still spend on thorough measurements.
#[derive(Default)]
pub(crate) struct Allowance {
    repaid_at: Mutex<Option<Instant>>,
}

impl Allowance {
    pub(crate) fn allows_at_once(&self) -> bool {
        self.debt() < BURST
    }

    pub(crate) fn allows_in_turn(&self) -> bool {
        self.debt() < BURST + RESERVE
    }

    pub(crate) fn spend(&self, effort_bytes: u64) {
        let now = Instant::now();
        let mut repaid_at = self.repaid_at.lock();
        *repaid_at = Some(
            repaid_at.map_or(now, |at| at.max(now))
                + Duration::from_nanos(effort_bytes * REPAYMENT_NS),
        );
    }

    #[cfg(test)]
    pub(crate) fn repay(&self) {
        *self.repaid_at.lock() = None;
    }

    fn debt(&self) -> Duration {
        self.repaid_at
            .lock()
            .map_or(Duration::ZERO, |at| at.saturating_duration_since(Instant::now()))
    }
}
