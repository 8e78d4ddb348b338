//! A worker's settings, and what they make of a failed attempt.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use kontiki_client::WriteBatch;
use kontiki_types::{Error, Reject};
use tokio::time::timeout;

use super::Queue;
use super::clock::ms;
use super::job::JobError;
use super::report::{OnReport, WorkerReport};
use super::stored::{NEVER, Stored};

const HOUR: Duration = Duration::from_hours(1);

/// The result of an attempt.
pub(super) type Handled = Result<WriteBatch, JobFailure>;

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

/// The settings. They apply to the workers that the handle starts, so give all workers of a queue
/// the same.
impl Queue {
    /// Sets how long an unresponsive worker keeps its jobs. The minimum is 500 ms, and the default
    /// is 10 s.
    #[must_use]
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.policy.ttl = ttl;
        self
    }

    /// Sets the number of failures after which a job becomes a dead letter. The minimum is 1. The
    /// default is 85, which lasts for three days with the default backoff.
    #[must_use]
    pub fn attempts(mut self, attempts: u32) -> Self {
        self.policy.attempts = attempts;
        self
    }

    /// Sets the pause after a job's first failure, which doubles with each further one up to `max`.
    /// The defaults are 1 s and 1 h. Up to a tenth is added as jitter.
    #[must_use]
    pub fn backoff(mut self, first: Duration, max: Duration) -> Self {
        (self.policy.backoff_first, self.policy.backoff_max) = (first, max);
        self
    }

    /// Sets the time after which an attempt is cancelled, and fails. The default is 1 h, and
    /// `Duration::MAX` means no limit.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.policy.timeout = timeout;
        self
    }

    /// Lets the successors of a job run when it becomes a dead letter. By default, they wait until
    /// it is retried or cancelled.
    #[must_use]
    pub fn skip_dead_jobs(mut self) -> Self {
        self.policy.skips_dead = true;
        self
    }

    /// Sets how long a due job may wait before its worker logs a warning. The default is 5 min.
    #[must_use]
    pub fn late_after(mut self, wait: Duration) -> Self {
        self.policy.late_after = wait;
        self
    }

    /// Has each worker pass its figures to a callback, every 10 s and at the end of
    /// [`Queue::work_until`]. The callback runs in the worker's task, and must not block.
    #[must_use]
    #[doc(alias = "metrics")]
    pub fn on_report(mut self, on_report: impl Fn(&WorkerReport) + Send + Sync + 'static) -> Self {
        self.policy.on_report = Some(Arc::new(on_report));
        self
    }
}

impl Policy {
    pub(super) fn check(&self, concurrency: usize) -> Result<(), Error> {
        let Self { attempts, backoff_first: first, backoff_max: max, .. } = self;
        let why = if concurrency == 0 || *attempts == 0 {
            format!(
                "a worker has concurrency {concurrency} and {attempts} attempts; give 1 or more of \
                 each"
            )
        } else if first.is_zero() || first > max {
            format!(
                "the backoff goes from {first:?} to {max:?}; give a first pause above zero, and a \
                 maximum of at least that"
            )
        } else if self.timeout.is_zero() {
            "a job's timeout is zero; give `Duration::MAX` for none".to_owned()
        } else {
            return Ok(());
        };
        Err(Reject::invalid(why).into())
    }

    /// Returns the pause after a job's latest failure. Up to a tenth is added, so that jobs which
    /// failed together spread out.
    fn pause_ms(&self, stored: &Stored) -> u64 {
        let doublings = stored.job.failures.saturating_sub(1).min(31);
        let pause_ms = ms(self.backoff_first.saturating_mul(1 << doublings).min(self.backoff_max));
        let draw = crc32fast::hash(
            &(stored.job.number ^ (u128::from(stored.job.failures) << 96)).to_be_bytes(),
        );
        pause_ms.saturating_add(1 + u64::from(draw) % (pause_ms / 10 + 1))
    }

    /// Returns whether a job may be what kills its workers. A single loss is no evidence, unless
    /// the next one would be fatal.
    pub(super) fn may_be_poison(&self, stored: &Stored) -> bool {
        stored.losses >= 2
            || (stored.losses == 1 && stored.job.failures.saturating_add(1) >= self.attempts)
    }

    /// Counts a failure in a job. Returns the pause before its next attempt, which is `NEVER` if
    /// the job is dead.
    pub(super) fn count(&self, stored: &mut Stored, failure: JobFailure) -> u64 {
        stored.job.failures = stored.job.failures.saturating_add(1);
        stored.error = failure.message;
        match failure.retry {
            _ if stored.job.failures >= self.attempts => NEVER,
            Retry::Never => NEVER,
            Retry::After(pause) => ms(pause).min(NEVER - 2) + 1,
            Retry::Backoff => self.pause_ms(stored).min(NEVER - 1),
        }
    }

    /// Cancels an attempt at its timeout.
    pub(super) async fn in_time(
        &self,
        attempt: impl Future<Output = Result<WriteBatch, JobError>>,
    ) -> Handled {
        let timed_out = |_| {
            JobFailure::plain(format!("the job was cancelled at its timeout of {:?}", self.timeout))
        };
        timeout(self.timeout, attempt).await.map_err(timed_out)?.map_err(JobFailure::of)
    }
}

/// An error that also says whether and when its job is retried. Return it from the job itself, not
/// as the source of another error.
///
/// ```
/// # use std::time::Duration;
/// use kontiki_recipes::{JobError, JobFailure};
///
/// fn error_for(status: u16) -> JobError {
///     match status {
///         410 => JobFailure::permanent("the mailbox is gone").into(),
///         429 => JobFailure::retry_after(Duration::from_secs(60), "too many requests").into(),
///         _ => format!("the receiver answered with {status}").into(),
///     }
/// }
/// ```
#[derive(Clone, Debug)]
pub struct JobFailure {
    message: String,
    retry: Retry,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Retry {
    Backoff,
    After(Duration),
    Never,
}

impl JobFailure {
    /// Retries the job after this pause instead of its backoff. The attempt counts like any other.
    #[doc(alias = "snooze")]
    pub fn retry_after(pause: Duration, error: impl fmt::Display) -> Self {
        Self { message: error.to_string(), retry: Retry::After(pause) }
    }

    /// Makes the job a dead letter at once.
    #[doc(alias = "discard")]
    pub fn permanent(error: impl fmt::Display) -> Self {
        Self { message: error.to_string(), retry: Retry::Never }
    }

    pub(super) fn plain(message: String) -> Self {
        Self { message, retry: Retry::Backoff }
    }

    fn of(error: JobError) -> Self {
        error
            .downcast::<Self>()
            .map_or_else(|error| Self::plain(error.to_string()), |failure| *failure)
    }
}

impl fmt::Display for JobFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for JobFailure {}
