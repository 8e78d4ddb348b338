//! One worker's view of a queue's workers, and of their claims on lanes (the queue's shards). This module does no I/O.
//!
//! Lane `n` is assigned to worker `n mod count`, with workers ordered by id. Workers may briefly disagree about the assignment.
//! That is safe, because a worker can complete a lane's jobs only while it holds the lane's claim key, which the store checks.

use kontiki_types::{Version, key};

use super::stored::{Keys, LANES};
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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Assignment {
    pub(super) claim: Claim,
    /// Whether this worker should own the lane, regardless of which worker holds it.
    pub(super) is_due: bool,
}

/// Returns the state of every lane, or `None` if the worker is not registered.
pub(super) fn assignments(keys: &Keys, id: &str, crew: &Rows) -> Option<Vec<Assignment>> {
    let first = keys.worker("");
    let own = keys.worker(id);
    let workers: Vec<_> = crew.range(first.clone()..key::prefix_end(&first)).map(|(key, _)| key).collect();
    let rank = workers.iter().position(|key| **key == own)?;
    let assignment = |lane| {
        let claim = match crew.get(&keys.claim(lane)) {
            None => Claim::Free,
            Some((holder, version)) if holder == id.as_bytes() => Claim::Own(*version),
            Some(_) => Claim::Other,
        };
        Assignment { claim, is_due: lane % workers.len() == rank }
    };
    Some((0..LANES).map(assignment).collect())
}
