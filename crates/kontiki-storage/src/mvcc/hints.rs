//! What a replica remembers so that its reads need not visit every key: the runs of deleted keys
//! (`gaps`), and the keys of the latest writes (`journal`). Readers and the state machine share
//! both.
//!
//! ```text
//!   apply   write the batch ──► follow: append to the journal, take its puts out of the gaps ──► publish the clock
//!   scan    note the journal's position ──► open a cursor ──► learn: add the gaps found, less the keys journaled since
//! ```
//!
//! A batch that a scan's cursor does not see is followed after the scan has noted its position. So
//! either `learn` finds the batch in the journal, or `follow` finds the scan's gaps.
//!
//! **Invariant:** every key in a gap is absent at version [`Gap::newest`], and no published batch
//! has a newer record of it above the GC horizon. So no result depends on which gaps a replica
//! knows, and any of them may be forgotten.

use std::iter;
use std::sync::Arc;

use kontiki_types::limits::GAPS_MAX;
use kontiki_types::{KeyRange, Version};
use parking_lot::RwLock;

use super::gaps::{Direction, Gap, Gaps, TOMBSTONES_KEPT};
use super::journal::{Chunk, Journal, Position};
use crate::engine::{Batch, CacheBudget, Change};
use crate::{record, schema, simulation};

/// The number of gaps at the end of a chain that a new shortcut leaves out. In a queue they have
/// the newest tombstones, which would make the shortcut useless to readers that are slightly
/// behind.
const SHORTCUT_MARGIN: usize = 16;
/// For a new run of at least so many tombstones, the percentage of the gaps' memory that may be in
/// use. Short runs thus never displace longer ones. A single deleted key is stepped over, which
/// takes less time than a seek.
const ADMISSION: [(usize, usize); 2] = [(2, 20), (8, 50)];
/// The percentage of the gaps' memory above which an apply evicts short runs.
const TRIM_PERCENT: usize = 25;

/// The gaps and the journal of one replica.
pub(crate) struct Hints {
    known: RwLock<Known>,
    budget: Arc<CacheBudget>,
}

#[derive(Default)]
struct Known {
    journal: Journal,
    gaps: Gaps,
    /// Gaps that each cover a long chain, so that the time to find the end of a run does not grow
    /// with its length.
    shortcuts: Gaps,
    /// The replica's range of engine keys. It sees no writes outside them, so a gap there would go
    /// stale.
    own: (Vec<u8>, Vec<u8>),
    horizon: Version,
    /// The number of gaps that remained after the last eviction.
    trimmed_len: usize,
    /// The size last reported to the budget.
    bytes_noted: usize,
}

/// What one scan has found out.
#[derive(Default)]
pub(super) struct Found {
    pub(super) gaps: Gaps,
    pub(super) shortcuts: Gaps,
}

/// The bounds of a run of deleted keys, in the direction of a scan.
pub(super) struct Run {
    pub(super) entry: Vec<u8>,
    pub(super) exit: Vec<u8>,
    /// An upper bound on the versions of the tombstones at its entry.
    pub(super) newest: Version,
}

impl Hints {
    pub(crate) fn new(range: &KeyRange, clock: Version, budget: Arc<CacheBudget>) -> Self {
        let known =
            Known { journal: Journal::new(clock), own: schema::data(range), ..Known::default() };
        Self { known: RwLock::new(known), budget }
    }

    /// Records a batch, and the ranges that its range deletes have emptied. Call it after the
    /// engine has accepted the batch, and before readers can see its versions.
    pub(crate) fn follow(
        &self,
        batch: &Batch,
        emptied: &[Gap],
        clock: Version,
        closed: impl FnOnce() -> Version,
    ) {
        let known = &mut *self.known.write();
        known.journal.append(batch, clock, closed, &self.budget);
        if known.bytes_noted > 0 || !emptied.is_empty() {
            self.update_gaps(known, batch, emptied);
        }
    }

    fn update_gaps(&self, known: &mut Known, batch: &Batch, emptied: &[Gap]) {
        emptied
            .iter()
            .filter(|gap| self.wants(gap))
            .for_each(|gap| known.gaps.insert_and_merge(gap.clone()));

        for change in batch.changes() {
            let Change::Put { key, value } = change else { continue };
            let Some((part, version)) = schema::split_data(key) else { continue };
            for gaps in [&mut known.gaps, &mut known.shortcuts] {
                if record::is_tombstone(value) {
                    gaps.note_tombstone(part, version);
                } else if gaps.remove_key(part) {
                    simulation::probe("put-into-gap", true);
                }
            }
        }

        // Evict short runs only here, so that entries can use every gap that their pre-scan has
        // found.
        if known.gaps.len() > GAPS_MAX + 2 * known.trimmed_len
            && self.budget.gaps_exceed(TRIM_PERCENT)
        {
            known.gaps.trim();
            known.shortcuts.trim();
            known.trimmed_len = known.gaps.len();
        }
        self.enforce_limit(known);
    }

