//! The history of the times that a node was started on a data directory. It distinguishes a normal
//! restart from a start on an older copy of the directory. The start count alone cannot do that,
//! because the count of a copy catches up if the copy is started often enough.
//!
//! ```text
//!   n1's directory:  5 ── 6 ── 7        the cluster has registered 7
//!   a copy of 5:     5 ── 6'── 7'── 8'  does not descend from 7: an older copy, though 8 is more than 7
//! ```

use serde::{Deserialize, Serialize};

use crate::partition::Incarnation;

/// The maximum number of node starts that are remembered. If more occur before the node learns that
/// one of them is registered, those in the middle are forgotten.
const STARTS_MAX: usize = 1024;

/// The sequence of node startups on one data directory, from the last startup that the cluster has
/// registered to the newest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    before: Vec<Incarnation>,
    newest: Incarnation,
}

impl Lineage {
    /// Creates a lineage of one start, with no record of earlier starts. An older copy of the
    /// directory is then recognised by its start count alone.
    pub fn of(newest: Incarnation) -> Self {
        Self { before: Vec::new(), newest }
    }

    /// Builds a lineage from starts, oldest first. Returns `None` if there are none.
    pub fn from_starts(mut starts: Vec<Incarnation>) -> Option<Self> {
        let newest = starts.pop()?;
        Some(Self { before: starts, newest })
    }

    /// All starts, the oldest first.
    pub fn starts(&self) -> impl Iterator<Item = Incarnation> {
        self.before.iter().copied().chain([self.newest])
    }

    /// Returns the incarnation that the node got when it was last started.
    pub fn newest(&self) -> Incarnation {
        self.newest
    }

    /// Returns the lineage with one more start of a node on this data directory.
    #[must_use]
    pub fn next(mut self, nonce: u64) -> Self {
        let next = Incarnation { starts: self.newest.starts + 1, nonce };
        if self.newest != Incarnation::UNKNOWN {
            self.before.push(self.newest);
        }
        if self.before.len() >= STARTS_MAX {
            // If this directory is a copy, the earliest starts show where it has parted from its
            // original.
            self.before.remove(STARTS_MAX / 2);
        }
        Self { newest: next, ..self }
    }

    /// Returns the lineage up to `start`, or `None` if it has no such start. Starts are matched by
    /// nonce, because a running node periodically increments its start count.
    pub fn at(&self, start: Incarnation) -> Option<Self> {
        let at = self.starts().position(|known| known.nonce == start.nonce)?;
        Some(Self { before: self.starts().take(at).collect(), newest: start })
    }

    /// Returns whether this lineage belongs to an outdated copy of the data directory. `known` is
    /// the start that the cluster has registered for that directory. Returns false if `known` or
    /// this lineage's newest start is unknown. Also returns false if `known` is older than all
    /// starts in this lineage, which means that the node that reported `known` has not yet learned
    /// of the later starts. And it returns false if `known` may be a forgotten start, so that no
    /// number of starts locks a directory.
    pub fn is_older_copy_of(&self, known: Incarnation) -> bool {
        if self.newest.starts == 0 || known.starts == 0 || self.newest.nonce == known.nonce {
            return false;
        }
        match self.before.iter().find(|start| start.nonce == known.nonce) {
            // The directory is an older copy if the node on the original directory kept
            // incrementing the count of the registered start after the copy was taken.
            Some(start) => start.starts < known.starts,
            None => {
                self.starts().next().is_some_and(|oldest| oldest.starts <= known.starts)
                    && !self.has_forgotten(known)
            }
        }
    }

    /// Returns whether the start with the count of `known` was dropped for lack of room.
    fn has_forgotten(&self, known: Incarnation) -> bool {
        let is_full = self.before.len() + 1 >= STARTS_MAX;
        is_full
            && self
                .before
                .windows(2)
                .any(|pair| pair[0].starts < known.starts && known.starts < pair[1].starts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(starts: u64, nonce: u64) -> Incarnation {
        Incarnation { starts, nonce }
    }

    #[test]
    fn a_copy_that_is_started_again_and_again_stays_one() {
        let at_five = Lineage::of(start(5, 50));
        let known = at_five.clone().next(60).next(70);
        let mut copy = at_five;
        for nonce in 100..110 {
            copy = copy.next(nonce);
            assert!(copy.is_older_copy_of(known.newest()), "{copy:?}");
        }
        assert!(
            known.is_older_copy_of(copy.newest()),
            "nor the other way round, should that one have been registered"
        );
    }

    #[test]
    fn the_original_is_none_whatever_was_heard_of_it() {
        let original = Lineage::of(start(5, 50)).next(60).next(70);
        for heard in [
            start(5, 50),
            start(6, 60),
            start(7, 70),
            start(4, 40),
            start(2, 20),
            Incarnation::UNKNOWN,
        ] {
            assert!(!original.is_older_copy_of(heard), "{heard:?}");
        }
        let counted = original.at(start(9, 70)).expect("the same start");
        assert!(!counted.is_older_copy_of(start(8, 70)) && !counted.is_older_copy_of(start(9, 70)));
        assert_eq!(original.at(start(6, 60)), Some(Lineage::of(start(5, 50)).next(60)));
        assert_eq!(original.at(start(8, 80)), None);
    }

    #[test]
    fn a_copy_of_a_directory_that_went_on_counting_is_older() {
        let copy = Lineage::of(start(5, 50)).next(60).next(70);
        assert!(copy.is_older_copy_of(start(7, 50)), "5 was counted on to 7");
        assert!(!copy.is_older_copy_of(start(5, 50)));
    }

    #[test]
    fn without_ancestors_the_number_tells_what_it_can() {
        for (this, known) in [
            ((3, 7), (3, 7)),
            ((4, 1), (3, 7)),
            ((0, 0), (3, 7)),
            ((2, 8), (3, 7)),
            ((3, 8), (3, 7)),
            ((1, 1), (0, 0)),
        ] {
            let this = start(this.0, this.1);
            let known = start(known.0, known.1);
            assert_eq!(
                Lineage::of(this).is_older_copy_of(known),
                this.is_older_copy_of(known),
                "{this:?} {known:?}"
            );
        }
    }

    #[test]
    fn no_number_of_starts_makes_a_directory_an_older_copy() {
        let mut lineage = Lineage::of(start(5, 5));
        for nonce in 6..3000 {
            lineage = lineage.next(nonce);
        }
        for registered in 1..3000 {
            assert!(!lineage.is_older_copy_of(start(registered, registered)), "start {registered}");
        }
        for of_the_original in [6, 500, 2500, 2999, 4000] {
            assert!(lineage.is_older_copy_of(start(of_the_original, 0)), "start {of_the_original}");
        }
    }

    #[test]
    fn so_many_starts_are_kept_and_the_registered_one_always() {
        let mut starts = Lineage::of(start(5, 50));
        for nonce in 100..3000 {
            starts = starts.next(nonce);
        }
        assert_eq!(starts.starts().count(), STARTS_MAX);
        assert_eq!(
            (starts.starts().next(), starts.newest()),
            (Some(start(5, 50)), start(2905, 2999))
        );
        assert!(!starts.is_older_copy_of(start(5, 50)) && starts.is_older_copy_of(start(6, 60)));
        assert_eq!(Lineage::from_starts(starts.starts().collect()), Some(starts));
        assert_eq!(Lineage::from_starts(Vec::new()), None);
    }
}
