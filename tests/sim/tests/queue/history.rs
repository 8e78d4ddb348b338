//! What was pushed and started, and the rules that it must obey.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub(super) const ATTEMPTS: u32 = 4;
pub(super) const BACKOFF: Duration = Duration::from_millis(200);

/// What a job does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Quick,
    Slow,
    /// Completes inside a transaction.
    Transaction,
    /// Fails while the receiver is down.
    Delivery,
    /// Its first attempt fails, asks for a pause, or hangs.
    Flaky,
    Snoozes,
    Hangs,
    /// These never complete.
    Refuses,
    Oversized,
    KillsWorker,
}

impl Kind {
    pub(super) fn is_doomed(self) -> bool {
        matches!(self, Self::Refuses | Self::Oversized | Self::KillsWorker)
    }
}

/// A job. Its id is its position in `History::jobs`, and all times are those of the simulation.
#[derive(Clone, Debug)]
pub(super) struct Pushed {
    pub(super) order_key: String,
    pub(super) kind: Kind,
    pub(super) delay: Duration,
    /// When its push was sent and answered.
    pub(super) sent: Duration,
    pub(super) answered: Duration,
    /// Unknown for a job in the previous format.
    pub(super) number: Option<u128>,
    /// When the successful call to cancel it was sent and answered.
    pub(super) cancelled: Option<(Duration, Duration)>,
    /// Raised before and after each call to retry it.
    pub(super) retries: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// The attempt was cancelled, or its process has died.
    Unknown,
    Failed,
    Returned(Duration),
}

#[derive(Clone, Debug)]
pub(super) struct Start {
    pub(super) job: usize,
    pub(super) number: u128,
    pub(super) failures: u32,
    pub(super) at: Duration,
    pub(super) end: End,
    /// The number of restores before it.
    pub(super) epoch: u32,
    /// The call of `work` that has made it.
    pub(super) worker: usize,
    pub(super) retries: u32,
}

#[derive(Default)]
pub(super) struct History {
    pub(super) jobs: Vec<Pushed>,
    pub(super) starts: Vec<Start>,
    /// The calls of `work` that were stopped or dropped.
    pub(super) stopped: BTreeSet<usize>,
    /// Whether processes and the network are spared, and whether clocks jump.
    pub(super) is_calm: bool,
    pub(super) has_jumps: bool,
}

impl History {
    /// Checks the history of a drained queue. `done` has the ids of the completed jobs in the order
    /// of their completion.
    pub(super) fn check(&self, done: &[usize]) -> Result<(), String> {
        for (id, job) in self.jobs.iter().enumerate() {
            let completions = done.iter().filter(|done| **done == id).count();
            if completions + usize::from(job.cancelled.is_some()) != 1
                || (completions > 0 && job.kind.is_doomed())
            {
                return Err(format!("once: job {id} was completed {completions} times: {job:?}"));
            }
        }

        let mut latest = BTreeMap::new();
        for start in &self.starts {
            let broken = |rule: &str| format!("{rule}: {start:?} of {:?}", self.jobs[start.job]);
            self.check_start(start).map_err(broken)?;
            if let Some(before) = latest.insert((start.job, start.epoch), start) {
                self.check_repeat(before, start)
                    .map_err(|rule| format!("{}, after {before:?}", broken(rule)))?;
            }
            if let Some(earlier) =
                (0..self.jobs.len()).find(|earlier| self.is_overtaken(*earlier, start))
            {
                return Err(format!(
                    "{}, before job {earlier}: {:?}",
                    broken("order"),
                    self.jobs[earlier]
                ));
            }
        }
        Ok(())
    }

    fn check_start(&self, start: &Start) -> Result<(), &'static str> {
        let job = &self.jobs[start.job];
        // A start that was recorded before a cancellation is still on its way to the worker.
        let is_cancelled = job
            .cancelled
            .is_some_and(|(_, answered)| start.at > answered + Duration::from_millis(200));
        match () {
            () if job.number.is_some_and(|number| number != start.number) => {
                Err("the number has changed")
            }
            () if start.failures >= ATTEMPTS => Err("too many attempts"),
            () if !self.has_jumps && start.at < job.sent + job.delay => Err("early"),
            () if self.is_calm && is_cancelled => Err("a cancelled job starts"),
            () => Ok(()),
        }
    }

    /// Checks two consecutive starts of a job.
    fn check_repeat(&self, before: &Start, start: &Start) -> Result<(), &'static str> {
        if before.retries != start.retries || start.retries % 2 == 1 {
            return Ok(());
        }

        let has_counted = start.failures > before.failures;
        let is_stopped = self.stopped.contains(&before.worker);
        let kind = self.jobs[start.job].kind;
        let cannot_fail = matches!(kind, Kind::Quick | Kind::Slow | Kind::Transaction);
        match () {
            () if before.number != start.number => Err("the number has changed"),
            () if !has_counted && !is_stopped => Err("an attempt has not counted"),
            () if has_counted && self.is_calm && cannot_fail => Err("a clean stop has counted"),
            () if has_counted
                && !self.has_jumps
                && start.at - before.at < BACKOFF * (1u32 << before.failures) =>
            {
                Err("backoff")
            }
            () => Ok(()),
        }
    }

    /// Returns whether a job of the same order key was due earlier, and had not ended at a start.
    fn is_overtaken(&self, id: usize, start: &Start) -> bool {
        let (earlier, job) = (&self.jobs[id], &self.jobs[start.job]);
        let is_earlier = if earlier.delay == job.delay {
            id < start.job
        } else {
            // Versions have milliseconds, and jump with the clocks.
            !self.has_jumps
                && earlier.answered + earlier.delay + Duration::from_millis(3)
                    < job.sent + job.delay
        };
        let has_returned = |attempt: &Start| {
            attempt.job == id && matches!(attempt.end, End::Returned(at) if at <= start.at)
        };
        is_earlier
            && earlier.order_key == job.order_key
            && earlier.cancelled.is_none_or(|(sent, _)| sent > start.at)
            && (earlier.kind.is_doomed() || !self.starts.iter().any(has_returned))
    }
}
