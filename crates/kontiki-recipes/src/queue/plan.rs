//! Decides one step in a lane: which jobs are filed, which start, and where the hints move. This module does no I/O.
//!
//! **Invariant:** an order key with filed jobs has a hint that is no later than its first job may start, unless that job is dead. The
//! hint of a running job stays due. A worker that ends an attempt therefore changes only the job's row, and a later step moves the hint.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use kontiki_client::WriteBatch;
use kontiki_types::Version;
use tokio::sync::SemaphorePermit;
use tokio::time::Instant;

use super::context::Context;
use super::job::JobFailure;
use super::policy::Failed;
use super::stored::{Place, Slot, State, Stored};

/// The interval at which a job is looked at while another worker runs it, or while it waits for another suspect.
const POLL_MS: u64 = 500;
/// A step starts no further job once it writes this much. The rest of a request's limit is for the last job and the keys.
const WRITE_BYTES_MAX: usize = 1024 * 1024;
const LOST: &str = "the worker crashed or lost its lease while it ran the job";

pub(super) struct Hint {
    pub(super) key: Bytes,
    pub(super) version: Version,
    pub(super) at_ms: u64,
    pub(super) order_key: Bytes,
}

/// What has become of the worker that a job's row names.
#[derive(Clone, Copy)]
pub(super) enum Fate {
    Alive,
    Stopped,
    Lost,
}

/// What a step knows about the order keys that it may touch.
pub(super) struct Lines {
    /// A job counts as due only if it was due at this instant, before the inboxes were read. Later pushes are due after it.
    pub(super) began: Instant,
    /// The place and version of each one's first filed job.
    pub(super) firsts: BTreeMap<Bytes, (Place, Version)>,
    /// The first jobs that may be due, for as many hints as the step can use.
    pub(super) jobs: BTreeMap<Bytes, Stored>,
    pub(super) workers: BTreeMap<String, Fate>,
}

/// A job whose row records an attempt by this worker.
pub(super) struct Started<'a> {
    pub(super) stored: Stored,
    _suspect: Option<SemaphorePermit<'a>>,
}

/// The write of a step, and what follows from it.
pub(super) struct Plan<'a> {
    pub(super) batch: WriteBatch,
    pub(super) started: Vec<Started<'a>>,
    pub(super) failed: Vec<Failed>,
    /// Whether the step has left work that it has seen.
    pub(super) has_more: bool,
}

/// The step can start no further job.
struct Full;

pub(super) struct Planner<'a, 'b> {
    context: &'a Context<'a>,
    /// The order keys of which this worker runs a job.
    busy: &'b BTreeSet<Bytes>,
    slots: usize,
    lines: Lines,
    /// The order keys that already have the right hint, so that any others can go.
    hinted: BTreeSet<Bytes>,
    new_hints: BTreeSet<Bytes>,
    old_hints: Vec<Hint>,
    size_bytes: usize,
    plan: Plan<'a>,
}

impl<'a, 'b> Planner<'a, 'b> {
    pub(super) fn new(context: &'a Context<'a>, busy: &'b BTreeSet<Bytes>, slots: usize, lines: Lines) -> Self {
        let plan = Plan { batch: WriteBatch::new(), started: Vec::new(), failed: Vec::new(), has_more: false };
        let (hinted, new_hints) = Default::default();
        Self { context, busy, slots, lines, hinted, new_hints, old_hints: Vec::new(), size_bytes: 0, plan }
    }

    /// Handles the start of a lane's inboxes and its due hints, oldest first. `is_cut` says that the inboxes may hold more.
    pub(super) fn plan(mut self, inboxes: Vec<Stored>, is_cut: bool, hints: Vec<Hint>) -> Plan<'a> {
        let (scheduled, pushed): (Vec<_>, Vec<_>) =
            inboxes.into_iter().partition(|job| matches!(job.slot, Slot::Scheduled { .. }));
        scheduled.into_iter().for_each(|job| self.file(&job));

