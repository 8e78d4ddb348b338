//! Finds a minimal part of a history that shows why it is not linearizable, by delta debugging over
//! operations (Zeller and Hildebrandt, "Simplifying and isolating failure-inducing input", 2002).
//!
//! ```text
//!   all calls of the object ── drop a piece: may it be dropped, and does the rest still fail? ── smaller pieces ── lanes of text
//! ```
//!
//! Calls cannot be dropped freely. If a write were dropped, a read of its value would appear to
//! return a value from nowhere, which would be a false explanation.
//!
//! **Invariant:** calls are dropped only if dropping them would keep a linearizable history
//! linearizable. A remainder that still fails is therefore part of the real violation.

use std::collections::HashSet;
use std::fmt;

use crate::history::{Call, Operation, Outcome, Reply};
use crate::linear::{self, Budget, Verdict, Violation};
use crate::timeline;

/// A small part of a history that is not linearizable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// The remaining operations, in history order.
    pub operations: Vec<Operation>,
    /// The number of calls on the object in the full history.
    pub of: usize,
    /// A description of the violation.
    pub why: String,
    /// Whether nothing more can be dropped. False if shrinking ran out of budget.
    pub smallest: bool,
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let calls = self.operations.len();
        let of = self.of;
        let smallest =
            if self.smallest { "no one of them can be left out" } else { "perhaps fewer would do" };
        writeln!(f, "{}", self.why)?;
        writeln!(f, "These {calls} of {of} calls show it ({smallest}):")?;
        write!(f, "{}", timeline::render(&self.operations))
    }
}

/// The maximum number of calls rechecked over all attempts, which is 10 to 20 s of work in the
/// optimised build.
const WORK_MAX: usize = 10_000_000;

/// Explains a violation that [`linear::check`] found in `history` with this budget.
pub fn explain(history: &[Operation], violation: &Violation, budget: Budget) -> Explanation {
    let mine =
        |operation: &&Operation| operation.key == violation.key && operation.call != Call::Snapshot;
    let all: Vec<&Operation> = history.iter().filter(mine).collect();
    let mut shrinking = Shrinking { all: &all, budget, work: WORK_MAX };
    let mut kept: Vec<usize> = (0..all.len()).collect();
    // Calls that began after the impossible response are rarely part of the violation, so try
    // dropping them first.
    let until = violation.operations.iter().filter_map(|at| history[*at].end_us).max();
    let early: Vec<usize> = kept
        .iter()
        .copied()
        .filter(|at| until.is_none_or(|until| all[*at].start_us <= until))
        .collect();
    if shrinking.still_fails(&early) {
        kept = early;
    }
    // While a failed compare-and-swap is kept, no write can be dropped, so try dropping the failed
    // compare-and-swaps first.
    let held: Vec<usize> =
        kept.iter().copied().filter(|at| all[*at].outcome != Outcome::Refused).collect();
    if shrinking.still_fails(&held) {
        kept = held;
    }
    let smallest = shrinking.shrink(&mut kept);
    let operations: Vec<Operation> = kept.iter().map(|at| all[*at].clone()).collect();
    let left = linear::check(&operations, budget).violations;
    let why = left.first().map_or_else(|| violation.why.clone(), |violation| violation.why.clone());
    Explanation { operations, of: all.len(), why, smallest }
}

struct Shrinking<'a> {
    all: &'a [&'a Operation],
    budget: Budget,
    work: usize,
}

