//! A worker's settings, and what they make of a failed attempt. This module does no I/O.

use std::sync::Arc;
use std::time::Duration;

use kontiki_client::WriteBatch;
use kontiki_types::{Error, Reject};

use super::clock::ms;
use super::job::{JobFailure, Retry};
use super::report::WorkerReport;
use super::stored::{Keys, State, Stored};

const HOUR: Duration = Duration::from_secs(60 * 60);

pub(super) type OnReport = Arc<dyn Fn(&WorkerReport) + Send + Sync>;

#[derive(Clone)]
pub(super) struct Policy {
    pub(super) ttl: Duration,
    pub(super) attempts: u32,
    pub(super) backoff_first: Duration,
    pub(super) backoff_max: Duration,
    pub(super) timeout: Duration,
    pub(super) skips_dead: bool,
    pub(super) late_after: Duration,
    pub(super) on_report: Option<OnReport>,
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            ttl: Duration::from_secs(10),
            attempts: 85,
            backoff_first: Duration::from_secs(1),
            backoff_max: HOUR,
            timeout: HOUR,
            skips_dead: false,
            late_after: Duration::from_secs(5 * 60),
            on_report: None,
        }
    }
}

/// A failed attempt, to be reported once it is stored.
pub(super) struct Failed {
    pub(super) number: u128,
    pub(super) error: String,
    pub(super) is_dead: bool,
}

impl Policy {
    pub(super) fn check(&self, concurrency: usize) -> Result<(), Error> {
        let Self { attempts, backoff_first: first, backoff_max: max, .. } = self;
        let why = if concurrency == 0 || *attempts == 0 {
            format!("a worker has concurrency {concurrency} and {attempts} attempts; give 1 or more of each")
        } else if first.is_zero() || first > max {
            format!("the backoff goes from {first:?} to {max:?}; give a first pause above zero, and a maximum of at least that")
        } else if self.timeout.is_zero() {
            "a job's timeout is zero; give `Duration::MAX` for none".to_owned()
        } else {
            return Ok(());
        };
        Err(Reject::invalid(why).into())
    }

    /// Returns the pause after a job's latest failure. Up to a tenth is added, so that jobs which failed together spread out.
    fn pause_ms(&self, stored: &Stored) -> u64 {
        let doublings = stored.job.failures.saturating_sub(1).min(31);
        let pause_ms = ms(self.backoff_first.saturating_mul(1 << doublings).min(self.backoff_max));
        let draw = crc32fast::hash(&(stored.job.number ^ (u128::from(stored.job.failures) << 96)).to_be_bytes());
        pause_ms.saturating_add(1 + u64::from(draw) % (pause_ms / 10 + 1))
    }

    /// Returns whether a job may be what kills its workers. A single loss is no evidence, unless the next one would be fatal.
    pub(super) fn suspects(&self, stored: &Stored) -> bool {
        stored.losses >= 2 || (stored.losses == 1 && stored.job.failures.saturating_add(1) >= self.attempts)
    }

    /// Returns the write that ends the attempt in a started job's row with a failure.
    pub(super) fn fail(&self, keys: &Keys, mut stored: Stored, failure: JobFailure) -> (WriteBatch, Failed) {
        stored.job.failures = stored.job.failures.saturating_add(1);
        stored.error = failure.message;
        let is_dead = failure.retry == Retry::Never || stored.job.failures >= self.attempts;

        let state = match failure.retry {
            _ if is_dead => State::Blocking,
            Retry::After(pause) => State::Waiting { pause_ms: ms(pause).saturating_add(1) },
            Retry::Backoff | Retry::Never => State::Waiting { pause_ms: self.pause_ms(&stored) },
        };
        let mut batch = if is_dead && self.skips_dead {
            stored.unchanged().delete(stored.key.clone())
        } else {
            stored.unchanged().put(stored.key.clone(), stored.filed_value(&state))
        };
        if is_dead {
            batch = batch.put(keys.dead_letter(stored.job.number), stored.dead_value());
        }
        (batch, Failed { number: stored.job.number, error: stored.error, is_dead })
    }
}
