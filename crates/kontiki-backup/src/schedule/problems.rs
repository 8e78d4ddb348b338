//! What one node's schedule reports: its newest backup, its last proof, and its entries in the list
//! of problems.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use kontiki_types::Error;
use kontiki_types::problem::Severity::{Note, Warning};
use kontiki_types::problem::{Problem, code};
use tokio::sync::watch;

use super::Schedule;
use super::policy::DAY;
use super::shelf::Shelf;
use crate::catalog::DIFFERS;
use crate::report::{millis, show_time, time_of, timestamp};
use crate::store::Location;
use crate::summary::Summary;

/// Receives the interval of a schedule, and the time of its newest whole backup.
pub(super) type Gauges = Arc<dyn Fn(Duration, Option<SystemTime>) + Send + Sync>;
/// Receives the problems of a schedule, and the time of its newest proven backup.
pub(super) type Findings = Arc<dyn Fn(Vec<Problem>, Option<SystemTime>) + Send + Sync>;

/// A few expired chains are usual, because full backups do not come at exact intervals.
const SURPLUS_MAX: usize = 2;

/// A step of the schedule that can fail.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    Backup,
    Listing,
    Proof,
    Pruning,
}

pub(super) struct Status {
    schedule: Schedule,
    newest: watch::Sender<Option<Summary>>,
    proven_ms: Option<u64>,
    /// The newest backup whose proof has failed, and its time. It is remembered, because the backup
    /// may soon be pruned.
    differed: Option<(Location, u64)>,
    /// The problems that the last listing has shown.
    listed: Vec<Problem>,
    /// The last error of each step that has not succeeded since.
    errors: BTreeMap<Step, Error>,
}

impl Status {
    pub(super) fn new(schedule: Schedule, newest: watch::Sender<Option<Summary>>) -> Self {
        let status = Self {
            schedule,
            newest,
            proven_ms: None,
            differed: None,
            listed: Vec::new(),
            errors: BTreeMap::new(),
        };
        status.publish();
        status
    }

    /// Records the outcome of a step, and returns whether the step had failed before.
    pub(super) fn record(&mut self, step: Step, error: Option<Error>) -> bool {
        let before = match error {
            Some(error) => self.errors.insert(step, error),
            None => self.errors.remove(&step),
        };
        self.publish();
        before.is_some()
    }

    pub(super) fn set_newest(&mut self, newest: Option<Summary>) {
        // A new backup ends this node's failures, whichever node has taken it.
        if newest.is_some() && newest != *self.newest.borrow() {
            self.errors.remove(&Step::Backup);
        }
        // Whoever waits for the backup must find it in the metrics too.
        self.report(newest.as_ref());
        self.newest.send_replace(newest);
    }

    pub(super) fn saw(&mut self, shelf: &Shelf) {
        let to = &self.schedule.to;
        self.proven_ms =
            shelf.newest_with(|found| found.is_proven).map(|(_, ms)| ms).or(self.proven_ms);
        let differed =
            shelf.newest_with(|found| found.differs).map(|(found, ms)| (found.dir.clone(), ms));
        self.differed = differed
            .or(self.differed.take())
            .filter(|(_, ms)| shelf.now_ms.abs_diff(*ms) < millis(DAY));
        self.listed.clear();

        if let Some((dir, ms)) = &self.differed {
            let summary = format!(
                "the backup of {} differed from the cluster, as {} describes",
                show_time(*ms),
                dir.join(DIFFERS)
            );
            let remedy = "a full backup replaces its chain; check the storage of the backups, and \
                          run `kontiki check`";
            self.listed.push(Problem::new(code::BACKUP_DIFFERS, Warning, summary, remedy));
        }

        if shelf.has_other_histories {
            let summary = format!(
                "{to} also holds backups of another cluster, or of this one before it was reverted"
            );
            let remedy = "if this cluster lacks data, restore them; otherwise remove them once you \
                          no longer need them";
            self.listed.push(Problem::new(code::BACKUP_LEFTOVERS, Note, summary, remedy));
        }

        if shelf.surplus_at(self.schedule.policy.kept(), shelf.now_ms) > SURPLUS_MAX {
            let summary = format!("{to} holds more chains than --backup-keep asks for");
            let remedy = "each full backup removes a quarter of the surplus; if you need those \
                          chains, correct the setting or the clock";
            self.listed.push(Problem::new(code::BACKUP_LEFTOVERS, Note, summary, remedy));
        }

        self.errors.remove(&Step::Listing);
        self.set_newest(shelf.newest().map(|(backup, _)| backup));
    }

    fn publish(&self) {
        self.report(self.newest.borrow().as_ref());
    }

    fn report(&self, newest: Option<&Summary>) {
        let Some((gauges, findings)) = &self.schedule.node else { return };
        let time = newest.and_then(Summary::time);
        let good = time.map_or("no good one is known".to_owned(), |time| {
            format!("the last good one is from {:.0}", timestamp(time))
        });
        let failed = self.errors.iter().filter_map(|(step, error)| {
            let summary = match step {
                Step::Backup => {
                    format!("the last scheduled backup has failed, and {good}: {error}")
                }
                Step::Listing if self.errors.contains_key(&Step::Backup) => return None,
                Step::Listing => format!("a node cannot list the scheduled backups: {error}"),
                Step::Proof => {
                    format!("a scheduled backup could not be compared with the cluster: {error}")
                }
                Step::Pruning => format!("expired backups could not be removed: {error}"),
            };
            // A bucket may forbid deletions on purpose.
            let severity = if *step == Step::Pruning { Note } else { Warning };
            Some(Problem::new(
                code::BACKUP_FAILED,
                severity,
                summary,
                "remove the cause, and the schedule tries again by itself",
            ))
        });
        gauges(self.schedule.policy.every, time);
        findings(
            failed.chain(self.listed.clone()).chain(self.schedule.policy.problems()).collect(),
            self.proven_ms.map(time_of),
        );
    }
}

impl Drop for Status {
    fn drop(&mut self) {
        if let Some((_, findings)) = &self.schedule.node {
            findings(Vec::new(), self.proven_ms.map(time_of));
        }
    }
}
