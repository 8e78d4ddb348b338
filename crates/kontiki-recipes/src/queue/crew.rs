//! Who works on a queue, as one worker sees it. Lane `n` is due to worker `n mod count`, in the order of their ids. Views may
//! differ for a moment: only the claim counts, and the store checks it. Makes no calls.

use kontiki_types::{Version, key};

use super::stored::{Keys, LANES};
use crate::mirror::Rows;

/// Who has claimed a lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Claim {
    Free,
    /// This worker, at this version.
    Own(Version),
    Other,
}

/// One lane, as one worker sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Seat {
    pub(super) claim: Claim,
    /// Whether it is among this worker's share.
    pub(super) is_due: bool,
}

/// The seats of all lanes; `None` if the worker is not in the crew.
pub(super) fn seats(keys: &Keys, id: &str, crew: &Rows) -> Option<Vec<Seat>> {
    let (first, own) = (keys.worker(""), keys.worker(id));
    let workers: Vec<_> = crew.range(first.clone()..key::prefix_end(&first)).map(|(key, _)| key).collect();
    let rank = workers.iter().position(|key| **key == own)?;
    let seat = |lane| {
        let claim = match crew.get(&keys.claim(lane)) {
            None => Claim::Free,
            Some((holder, version)) if holder == id.as_bytes() => Claim::Own(*version),
            Some(_) => Claim::Other,
        };
        Seat { claim, is_due: lane % workers.len() == rank }
    };
    Some((0..LANES).map(seat).collect())
}
