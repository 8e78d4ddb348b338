//! Decides whether a trial has found a bug. One run often cannot tell, so a failure is compared
//! with a second run:
//!
//! ```text
//!   the check fails                 ── again, with a wait before it ── passes: background work was behind
//!   the service does not recover    ── again, without faults ───────── refuses alike: it is sold out, not broken
//! ```
//!
//! **Invariant:** a second run acquits only if it repeats the first one exactly until its wait, and
//! nothing that its check looks at has expired in that wait.

use super::plan::Trial;
use super::report::Report;
use super::timeline::seconds;
use super::trace::{Expired, Reached, Trace, without_numbers};

/// A wait that is cut short ends this long before a key expires, so that the check can still read
/// it.
const CHECK_MS: u64 = 1_000;

/// A run, and what further runs have shown about it.
pub(super) struct Verdict {
    pub(super) trial: Trial,
    /// The verdict is a failure if this has one.
    pub(super) trace: Trace,
    pub(super) remark: Option<Remark>,
    /// The first difference between two runs that should have been identical.
    pub(super) divergence: Option<String>,
}

pub(super) enum Remark {
    /// The check passed only after a wait. It had failed for this reason.
    CaughtUp(String),
    /// The check also fails after a wait of this many ms.
    Persists(u64),
    /// The check could not get its full wait.
    Expired(Expired),
    /// The check passed after a wait, but in a different run.
    Unrepeatable,
    /// The service ends by refusing with this error, but does so without faults too.
    RefusesAnyway(String),
    /// The service ends by refusing with this error, which it does not do without faults.
    Unrecovered(String),
}

impl Verdict {
    pub(super) fn of(trial: Trial, trace: Trace) -> Self {
        Self { trial, trace, remark: None, divergence: None }
    }

    /// Whether background work may be all that the failure shows.
    pub(super) fn is_doubtful(&self) -> bool {
        matches!(self.remark, Some(Remark::Expired(_) | Remark::Unrepeatable))
    }

    /// Whether a passing run has ended with failed operations, and has not waited for them to
    /// succeed again.
    pub(super) fn is_recovery_unknown(&self) -> bool {
        self.trace.refusal.is_some() && !matches!(self.remark, Some(Remark::RefusesAnyway(_)))
    }

    /// Returns what the reader of a failure's report must know about it, in paragraphs.
    pub(super) fn advice(&self) -> Vec<String> {
        let remedy = "If background work was only behind, let the check wait for that work.";
        let remark = match &self.remark {
            Some(Remark::Expired(Expired { key, after_ms })) => Some(format!(
                "The check looks at {key}, which expires {} later, so a longer wait for background \
                 work could hide a bug.\n\
                 {remedy}",
                seconds(*after_ms)
            )),
            Some(Remark::Unrepeatable) => {
                Some(format!("The check passed after a wait, but that was another run.\n{remedy}"))
            }
            _ => None,
        };
        let divergence = self.divergence.as_ref().map(|difference| {
            format!(
                "This test is not deterministic, so its replay may be another run, and pass. Two \
                 runs first differ here:\n\
                 {difference}\n\
                 The seed does not reach threads, `spawn_blocking`, rand 0.8 or other users of \
                 getrandom 0.2, ahash, real files or ports,\n\
                 or values that are made before `verify`. Draw from `op.random` or rand 0.9, and \
                 iterate over ordered maps."
            )
        });
        let unfinished = (!self.trace.unfinished.is_empty()).then(|| {
            format!(
                "Unfinished jobs when the check began:\n  {}",
                self.trace.unfinished.join("\n  ")
            )
        });
        divergence.into_iter().chain(remark).chain(unfinished).collect()
    }
}

pub(super) struct Judge<'a> {
    /// Runs a trial in a new process.
    pub(super) run: &'a (dyn Fn(&Trial) -> Result<Trace, Report> + Sync),
    /// The longest wait for background work.
    pub(super) catch_up_ms: u64,
}

