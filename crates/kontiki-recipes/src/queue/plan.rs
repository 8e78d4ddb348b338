//! Decides one step in a lane: which jobs start, which are filed, and where the hints move. This
//! module does no I/O.
//!
//! **Invariant:** a line has a hint that is no later than its first job may start, unless that job
//! is dead. Any other write that changes the front of a line therefore adds a hint with the time 0,
//! which the next step moves. A needless hint does no harm.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use kontiki_client::WriteBatch;
use kontiki_types::Row;
use tokio::sync::SemaphorePermit;
use tokio::time::Instant;

use super::context::Context;
use super::run::Started;
use super::stored::{NEVER, Place, SCHEDULED_BIT, Stored};

/// The interval at which a job is looked at while another worker runs it, or while it waits for
/// another suspect.
pub(super) const POLL_MS: u64 = 500;
/// A step moves no further job once it writes this much. The rest of a request's limit is for the
/// last job and the keys.
const WRITE_BYTES_MAX: usize = 1024 * 1024;

/// What a step has read of one order key.
#[derive(Default)]
pub(super) struct Seen {
    /// Its jobs in the inboxes, in the order of their places.
    pub(super) inbox: VecDeque<Stored>,
    /// Its due hints with their times, oldest first.
    pub(super) hints: Vec<(u64, Row)>,
}

pub(super) struct Plan<'a> {
    context: &'a Context<'a>,
    /// A job counts as due only if it was due at this instant, before the inboxes were read. Later
    /// pushes are due after it.
    began: Instant,
    /// The jobs that the step has not read from the inboxes come after this place, so no job that
    /// comes after it may start.
    horizon: Option<Place>,
    pub(super) seen: BTreeMap<Bytes, Seen>,
    pub(super) started: Vec<Started<'a>>,
    batch: WriteBatch,
    size_bytes: usize,
    old_hints: Vec<(u64, Row)>,
    new_hints: BTreeSet<Bytes>,
}

impl<'a> Plan<'a> {
    pub(super) fn new(
        context: &'a Context<'a>,
        began: Instant,
        mut inboxes: Vec<Stored>,
        horizon: Option<Place>,
    ) -> Self {
        inboxes.sort_by_key(|stored| stored.place);
        let mut seen = BTreeMap::<Bytes, Seen>::new();
        for stored in inboxes {
            seen.entry(stored.job.order_key.clone()).or_default().inbox.push_back(stored);
        }

        let (started, batch, size_bytes, old_hints, new_hints) = Default::default();
        Self { context, began, horizon, seen, started, batch, size_bytes, old_hints, new_hints }
    }

    pub(super) fn is_full(&self) -> bool {
        self.size_bytes >= WRITE_BYTES_MAX
    }

    fn may_start(&self, stored: &Stored) -> bool {
        self.horizon.is_none_or(|horizon| stored.place <= horizon)
            && self.context.clock.had_reached(stored.due_ms(), stored.version, self.began)
    }

    /// Returns the order keys that may have a job to start, oldest first, each with the place that
    /// says so.
    pub(super) fn candidates(&self, busy: &BTreeSet<Bytes>) -> Vec<(Place, Bytes)> {
        let mut candidates = Vec::new();
        for (order_key, seen) in
            self.seen.iter().filter(|(order_key, _)| !busy.contains(*order_key))
        {
            let pushed = seen
                .inbox
                .front()
                .filter(|stored| self.may_start(stored))
                .map(|stored| stored.place);
            let hinted =
                seen.hints.first().map(|(at_ms, _)| Place { due_ms: *at_ms, number: u128::MAX });
            let hinted =
                hinted.filter(|place| self.horizon.is_none_or(|horizon| *place <= horizon));
            candidates.extend(
                pushed.into_iter().chain(hinted).min().map(|place| (place, order_key.clone())),
            );
        }
        candidates.sort_unstable();
        candidates
    }

    /// Starts the first job of a candidate if it may, and otherwise files the candidate's jobs.
    /// `filed` is the first of its line.
    pub(super) fn look_at(
        &mut self,
        order_key: &Bytes,
        filed: Option<&Stored>,
        slot: SemaphorePermit<'a>,
    ) {
        let Context { policy, clock, suspects, keys, .. } = self.context;
        let mut seen = self.seen.remove(order_key).unwrap_or_default();
        let mut wake_ms = filed.filter(|filed| filed.pause_ms != NEVER).map(Stored::due_ms);
        let first = filed.into_iter().chain(seen.inbox.front()).min_by_key(|stored| stored.place);

        match first.filter(|first| self.may_start(first)) {
            None => self.file(seen.inbox.drain(..)),
            Some(first) => match policy.suspects(first).then(|| suspects.try_acquire()).transpose()
            {
                Ok(suspect) => {
                    // The hint of a started job stays due, for its successor.
                    wake_ms = wake_ms.map(|due_ms| {
                        if Some(first) == filed { due_ms.min(first.version.ms()) } else { due_ms }
                    });
                    self.context.reporter.waited_since(first.due_ms(), clock);
                    let key = self.move_to(first, keys.running(&first.job, &self.context.id));
                    self.started.push(Started {
                        stored: Stored { key, ..first.clone() },
                        slot,
                        suspect,
                    });
                }
                Err(_) => {
                    wake_ms = Some(clock.now_ms() + POLL_MS);
                    self.file(seen.inbox.drain(..));
                }
            },
        }

        self.new_hints.extend(
            wake_ms.filter(|_| !seen.hints.is_empty()).map(|at_ms| keys.hint(at_ms, order_key)),
        );
        self.old_hints.append(&mut seen.hints);
        self.seen.insert(order_key.clone(), seen);
    }

    /// Moves jobs of one order key from the inboxes to its line.
    fn file(&mut self, jobs: impl Iterator<Item = Stored>) {
        let keys = &self.context.keys;
        for (position, stored) in jobs.enumerate() {
            if self.is_full() {
                return;
            }
            self.move_to(&stored, keys.filed(&stored.job.order_key, stored.place));
            self.new_hints
                .extend((position == 0).then(|| keys.hint(stored.due_ms(), &stored.job.order_key)));
        }
    }

    fn move_to(&mut self, stored: &Stored, key: Bytes) -> Bytes {
        let value = stored.filed_value(0);
        self.size_bytes += 4 * key.len() + value.len();
        self.batch = std::mem::take(&mut self.batch).and(stored.removal()).put(key.clone(), value);
        key
    }

    /// Returns the step's write. It files the scheduled jobs, and with `files_all` also the others
    /// that have not started.
    pub(super) fn finish(&mut self, files_all: bool) -> WriteBatch {
        let started: BTreeSet<u128> =
            self.started.iter().map(|started| started.stored.job.number).collect();
        let must_file =
            |number: u128| (files_all || number & SCHEDULED_BIT != 0) && !started.contains(&number);
        for seen in std::mem::take(&mut self.seen).into_values() {
            self.file(seen.inbox.into_iter().filter(|stored| must_file(stored.job.number)));
            self.old_hints.extend(seen.hints.into_iter().skip(1));
        }

        let mut batch = std::mem::take(&mut self.batch);
        for (_, hint) in
            self.old_hints.drain(..).filter(|(_, hint)| !self.new_hints.contains(&hint.key))
        {
            batch = batch.if_version(hint.key.clone(), hint.version).delete(hint.key);
        }
        self.new_hints.iter().fold(batch, |batch, hint| batch.put(hint.clone(), ""))
    }
}
