//! Connects one scan to its replica's gaps (key ranges in which all keys are deleted). The scan
//! skips the known gaps, and adds those that it discovers.

use kontiki_types::Version;

use super::gaps::{Direction, Gap};
use super::hints::{Found, Hints, Run};
use super::journal::Position;
use crate::{schema, simulation};

/// The maximum number of gaps that a scan collects before it adds them. Applies wait while it does
/// so.
const FOUND_MAX: usize = 1024;

/// One scan's use of gaps.
pub(super) struct Skipping<'a> {
    hints: &'a Hints,
    began: Position,
    direction: Direction,
    /// Tombstones at or below this version may be skipped.
    upto: Version,
    /// The deleted keys that the scan has passed since the last live key or gap. Its buffers are
    /// reused.
    passed: Gap,
    /// Whether `passed` adjoins another gap. It is then kept however short it is.
    adjoins: bool,
    found: Found,
}

impl<'a> Skipping<'a> {
    /// Call this **before** opening the scan's cursor.
    pub(super) fn begin(hints: &'a Hints, direction: Direction, upto: Version) -> Self {
        Self {
            hints,
            began: hints.position(),
            direction,
            upto,
            passed: Gap::default(),
            adjoins: false,
            found: Found::default(),
        }
    }

    /// Records a key. `tombstone` is the version of its newest record, if that is a tombstone. If
    /// the key lies in a known run, returns the engine key to which the scan must skip.
    #[inline]
    pub(super) fn visit(&mut self, part: &[u8], tombstone: Option<Version>) -> Option<Vec<u8>> {
        if let Some(version) = tombstone.filter(|version| *version <= self.upto) {
            return self.visit_deleted(part, version);
        }
        if self.is_in_run() {
            self.end_gap();
        }
        None
    }

    /// If a key lies in a known run, returns the engine key to which the scan must skip. Otherwise
    /// the key must still be visited.
    pub(super) fn skip(&mut self, part: &[u8]) -> Option<Vec<u8>> {
        let Run { entry, exit, newest } =
            self.hints.run_at(part, self.direction, self.upto, &mut self.found)?;
        simulation::probe("gap-is-skipped", true);
        if self.is_in_run() {
            match self.direction {
                Direction::Forward => self.passed.to = entry,
                Direction::Reverse => self.passed.from = entry,
            }
            // A gap that only links two others has no tombstone, and would be forgotten before
            // them.
            if self.passed.tombstones == 0 {
                self.passed.newest = newest;
            }
            self.adjoins = true;
        }
        self.continue_at(&exit);
        Some(exit)
    }

    fn visit_deleted(&mut self, part: &[u8], version: Version) -> Option<Vec<u8>> {
        if let Some(exit) = self.skip(part) {
            return Some(exit);
        }

        if !self.is_in_run() || self.direction == Direction::Reverse {
            part.clone_into(&mut self.passed.from);
        }
        if !self.is_in_run() || self.direction == Direction::Forward {
            schema::past_into(part, &mut self.passed.to);
        }
        self.passed.newest = self.passed.newest.max(version);
        self.passed.tombstones += 1;
        if self.passed.is_full() {
            let exit = self.passed.exit(self.direction).to_vec();
            self.continue_at(&exit);
        }
        None
    }

    fn is_in_run(&self) -> bool {
        self.adjoins || self.passed.tombstones > 0
    }

    /// Ends the current gap, and begins the next one of the same chain.
    fn continue_at(&mut self, bound: &[u8]) {
        self.end_gap();
        bound.clone_into(&mut self.passed.from);
        bound.clone_into(&mut self.passed.to);
        self.adjoins = true;
    }

    fn end_gap(&mut self) {
        if self.adjoins || self.hints.wants(&self.passed) {
            self.found.gaps.insert(std::mem::take(&mut self.passed));
        }
        self.passed.newest = Version::ZERO;
        self.passed.tombstones = 0;
        self.adjoins = false;

        if self.found.gaps.len() >= FOUND_MAX {
            self.share();
        }
    }

    fn share(&mut self) {
        if !self.found.gaps.is_empty() || !self.found.shortcuts.is_empty() {
            self.hints.learn(std::mem::take(&mut self.found), self.began);
        }
    }
}

impl Drop for Skipping<'_> {
    fn drop(&mut self) {
        self.end_gap();
        self.share();
    }
}