    /// Adapts to the replica's range after a split or a merge.
    pub(crate) fn set_range(&self, range: &KeyRange, clock: Version) {
        let known = &mut *self.known.write();
        let own = schema::data(range);
        if own.0 < known.own.0 || own.1 > known.own.1 {
            known.journal.reset(clock);
        }
        self.retain(known, |gap| lies_in(gap, &own));
        known.own = own;
    }

    /// Forgets the gaps below the previous GC horizon, whose tombstones the node has had time to
    /// remove. If it has not done so, the next scan reports them again.
    pub(crate) fn set_horizon(&self, horizon: Version) {
        let known = &mut *self.known.write();
        let previous = std::mem::replace(&mut known.horizon, horizon);
        self.retain(known, |gap| gap.newest > previous);
    }

    /// Forgets everything, because the replica's data was replaced.
    pub(crate) fn reset(&self, range: &KeyRange, clock: Version) {
        let known = &mut *self.known.write();
        known.journal.reset(clock);
        known.own = schema::data(range);
        self.retain(known, |_| false);
    }

    /// Returns the chunks of the journal that hold the records above `after` and up to `upto`, if
    /// it reaches back that far.
    pub(super) fn journal(&self, after: Version, upto: Version) -> Option<Vec<Chunk>> {
        self.known.read().journal.between(after, upto)
    }

    pub(crate) fn written_bytes(&self) -> u64 {
        self.known.read().journal.written_bytes
    }

    pub(super) fn position(&self) -> Position {
        self.known.read().journal.position()
    }

    /// Returns the known run around the key prefix `part`, as far as it has no tombstone newer than
    /// `upto`.
    pub(super) fn run_at(
        &self,
        part: &[u8],
        direction: Direction,
        upto: Version,
        found: &mut Found,
    ) -> Option<Run> {
        let known = self.known.read();
        let beyond = |bound: &[u8], direction| {
            let mut gaps = [&known.shortcuts, &known.gaps]
                .into_iter()
                .filter_map(|gaps| gaps.beyond(bound, direction));
            gaps.find(|gap| gap.newest <= upto)
        };
        let first = beyond(part, Direction::Forward)?;
        let chain: Vec<_> =
            iter::successors(Some(first), |gap| beyond(gap.exit(direction), direction)).collect();

        let margin = simulation::threshold("gap-shortcut", SHORTCUT_MARGIN, 1);
        if chain.len() > 2 * margin {
            found.shortcuts.insert(Gap::covering(&chain[..chain.len() - margin]));
        }
        Some(Run {
            entry: first.entry(direction).to_vec(),
            exit: chain.last()?.exit(direction).to_vec(),
            newest: first.newest,
        })
    }

    /// Returns whether a new run is worth its memory.
    pub(super) fn wants(&self, run: &Gap) -> bool {
        let admits = |(tombstones, percent)| {
            run.tombstones >= tombstones && !self.budget.gaps_exceed(percent)
        };
        run.tombstones >= TOMBSTONES_KEPT || ADMISSION.into_iter().any(admits)
    }

    /// Adds what a scan has found with a cursor that it opened after the journal was at `began`.
    pub(super) fn learn(&self, mut found: Found, began: Position) {
        let known = &mut *self.known.write();
        let is_current = known.journal.replay(began, |part| {
            found.gaps.remove_key(part);
            found.shortcuts.remove_key(part);
        });
        if !is_current {
            return;
        }

        found
            .gaps
            .into_gaps()
            .filter(|gap| lies_in(gap, &known.own))
            .for_each(|gap| known.gaps.insert_and_merge(gap));
        found
            .shortcuts
            .into_gaps()
            .filter(|gap| lies_in(gap, &known.own))
            .for_each(|gap| known.shortcuts.insert(gap));
        self.enforce_limit(known);
    }

    /// Evicts gaps while the node's memory for them is exceeded. A replica always keeps its
    /// `GAPS_MAX` longest runs.
    fn enforce_limit(&self, known: &mut Known) {
        self.note_size(known);
        while known.gaps.len().max(known.shortcuts.len()) > 2 * GAPS_MAX
            && self.budget.gaps_exceed(100)
        {
            if known.shortcuts.is_empty() {
                known.gaps.halve();
            } else {
                known.shortcuts = Gaps::default();
            }
            known.trimmed_len = known.trimmed_len.min(known.gaps.len());
            self.note_size(known);
        }
    }

    fn retain(&self, known: &mut Known, keeps: impl Fn(&Gap) -> bool) {
        known.gaps.retain(&keeps);
        known.shortcuts.retain(&keeps);
        known.trimmed_len = known.trimmed_len.min(known.gaps.len());
        self.note_size(known);
    }

    fn note_size(&self, known: &mut Known) {
        let bytes = known.gaps.size_bytes() + known.shortcuts.size_bytes();
        if bytes != known.bytes_noted {
            self.budget.note_gaps(known.bytes_noted, bytes);
            known.bytes_noted = bytes;
        }
    }
}

impl Drop for Hints {
    fn drop(&mut self) {
        self.budget.note_gaps(self.known.get_mut().bytes_noted, 0);
    }
}

fn lies_in(gap: &Gap, (from, to): &(Vec<u8>, Vec<u8>)) -> bool {
    *from <= gap.from && gap.to <= *to
}

#[cfg(test)]
mod tests;
