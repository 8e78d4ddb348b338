//! Checks whether a history is linearizable. That means that its calls can be put into one order in
//! which each takes effect between its invocation and its return, and each response matches the
//! specification.
//!
//! ```text
//!   operations ── by key: one object each ── read by its model ── search ── Report
//! ```
//!
//! Objects are checked one at a time. This misses no violation, because a history is linearizable
//! if and only if the history of each object is (locality: Herlihy and Wing 1990, theorem 1).
//!
//! As a rough guide, on one core in the test build, a million operations by ten clients on 1000
//! registers take 1.7 s and 300 MB including the history, with or without versions. 100,000
//! operations on one register take 0.7 s with versions. Without versions, the search must keep
//! every order of the writes that overlap on one key. Ten concurrent writes give a thousand search
//! states (configurations), and each further write doubles that.
//!
//! **Invariant:** a search that exhausts its budget is undecided, and is never reported as
//! linearizable.

mod search;

use std::collections::BTreeMap;
use std::fmt;

use crate::history::{self, Call, Operation};
use crate::model::counter::Counter;
use crate::model::lists::Lists;
use crate::model::register::Register;
use crate::model::set::Set;
use crate::model::{Conflict, Model, Object, Placed};

/// The limit on the search for one object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    /// The maximum number of configurations to explore. A configuration is an object state plus the
    /// pending calls that were linearized to reach it. Each takes about 100 bytes and 1 us.
    pub configurations: u64,
}

impl Default for Budget {
    /// Allows ten million configurations, which is at worst about 1 GB and 10 s for one object.
    fn default() -> Self {
        Self { configurations: 10_000_000 }
    }
}

/// The verdict on a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Every object has a valid order.
    Linearizable,
    /// At least one object has no valid order.
    Violated,
    /// No violation was found, but not every object could be decided.
    Undecided,
}

/// An object that is not linearizable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The object.
    pub key: String,
    /// The history indexes of the operations that show the violation: one whose response is
    /// impossible, or several that contradict each other.
    pub operations: Vec<usize>,
    /// What is wrong, and which states the object could have had.
    pub why: String,
}

/// An object that was not decided.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Undecided {
    /// The object.
    pub key: String,
    /// The reason, and what to do about it.
    pub why: String,
}

/// The result of the check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The number of objects checked.
    pub objects: usize,
    /// The number of calls that the search had to order.
    pub calls: usize,
    /// The number of stale reads and snapshots, which are left to other checkers.
    pub left_out: usize,
    /// The number of configurations explored.
    pub configurations: u64,
    /// The objects that are not linearizable.
    pub violations: Vec<Violation>,
    /// Objects that were not decided.
    pub undecided: Vec<Undecided>,
}

impl Report {
    /// Returns the overall verdict.
    pub fn verdict(&self) -> Verdict {
        if !self.violations.is_empty() {
            Verdict::Violated
        } else if !self.undecided.is_empty() {
            Verdict::Undecided
        } else {
            Verdict::Linearizable
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { objects, calls, left_out, configurations, .. } = self;
        let word = match self.verdict() {
            Verdict::Linearizable => "linearizable",
            Verdict::Violated => "NOT linearizable",
            Verdict::Undecided => "undecided",
        };
        write!(f, "{word}: {objects} objects, {calls} calls, {configurations} configurations")?;
        if *left_out > 0 {
            write!(f, "; {left_out} stale reads and snapshots are not judged here")?;
        }
        self.violations.iter().try_for_each(|violation| write!(f, "\n  {}", violation.why))?;
        self.undecided
            .iter()
            .try_for_each(|undecided| write!(f, "\n  {}: {}", undecided.key, undecided.why))
    }
}

/// What kind of object a key is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Register,
    Counter,
    Set,
    Lists,
}

impl Kind {
    /// Returns the kind of object that a call operates on, or `None` for a snapshot, which spans
    /// objects and is checked by [`crate::cut`].
    fn of(call: &Call) -> Option<Self> {
        match call {
            Call::Get
            | Call::Put { .. }
            | Call::Delete
            | Call::Cas { .. }
            | Call::CasVersion { .. } => Some(Self::Register),
            Call::Increment | Call::Count => Some(Self::Counter),
            Call::Add { .. } | Call::Members => Some(Self::Set),
            Call::Append { .. } | Call::Lists => Some(Self::Lists),
            Call::Snapshot => None,
        }
    }
}

/// Checks a history for linearizability. Stale reads and snapshots are left to [`crate::session`]
/// and [`crate::cut`].
pub fn check(operations: &[Operation], budget: Budget) -> Report {
    let mut report = Report::default();
    if let Err(why) = history::validate(operations) {
        report.undecided.push(Undecided { key: "(the record)".to_owned(), why });
        return report;
    }

    let mut objects: BTreeMap<&str, (Kind, Vec<Placed<'_>>)> = BTreeMap::new();
    for placed in operations.iter().enumerate() {
        let kind = Kind::of(&placed.1.call);
        report.left_out += usize::from(placed.1.stale || kind.is_none());
        let Some(kind) = kind else { continue };
        let (first, calls) = objects.entry(&placed.1.key).or_insert((kind, Vec::new()));
        if *first != kind {
            let why = format!("it is called as a {first:?} and as a {kind:?}; a key is one object");
            report.undecided.push(Undecided { key: placed.1.key.clone(), why });
            return report;
        }
        calls.push(placed);
    }

    for (key, (kind, calls)) in &objects {
        report.objects += 1;
        match kind {
            Kind::Register => {
                judge(key, Register::read(key, calls), operations, budget, &mut report)
            }
            Kind::Counter => judge(key, Counter::read(key, calls), operations, budget, &mut report),
            Kind::Set => judge(key, Set::read(key, calls), operations, budget, &mut report),
            Kind::Lists => judge(key, Lists::read(key, calls), operations, budget, &mut report),
        }
    }

    report
}

fn judge<M: Model>(
    key: &str,
    object: Result<Object<M>, Conflict>,
    operations: &[Operation],
    budget: Budget,
    report: &mut Report,
) {
    let key = key.to_owned();
    let object = match object {
        Ok(object) => object,
        Err(Conflict::Unusable { why }) => return report.undecided.push(Undecided { key, why }),
        Err(Conflict::Contradiction { operations, why }) => {
            return report.violations.push(Violation { key, operations, why });
        }
    };
    report.calls += object.entries.len();

    let (end, configurations) = search::search(&object, budget);
    report.configurations += configurations;
    match end {
        search::End::Ordered => {}
        search::End::Budget => {
            let why = format!(
                "more than {} configurations: give it a larger budget, record versions, or let \
                 fewer calls share a key",
                budget.configurations
            );
            report.undecided.push(Undecided { key, why });
        }
        search::End::Stuck { operation, possible } => {
            let call = &operations[operation];
            let why = format!(
                "no order explains `{call}` of process {}: before it, {}",
                call.process,
                possible.join(", or ")
            );
            report.violations.push(Violation { key, operations: vec![operation], why });
        }
    }
}
