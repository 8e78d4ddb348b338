//! One worker's view of a queue's workers, and of their claims on lanes (the queue's shards) and jobs. This module does no I/O.
//!
//! Lane `n` is assigned to worker `n mod count`, with workers ordered by id. Workers may briefly disagree about the assignment.
//! That is safe, because a worker starts a lane's jobs only while it holds the lane's claim key.
//!
//! A worker that releases a lane claims the jobs that it still runs, in the same write. The lane's next holder waits only with
//! those jobs. A *legacy* worker, of Kontiki 0.1.11 or older, knows neither such claims nor delayed jobs.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kontiki_types::{Version, key};

use super::stored::{Keys, LANES, lane_in};
use crate::mirror::Rows;

/// Which worker has claimed a lane (a shard of the queue).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Claim {
    Free,
    /// This worker has claimed the lane. Contains the version of the claim key.
    Own(Version),
    Other,
}

/// The claim and assignment of one lane (queue shard), as one worker sees them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Assignment {
    pub(super) claim: Claim,
    /// Whether this worker should own the lane, regardless of which worker holds it.
    pub(super) is_due: bool,
    /// Whether a legacy worker holds the lane, or is about to claim it.
    pub(super) is_legacy: bool,
    /// The numbers of the jobs that former holders of the lane still run.
    pub(super) claimed_jobs: BTreeSet<u128>,
}

/// The workers of a queue, as one of them sees them.
#[derive(Default)]
pub(super) struct Crew {
    /// The state of every lane. Empty until the workers are known.
    pub(super) lanes: Vec<Assignment>,
    /// The numbers of the jobs that this worker has claimed, with the versions of the claim keys.
    pub(super) own_jobs: BTreeMap<u128, Version>,
    pub(super) has_legacy_worker: bool,
    /// Whether this worker moves the delayed jobs into their lanes.
    pub(super) promotes: bool,
}

impl Crew {
    /// Interprets the keys of all workers. Returns `None` if the worker `id` is not registered.
    pub(super) fn read(keys: &Keys, id: &str, rows: &Rows) -> Option<Self> {
        let below = |prefix: Bytes| rows.range(prefix.clone()..key::prefix_end(&prefix));
        let id_start = keys.worker("").len();
        let workers: Vec<_> = below(keys.worker("")).map(|(key, (value, _))| (&key[id_start..], value.is_empty())).collect();
        let rank = workers.iter().position(|(worker, _)| *worker == id.as_bytes())?;

        let assignment = |lane: usize| {
            let assignee = lane % workers.len();
            let (claim, is_legacy) = match rows.get(&keys.claim(lane)) {
                None => (Claim::Free, workers[assignee].1),
                Some((holder, version)) if holder == id.as_bytes() => (Claim::Own(*version), false),
                Some((holder, _)) => (Claim::Other, workers.contains(&(&holder[..], true))),
            };
            Assignment { claim, is_due: assignee == rank, is_legacy, claimed_jobs: BTreeSet::new() }
        };
        let mut crew = Self {
            lanes: (0..LANES).map(assignment).collect(),
            own_jobs: BTreeMap::new(),
            has_legacy_worker: workers.iter().any(|(_, is_legacy)| *is_legacy),
            promotes: workers.iter().position(|(_, is_legacy)| !is_legacy) == Some(rank),
        };

        for (key, (holder, version)) in below(keys.job_claims()) {
            let Some(number) = key.last_chunk().copied().map(u128::from_be_bytes) else { continue };
            crew.lanes[lane_in(number)].claimed_jobs.insert(number);
            if holder == id.as_bytes() {
                crew.own_jobs.insert(number, *version);
            }
        }
        Some(crew)
    }
}
