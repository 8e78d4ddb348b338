//! Decides which lanes (queue shards) a worker holds, and what it reads and runs next. This module does no I/O.
//!
//! **Invariant:** the worker has a claim on the lane of each job that it runs, or on the job itself.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kontiki_client::{Lease, WriteBatch};
use kontiki_types::{Error, Version};

use super::assignment::{Claim, Crew};
use super::lane::{Lane, Next};
use super::run::lanes_lost;
use super::stored::{Keys, LANES, lane_in};

/// The memory in which a worker remembers the jobs that cannot run yet. Beyond it, each lane has only its window.
const BACKLOG_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The maximum number of jobs that a worker claims. One write must be able to release them, together with all lanes.
const JOB_CLAIMS_MAX: usize = 900;

/// A lane, and the version of this worker's claim on it. Results that belong to an earlier claim are ignored.
pub(super) type Claimed = (usize, Version);

/// The state of a worker, for the lifetime of one lease.
pub(super) struct Scheduler {
    keys: Keys,
    lease: Lease,
    pub(super) id: String,
    pub(super) crew: Crew,
    lanes: BTreeMap<usize, Lane>,
    /// For each lane, the version of the last claim that this worker gave up. The worker starts no job under that claim again.
    left: [Version; LANES],
    /// The numbers of the running jobs, including those of lanes that the worker has given up.
    running: BTreeSet<u128>,
    has_reported_backlog: bool,
}

impl Scheduler {
    pub(super) fn new(keys: Keys, lease: Lease) -> Self {
        Self {
            keys,
            id: lease.id().to_string(),
            lease,
            crew: Crew::default(),
            lanes: BTreeMap::new(),
            left: [Version::ZERO; LANES],
            running: BTreeSet::new(),
            has_reported_backlog: false,
        }
    }

    /// Starts serving the lanes that this worker has claimed, and gives up those that are now assigned to another worker.
    pub(super) fn take_and_leave_lanes(&mut self) -> Result<(), Error> {
        for (at, assignment) in self.crew.lanes.iter().enumerate() {
            if assignment.is_legacy && assignment.claimed_jobs.iter().any(|number| self.running.contains(number)) {
                return Err(lanes_lost("a worker of an older release has taken the lane of a running job"));
            }

            if let Claim::Own(claim) = assignment.claim
                && claim > self.left[at]
            {
                self.lanes.entry(at).or_insert_with(|| Lane::new(claim, self.keys.lane(at), assignment.claimed_jobs.clone()));
            }
            let Some(lane) = self.lanes.get_mut(&at) else { continue };
            let claim = lane.claim;
            if assignment.claim != Claim::Own(claim) {
                return Err(lanes_lost("a claim has ended"));
            }

            lane.unpark(&assignment.claimed_jobs);
            if !assignment.is_due && self.may_leave(at) {
                self.left[at] = claim;
                self.lanes.remove(&at);
            }
        }
        Ok(())
    }

    /// Returns whether a lane can move now. If not, it starts no further job, so that it can move when its jobs have ended.
    fn may_leave(&self, at: usize) -> bool {
        if self.running_in(at).next().is_none() {
            return !self.crew.has_legacy_worker || self.crew.lanes[at].claimed_jobs.is_empty();
        }

        let is_leaving = |lane| lane == at || !self.lanes.contains_key(&lane);
        let to_claim = self.running.iter().filter(|job| is_leaving(lane_in(**job)) && !self.crew.own_jobs.contains_key(*job));
        !self.crew.has_legacy_worker && self.crew.own_jobs.len() + to_claim.count() <= JOB_CLAIMS_MAX
    }

    fn running_in(&self, at: usize) -> impl Iterator<Item = u128> {
        self.running.iter().copied().filter(move |number| lane_in(*number) == at)
    }

    /// Returns the batch that claims the free lanes assigned to this worker, exchanges the claims on the lanes that it gave up
    /// for claims on their running jobs, and releases the jobs that have ended.
    pub(super) fn claims_to_write(&self) -> Option<WriteBatch> {
        let claim = |batch: WriteBatch, key: Bytes| batch.put_with(&self.lease, key, self.id.clone());
        let release = |batch: WriteBatch, key: Bytes, version| batch.if_version(key.clone(), version).delete(key);

        let mut batch = WriteBatch::new();
        for (at, assignment) in self.crew.lanes.iter().enumerate() {
            match assignment.claim {
                Claim::Free if assignment.is_due => batch = claim(batch.if_absent(self.keys.claim(at)), self.keys.claim(at)),
                Claim::Own(version) if version == self.left[at] => {
                    batch = release(batch, self.keys.claim(at), version);
                    batch = self.running_in(at).map(|number| self.keys.job_claim(number)).fold(batch, claim);
                }
                _ => {}
            }
        }

        let ended = self.crew.own_jobs.iter().filter(|(number, _)| !self.running.contains(*number));
        for (number, version) in ended.take(JOB_CLAIMS_MAX) {
            batch = release(batch, self.keys.job_claim(*number), *version);
        }
        (!batch.is_empty()).then_some(batch)
    }

    /// Starts the reads that are needed. Call it after [`Scheduler::begin_run`], which shows the lanes that lack work.
    pub(super) fn begin_reads(&mut self) -> Vec<(Claimed, Bytes)> {
        let may_grow = self.lanes.values().map(Lane::backlog_bytes).sum::<usize>() < BACKLOG_BYTES_MAX;
        if !may_grow && !std::mem::replace(&mut self.has_reported_backlog, true) {
            tracing::warn!(
                limit_bytes = BACKLOG_BYTES_MAX,
                "a worker cannot remember more waiting jobs, so they may hold up other order keys; add workers, or push fewer"
            );
        }

        let kept = self.lanes.iter_mut().filter(|(at, _)| self.crew.lanes[**at].is_due);
        kept.filter_map(|(at, lane)| Some(((*at, lane.claim), lane.begin_read(may_grow)?))).collect()
    }

    /// Takes the oldest runnable job from the lanes that are still assigned to this worker.
    pub(super) fn begin_run(&mut self) -> Option<(Claimed, Next)> {
        let kept = self.lanes.iter_mut().filter(|(at, _)| self.crew.lanes[**at].is_due);
        let (_, at, lane) = kept.filter_map(|(at, lane)| Some((lane.oldest_ready()?, *at, lane))).min_by_key(|ready| ready.0)?;
        let next = lane.begin_run()?;
        self.running.insert(next.number);
        Some(((at, lane.claim), next))
    }

    pub(super) fn end_run(&mut self, number: u128) {
        self.running.remove(&number);
    }

    pub(super) fn pushed(&mut self, key: &[u8]) {
        if let Some(lane) = self.keys.lane_at(key).and_then(|at| self.lanes.get_mut(&at)) {
            lane.has_more = true;
        }
    }

    pub(super) fn change(&mut self, (at, claim): Claimed, change: impl FnOnce(&mut Lane)) {
        if let Some(lane) = self.lanes.get_mut(&at).filter(|lane| lane.claim == claim) {
            change(lane);
        }
    }
}