        // A filed job must not overtake one that is still in an inbox.
        let unread =
            if is_cut { pushed.last().map_or(Place::waiting(0, 0), place_of) } else { Place::waiting(u64::MAX, u128::MAX) };
        let mut pushed = pushed.into_iter().peekable();
        let mut hints = hints.into_iter().peekable();
        loop {
            let unfiled = pushed.peek().map(place_of);
            let handled = if let Some(hint) = hints.next_if(|hint| unfiled.is_none_or(|next| hint.at_ms <= next.due_ms)) {
                self.follow(hint, unfiled.unwrap_or(unread))
            } else if let Some(job) = pushed.next() {
                self.take_in(job)
            } else {
                break;
            };
            if handled.is_err() {
                self.plan.has_more = true;
                break;
            }
        }
        self.finish()
    }

    /// Starts a job from the inbox if it is the first of its order key, and files it otherwise.
    fn take_in(&mut self, job: Stored) -> Result<(), Full> {
        if self.is_first(&job) && !self.busy.contains(&job.job.order_key) {
            return self.start(job, None);
        }
        self.file(&job);
        Ok(())
    }

    fn is_first(&self, job: &Stored) -> bool {
        self.lines.firsts.get(&job.job.order_key).is_none_or(|(first, _)| place_of(job) < *first)
    }

    fn file(&mut self, job: &Stored) {
        if self.is_first(job) {
            self.lines.firsts.insert(job.job.order_key.clone(), (place_of(job), job.version));
            self.wake_at(job.due_ms, &job.job.order_key);
        }
        self.store(job, place_of(job), &State::Waiting { pause_ms: 0 });
    }

    /// Looks at the first job of a hint's order key. Jobs from the place `unfiled` on may still be in the inboxes.
    fn follow(&mut self, hint: Hint, unfiled: Place) -> Result<(), Full> {
        let order_key = hint.order_key.clone();
        let is_used_up = match self.lines.firsts.get(&order_key).copied() {
            _ if self.hinted.contains(&order_key) => true,
            _ if self.busy.contains(&order_key) => false,
            None => true,
            Some((first, version))
                if first > unfiled || !self.context.clock.had_reached(first.due_ms, version, self.lines.began) =>
            {
                self.wake_at(first.due_ms, &order_key);
                true
            }
            Some(_) => {
                let job = self.lines.jobs.remove(&order_key).filter(|_| self.size_bytes < WRITE_BYTES_MAX);
                let is_used_up = job.map_or(Ok(false), |job| self.advance(job))?;
                self.plan.has_more |= !is_used_up;
                is_used_up
            }
        };

        self.hinted.insert(order_key);
        if is_used_up {
            self.old_hints.push(hint);
        }
        Ok(())
    }

    /// Does what the first row of an order key calls for. Returns `false` if the next step must look at the row again.
    fn advance(&mut self, mut job: Stored) -> Result<bool, Full> {
        let context = self.context;
        let order_key = job.job.order_key.clone();
        match &job.state {
            State::Blocking => {}
            State::Waiting { .. } if !context.clock.had_reached(job.due_ms, job.version, self.lines.began) => {
                self.wake_at(job.due_ms, &order_key)
            }
            State::Waiting { .. } if !context.policy.suspects(&job) => self.start(job, None)?,
            State::Waiting { .. } => match context.suspects.try_acquire() {
                Ok(permit) => self.start(job, Some(permit))?,
                Err(_) => self.wake_at(context.clock.now_ms() + POLL_MS, &order_key),
            },
            State::Running { worker } => match self.lines.workers.get(worker).copied().unwrap_or(Fate::Alive) {
                Fate::Alive => self.wake_at(context.clock.now_ms() + POLL_MS, &order_key),
                Fate::Stopped => {
                    self.store(&job, Place::started(job.job.number), &State::Waiting { pause_ms: 0 });
                    return Ok(false);
                }
                Fate::Lost => {
                    job.losses = job.losses.saturating_add(1);
                    self.size_bytes += job.job.body.len();
                    let (batch, failed) = context.policy.fail(context.keys, job, JobFailure::plain(LOST.to_owned()));
                    self.add(batch);
                    self.plan.failed.push(failed);
                    return Ok(false);
                }
            },
        }
        Ok(true)
    }

    fn start(&mut self, job: Stored, suspect: Option<SemaphorePermit<'a>>) -> Result<(), Full> {
        self.context.reporter.waited(Duration::from_millis(self.context.clock.now_ms().saturating_sub(job.due_ms)));
        if self.plan.started.len() == self.slots || self.size_bytes >= WRITE_BYTES_MAX {
            return Err(Full);
        }

        let order_key = &job.job.order_key;
        let place = Place::started(job.job.number);
        let state = State::Running { worker: self.context.id.clone() };
        let key = self.store(&job, place, &state);
        self.lines.firsts.insert(order_key.clone(), (place, job.version));
        self.wake_at(job.due_ms.min(job.version.ms()).max(1), order_key);
        self.plan.started.push(Started { stored: Stored { key, state, ..job }, _suspect: suspect });
        Ok(())
    }

    /// Moves a job's row to a place, unless it has been changed or deleted. Returns its new key.
    fn store(&mut self, job: &Stored, place: Place, state: &State) -> Bytes {
        let key = self.context.keys.filed(&job.job.order_key, place);
        let value = job.filed_value(state);
        self.size_bytes += value.len();

        let batch = job.unchanged().put(key.clone(), value);
        self.add(if key == job.key { batch } else { batch.delete(job.key.clone()) });
        key
    }

    fn wake_at(&mut self, at_ms: u64, order_key: &Bytes) {
        self.new_hints.insert(self.context.keys.hint(at_ms, order_key));
        self.hinted.insert(order_key.clone());
    }

    fn add(&mut self, batch: WriteBatch) {
        self.plan.batch = std::mem::take(&mut self.plan.batch).and(batch);
    }

    fn finish(self) -> Plan<'a> {
        let mut batch = self.plan.batch;
        for hint in self.old_hints.into_iter().filter(|hint| !self.new_hints.contains(&hint.key)) {
            // Others write this hint without taking the lane's turn.
            if hint.at_ms == 0 {
                batch = batch.if_version(hint.key.clone(), hint.version);
            }
            batch = batch.delete(hint.key);
        }
        Plan { batch: self.new_hints.into_iter().fold(batch, |batch, key| batch.put(key, "")), ..self.plan }
    }
}

fn place_of(unfiled: &Stored) -> Place {
    Place::waiting(unfiled.due_ms, unfiled.job.number)
}
