//! Decides in which lane a worker takes its next step, and with how many of its free slots. This module does no I/O, and knows
//! nothing that is needed for safety.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use kontiki_types::Version;
use tokio::time::Instant;

use super::step::{Step, Stepped};
use super::stored::{LANES, lane_of};

/// The maximum number of jobs that one step starts.
const STEP_SLOTS_MAX: usize = 128;
/// The rows that a step reads beyond its slots. They double while steps find rows that cannot start.
const SPARE_ROWS_MIN: usize = 4;
const SPARE_ROWS_MAX: usize = 128;
/// A lane whose jobs are due later is looked at this often, in case a clock has jumped or drifted.
const SLEEP_MAX: Duration = Duration::from_secs(60);

#[derive(Default)]
struct Lane {
    is_own: bool,
    is_stepping: bool,
    /// How many jobs may have become ready since the last step began.
    wanted: usize,
    wake_at: Option<Instant>,
    turn: Option<Version>,
    spare_rows: usize,
    busy: BTreeSet<Bytes>,
}

pub(super) struct Lanes {
    lanes: Vec<Lane>,
    /// The lanes that need a step and have none in progress, in FIFO order.
    waiting: VecDeque<usize>,
    concurrency: usize,
    /// The slots that neither a job nor a step holds.
    free: usize,
    steps: usize,
    /// The number of waiting lanes that may take a step without a slot.
    inspections: usize,
}

impl Lanes {
    pub(super) fn new(concurrency: usize) -> Self {
        let lanes = (0..LANES).map(|_| Lane::default()).collect();
        Self { lanes, waiting: VecDeque::new(), concurrency, free: concurrency, steps: 0, inspections: 0 }
    }

    /// Sets the worker's position among the workers, and their number. With `None`, it serves no lane.
    pub(super) fn assign(&mut self, rank: Option<(usize, usize)>) {
        for at in 0..LANES {
            let is_own = rank.is_some_and(|(rank, count)| at % count == rank);
            let lane = &mut self.lanes[at];
            if std::mem::replace(&mut lane.is_own, is_own) != is_own {
                (lane.wanted, lane.wake_at, lane.turn) = (0, None, None);
                self.waiting.retain(|waiting| *waiting != at);
                self.wake(at, 1);
            }
        }
    }

    /// Returns whether this worker does the chores of the whole queue.
    pub(super) fn is_first(&self) -> bool {
        self.lanes[0].is_own
    }

    /// Asks for a step in a lane, which may start this many more jobs.
    pub(super) fn wake(&mut self, at: usize, jobs: usize) {
        let lane = &mut self.lanes[at];
        if lane.is_own {
            if lane.wanted == 0 && !lane.is_stepping {
                self.waiting.push_back(at);
            }
            lane.wanted = (lane.wanted + jobs).clamp(1, STEP_SLOTS_MAX);
        }
    }

    pub(super) fn next_timer(&self) -> Option<Instant> {
        self.lanes.iter().filter_map(|lane| lane.wake_at).min()
    }

    pub(super) fn fire_timers(&mut self) {
        let now = Instant::now();
        for at in 0..LANES {
            if self.lanes[at].wake_at.take_if(|wake_at| *wake_at <= now).is_some() {
                self.wake(at, 1);
            }
        }
    }

    /// Lets the waiting lanes take a step even if all slots are busy, which shows how long their jobs have waited.
    pub(super) fn inspect(&mut self) {
        self.inspections = if self.free == 0 && self.steps == 0 { self.waiting.len() } else { 0 };
    }

    pub(super) fn begin_step(&mut self) -> Option<Step> {
        let at = *self.waiting.front()?;
        let lane = &mut self.lanes[at];
        // A step costs about the same for one job as for many, so a backlog waits for the slots of the steps in progress.
        let worthwhile = if self.steps == 0 { 1 } else { lane.wanted.min(self.concurrency.div_ceil(3)) };
        if self.free < worthwhile && self.inspections == 0 {
            return None;
        }

        let slots = std::mem::take(&mut lane.wanted).min(self.free);
        (lane.is_stepping, lane.wake_at) = (true, None);
        self.waiting.pop_front();
        self.inspections = self.inspections.saturating_sub(1);
        self.free -= slots;
        self.steps += 1;
        Some(Step { lane: at, turn: lane.turn, slots, spare_rows: lane.spare_rows.max(SPARE_ROWS_MIN), busy: lane.busy.clone() })
    }

    pub(super) fn end_step(&mut self, step: &Step, stepped: &Stepped<'_>) {
        let unused = step.slots - stepped.started.len();
        self.free += unused;
        self.steps -= 1;

        let lane = &mut self.lanes[step.lane];
        lane.is_stepping = false;
        lane.turn = stepped.turn;
        lane.busy.extend(stepped.started.iter().map(|started| started.stored.job.order_key.clone()));
        lane.spare_rows = if stepped.has_more && unused > 0 { (2 * step.spare_rows).min(SPARE_ROWS_MAX) } else { 0 };
        lane.wake_at = stepped.wait.map(|wait| Instant::now() + wait.min(SLEEP_MAX));

        let wanted = std::mem::take(&mut lane.wanted) + if stepped.has_more { STEP_SLOTS_MAX } else { 0 };
        if wanted > 0 {
            self.wake(step.lane, wanted);
        }
    }

    pub(super) fn end_run(&mut self, order_key: &Bytes) {
        let at = lane_of(order_key);
        self.free += 1;
        self.lanes[at].busy.remove(order_key);
        self.wake(at, 1);
    }
}