impl Shrinking<'_> {
    /// Drops chunks of calls, starting with large ones. Returns whether it finished within the
    /// budget.
    fn shrink(&mut self, kept: &mut Vec<usize>) -> bool {
        let mut piece = kept.len().div_ceil(2);
        while piece > 0 {
            let mut dropped = false;
            let mut from = 0;
            while from < kept.len() {
                if self.work == 0 {
                    return false;
                }
                let to = (from + piece).min(kept.len());
                let rest: Vec<usize> = kept[..from].iter().chain(&kept[to..]).copied().collect();
                if self.still_fails(&rest) {
                    *kept = rest;
                    dropped = true;
                } else {
                    from = to;
                }
            }
            // Dropping one call may have made another droppable, so repeat the pass over single
            // calls until it drops nothing.
            piece = if piece == 1 && dropped { 1 } else { piece / 2 };
        }
        true
    }

    fn still_fails(&mut self, kept: &[usize]) -> bool {
        self.work = self.work.saturating_sub(self.all.len());
        let keeps: HashSet<usize> = kept.iter().copied().collect();
        let dropped: Vec<&Operation> =
            (0..self.all.len()).filter(|at| !keeps.contains(at)).map(|at| self.all[at]).collect();
        let kept: Vec<&Operation> = kept.iter().map(|at| self.all[*at]).collect();
        if !may_drop(&dropped, &kept) {
            return false;
        }
        self.work = self.work.saturating_sub(kept.len());
        let kept: Vec<Operation> = kept.into_iter().cloned().collect();
        linear::check(&kept, self.budget).verdict() == Verdict::Violated
    }
}

/// Returns whether removing `dropped` from a linearizable history of one object leaves `kept`
/// linearizable.
///
/// A read can always be dropped. A write can be dropped if no kept call observed its effect,
/// because the same order without that write then explains the same responses.
pub fn may_drop(dropped: &[&Operation], kept: &[&Operation]) -> bool {
    let dropped: Vec<&Operation> =
        dropped.iter().copied().filter(|operation| operation.may_have_applied()).collect();
    if dropped.is_empty() {
        return true;
    }
    let seen = Seen::by(kept);
    dropped.iter().all(|write| match &write.call {
        // Keep every write if the condition of a kept call failed or expected a version of unknown
        // origin, because any write may have caused that failure or produced that version.
        _ if write.written().is_some() && (seen.refused || seen.version_from_elsewhere) => false,
        Call::Delete => !seen.absent,
        Call::Put { value } | Call::Cas { value, .. } | Call::CasVersion { value, .. } => {
            !seen.values.contains(value.as_str())
                && write.version().is_none_or(|version| !seen.versions.contains(&version))
        }
        Call::Increment => seen.last_number_us.is_none_or(|last| write.start_us > last),
        Call::Add { element } => !seen.values.contains(element.as_str()),
        Call::Append { list, element } => {
            !seen.elements.contains(&(list.as_str(), element.as_str()))
        }
        _ => true,
    })
}

/// The effects of writes that a set of operations observed.
#[derive(Default)]
struct Seen<'a> {
    values: HashSet<&'a str>,
    elements: HashSet<(&'a str, &'a str)>,
    /// The versions that conditions expected.
    versions: HashSet<u64>,
    /// Whether a condition expected a version that none of these operations wrote or read.
    version_from_elsewhere: bool,
    absent: bool,
    refused: bool,
    /// When a counter's value was last returned.
    last_number_us: Option<u64>,
}

impl<'a> Seen<'a> {
    fn by(operations: &[&'a Operation]) -> Self {
        let mut seen = Self::default();
        for operation in operations {
            seen.refused |= operation.outcome == Outcome::Refused;
            if operation.may_have_applied() {
                match &operation.call {
                    Call::Cas { expected: Some(value), .. } => drop(seen.values.insert(value)),
                    Call::Cas { expected: None, .. } | Call::CasVersion { expected: 0, .. } => {
                        seen.absent = true
                    }
                    Call::CasVersion { expected, .. } => drop(seen.versions.insert(*expected)),
                    _ => {}
                }
            }

            let Outcome::Ok { reply, .. } = &operation.outcome else { continue };
            match reply {
                Reply::Value(Some(value)) => drop(seen.values.insert(value)),
                Reply::Value(None) => seen.absent = true,
                Reply::Number(_) => seen.last_number_us = seen.last_number_us.max(operation.end_us),
                Reply::Members(members) => seen.values.extend(members.iter().map(String::as_str)),
                Reply::Lists(lists) => {
                    let each = lists.iter().flat_map(|(list, all)| {
                        all.iter().map(|element| (list.as_str(), element.as_str()))
                    });
                    seen.elements.extend(each);
                }
                Reply::Done | Reply::Rows(_) => {}
            }
        }

        let named: HashSet<u64> =
            operations.iter().filter_map(|operation| operation.version()).collect();
        seen.version_from_elsewhere = !seen.versions.is_subset(&named);
        seen
    }
}