impl Judge<'_> {
    pub(super) fn judge(&self, trial: &Trial) -> Result<Verdict, Report> {
        let mut verdict = Verdict::of(trial.clone(), (self.run)(trial)?);
        if verdict.trace.failure.is_some()
            && verdict.trace.reached == Reached::Check
            && self.catch_up_ms > 0
        {
            verdict = self.allow_catching_up(verdict)?;
        }
        if verdict.trace.is_unrecovered {
            verdict.remark = self.explain_refusal(trial, &verdict.trace)?;
            if matches!(verdict.remark, Some(Remark::RefusesAnyway(_))) {
                verdict.trace.failure = None;
            }
        }
        Ok(verdict)
    }

    fn allow_catching_up(&self, mut first: Verdict) -> Result<Verdict, Report> {
        let mut trial = Trial { wait_ms: self.catch_up_ms, ..first.trial.clone() };
        let mut trace = (self.run)(&trial)?;
        first.divergence = first.trace.divergence(&trace, first.trace.settled_ms);

        let mut expired = trace.expired.clone();
        if let Some(Expired { after_ms, .. }) =
            expired.as_ref().filter(|expired| expired.after_ms > CHECK_MS)
        {
            trial.wait_ms = after_ms - CHECK_MS;
            trace = (self.run)(&trial)?;
            first.divergence =
                first.divergence.or_else(|| first.trace.divergence(&trace, first.trace.settled_ms));
            expired = trace
                .expired
                .clone()
                .or(expired)
                .filter(|_| trace.expired.is_some() || trace.reached != Reached::End);
        }

        let remark = match (expired, trace.reached) {
            (Some(expired), _) => Remark::Expired(expired),
            (None, Reached::End) if first.divergence.is_some() => Remark::Unrepeatable,
            (None, Reached::End) => {
                let why = first.trace.failure.unwrap_or_default();
                return Ok(Verdict {
                    remark: Some(Remark::CaughtUp(why)),
                    ..Verdict::of(trial, trace)
                });
            }
            (None, _) if trace.failure == first.trace.failure => Remark::Persists(trial.wait_ms),
            // The first failure may have been about work that has caught up since.
            (None, _) => {
                return Ok(Verdict {
                    remark: Some(Remark::Persists(trial.wait_ms)),
                    trial,
                    trace,
                    ..first
                });
            }
        };
        Ok(Verdict { remark: Some(remark), ..first })
    }

    /// Finds out whether a service would have recovered, if its passing run has ended with failed
    /// operations.
    pub(super) fn probe_recovery(&self, trial: &Trial) -> Option<Remark> {
        let trial = Trial { is_probe: true, ..trial.clone() };
        self.explain_refusal(&trial, &(self.run)(&trial).ok()?).ok()?
    }

    fn explain_refusal(&self, trial: &Trial, trace: &Trace) -> Result<Option<Remark>, Report> {
        let Some(error) = trace.refusal.clone() else { return Ok(None) };
        let calm = (self.run)(&Trial {
            kept: Some(Vec::new()),
            is_probe: true,
            ..Trial::whole(trial.seed)
        })?;
        let is_alike =
            calm.refusal.is_some_and(|other| without_numbers(&other) == without_numbers(&error));
        Ok(Some(if is_alike { Remark::RefusesAnyway(error) } else { Remark::Unrecovered(error) }))
    }

    /// Runs a failed trial once more, to see whether its replay will be the same run.
    pub(super) fn divergence(&self, verdict: &Verdict) -> Option<String> {
        let again = match (self.run)(&verdict.trial) {
            Ok(again) => again,
            Err(report) => return Some(format!("  {}", report.why())),
        };
        let ending =
            |trace: &Trace| trace.failure.as_deref().unwrap_or("the run passes").replace('\n', " ");
        let endings = || format!("  {}\n  {}", ending(&verdict.trace), ending(&again));
        verdict
            .trace
            .divergence(&again, u64::MAX)
            .or_else(|| (again.failure != verdict.trace.failure).then(endings))
    }
}
