//! Decides one step in a shard: which jobs start, which are deferred, and where the timers move.
//! This module does no I/O.
//!
//! A job that cannot start yet may be deferred, that is, moved from the inbox to the wait list of
//! its order key. A timer is a row that names a wait list and a time, so that a step need not read
//! all wait lists.
//!
//! **Invariant:** a wait list has a timer that is no later than its first job may start, unless
//! that job is dead. Any other write that changes the front of a wait list therefore adds a timer
//! with the time 0, which the next step moves. A needless timer does no harm.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::take;

use bytes::Bytes;
use kontiki_client::WriteBatch;
use kontiki_types::Row;
use tokio::time::Instant;

use super::clock::Clock;
use super::stored::{Keys, NEVER, Position, SCHEDULED_BIT, Stored};

/// The interval at which a job is looked at while another worker runs it, or while it is not
/// admitted.
pub(super) const POLL_MS: u64 = 500;
/// A step moves no further job once it writes this much. The rest of a request's limit is for the
/// last job and the keys.
const WRITE_BYTES_MAX: usize = 1024 * 1024;

/// What a step has read of one order key.
#[derive(Default)]
struct Group {
    /// Its jobs in the inboxes, in the order of their positions.
    inbox: VecDeque<Stored>,
    /// Its due timers with their times, oldest first.
    timers: Vec<(u64, Row)>,
}

pub(super) struct Plan<'a> {
    keys: &'a Keys,
    worker: &'a str,
    clock: &'a Clock,
    /// A job counts as due only if it was due at this instant, before the inboxes were read. Later
    /// pushes are due after it.
    began: Instant,
    /// The jobs that the step has not read from the inboxes come after this position, so no job
    /// that comes after it may start.
    watermark: Option<Position>,
    groups: BTreeMap<Bytes, Group>,
    batch: WriteBatch,
    size_bytes: usize,
    old_timers: Vec<(u64, Row)>,
    new_timers: BTreeSet<Bytes>,
}

impl<'a> Plan<'a> {
    pub(super) fn new(
        keys: &'a Keys,
        worker: &'a str,
        clock: &'a Clock,
        began: Instant,
        mut inboxes: Vec<Stored>,
        watermark: Option<Position>,
    ) -> Self {
        inboxes.sort_by_key(|stored| stored.position);
        let mut groups = BTreeMap::<Bytes, Group>::new();
        for stored in inboxes {
            groups.entry(stored.job.order_key.clone()).or_default().inbox.push_back(stored);
        }

        let (batch, size_bytes, old_timers, new_timers) = Default::default();
        Self {
            keys,
            worker,
            clock,
            began,
            watermark,
            groups,
            batch,
            size_bytes,
            old_timers,
            new_timers,
        }
    }

    /// Adds a timer that is due. Timers must be added in the order of their times.
    pub(super) fn add_timer(&mut self, order_key: Bytes, at_ms: u64, row: Row) {
        self.groups.entry(order_key).or_default().timers.push((at_ms, row));
    }

    pub(super) fn order_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.groups.keys()
    }

    pub(super) fn is_full(&self) -> bool {
        self.size_bytes >= WRITE_BYTES_MAX
    }

    fn is_within_watermark(&self, position: Position) -> bool {
        self.watermark.is_none_or(|watermark| position <= watermark)
    }

    fn may_start(&self, stored: &Stored) -> bool {
        self.is_within_watermark(stored.position)
            && self.clock.had_reached(stored.due_ms(), stored.version, self.began)
    }

    /// Returns the order keys that may have a job to start, oldest first, each with the position
    /// that says so.
    pub(super) fn candidates(&self, busy: &BTreeSet<Bytes>) -> Vec<(Position, Bytes)> {
        let mut candidates = Vec::new();
        for (order_key, group) in &self.groups {
            let pushed = group.inbox.front().filter(|stored| self.may_start(stored));
            let by_timer = group
                .timers
                .first()
                .map(|(at_ms, _)| Position { due_ms: *at_ms, number: u128::MAX })
                .filter(|position| self.is_within_watermark(*position));
            let oldest = pushed.map(|stored| stored.position).into_iter().chain(by_timer).min();
            if let Some(position) = oldest.filter(|_| !busy.contains(order_key)) {
                candidates.push((position, order_key.clone()));
            }
        }
        candidates.sort_unstable();
        candidates
    }

    /// Starts the first job of a candidate if it may and `admits` it, and returns it with its new
    /// key. Otherwise defers the candidate's jobs. `deferred` is the first job of its wait list.
    pub(super) fn decide(
        &mut self,
        order_key: &Bytes,
        deferred: Option<&Stored>,
        admits: impl FnOnce(&Stored) -> bool,
    ) -> Option<Stored> {
        if self.is_full() {
            return None;
        }

        let Group { mut inbox, mut timers } = self.groups.remove(order_key).unwrap_or_default();
        let mut wake_ms =
            deferred.filter(|deferred| deferred.pause_ms != NEVER).map(Stored::due_ms);
        let first = deferred.into_iter().chain(inbox.front()).min_by_key(|stored| stored.position);
        let due = first.filter(|first| self.may_start(first));
        let is_due = due.is_some();

        let started = due.filter(|first| admits(first)).cloned().map(|first| {
            if Some(&first) == deferred {
                // The timer of a started job stays due, for its successor.
                wake_ms = wake_ms.map(|due_ms| due_ms.min(first.version.ms()));
            } else {
                inbox.pop_front();
            }
            self.start(first)
        });
        if started.is_none() {
            if is_due {
                wake_ms = Some(self.clock.now_ms() + POLL_MS);
            }
            self.defer(inbox.drain(..));
        }

        if let Some(at_ms) = wake_ms.filter(|_| !timers.is_empty()) {
            self.new_timers.insert(self.keys.timer(at_ms, order_key));
        }
        self.old_timers.append(&mut timers);
        self.groups.insert(order_key.clone(), Group { inbox, timers });
        started
    }

    fn start(&mut self, stored: Stored) -> Stored {
        let key = self.keys.running(&stored.job, self.worker);
        let value = stored.deferred_value(0);
        let write = self.keys.unindexing(&stored).put(key.clone(), value.clone());
        self.replace(&stored, value.len(), write);
        Stored { key, ..stored }
    }

    /// Moves jobs of one order key from the inboxes to its wait list.
    fn defer(&mut self, jobs: impl Iterator<Item = Stored>) {
        for (count, stored) in jobs.enumerate() {
            if self.is_full() {
                return;
            }
            let value = stored.deferred_value(0);
            let order_key = &stored.job.order_key;
            self.replace(
                &stored,
                value.len(),
                self.keys.deferral(order_key, stored.position, value),
            );
            if count == 0 {
                self.new_timers.insert(self.keys.timer(stored.due_ms(), order_key));
            }
        }
    }

    /// Replaces a job's row with what a batch writes.
    fn replace(&mut self, stored: &Stored, value_bytes: usize, write: WriteBatch) {
        self.size_bytes += 5 * (stored.key.len() + stored.job.order_key.len()) + value_bytes;
        self.batch = take(&mut self.batch).and(stored.removal()).and(write);
    }

    /// Returns the step's write. It defers the scheduled jobs, and with `defers_all` also the
    /// others that have not started.
    pub(super) fn finish(&mut self, defers_all: bool) -> WriteBatch {
        let must_defer = |stored: &Stored| defers_all || stored.job.number & SCHEDULED_BIT != 0;
        for group in take(&mut self.groups).into_values() {
            self.defer(group.inbox.into_iter().filter(must_defer));
            self.old_timers.extend(group.timers.into_iter().skip(1));
        }

        let mut batch = take(&mut self.batch);
        for (_, timer) in take(&mut self.old_timers) {
            if !self.new_timers.contains(&timer.key) {
                batch = batch.if_version(timer.key.clone(), timer.version).delete(timer.key);
            }
        }
        self.new_timers.iter().fold(batch, |batch, timer| batch.put(timer.clone(), ""))
    }
}

#[cfg(test)]
mod tests;
