//! A brute-force reference checker that shares only the history types with the real one. It keeps
//! complete values and tries every order of the calls. Its wrong variants each have a bug that real
//! checkers have had.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_checker::history::{Call, Operation, Outcome, Reply};

/// The complete state of an object.
#[derive(Clone, Debug, Default)]
pub(crate) struct State {
    pub(crate) value: Option<String>,
    /// The value's version if `exact` is set, and otherwise an exclusive lower bound on that
    /// version.
    version: u64,
    exact: bool,
    pub(crate) number: u64,
    pub(crate) members: BTreeSet<String>,
    pub(crate) lists: BTreeMap<String, Vec<String>>,
}

impl State {
    pub(crate) fn new() -> Self {
        Self { exact: true, ..Self::default() }
    }

    /// Returns whether the current value can have `version`, and if so assigns it.
    fn bind(&mut self, version: u64) -> bool {
        let fits = if self.exact { self.version == version } else { version > self.version };
        if fits {
            self.version = version;
            self.exact = true;
        }
        fits
    }

    fn set(&mut self, value: Option<&String>, version: Option<u64>) -> bool {
        self.value = value.cloned();
        self.exact = version.is_some();
        let rises = version.is_none_or(|version| version > self.version);
        self.version = version.unwrap_or(self.version);
        rises
    }

    fn condition(&mut self, call: &Call) -> bool {
        match call {
            Call::Cas { expected, .. } => self.value == *expected,
            Call::CasVersion { expected: 0, .. } => self.value.is_none(),
            Call::CasVersion { expected, .. } => self.value.is_some() && self.bind(*expected),
            _ => true,
        }
    }

    /// Applies a call. Returns false if its response is impossible in this state.
    pub(crate) fn take(&mut self, operation: &Operation) -> bool {
        let reply = match &operation.outcome {
            Outcome::Ok { reply, .. } => reply,
            _ => &Reply::Done,
        };

        if operation.outcome == Outcome::Refused {
            let unsure = matches!(operation.call, Call::CasVersion { expected, .. } if expected > 0)
                && !self.exact;
            return unsure || !self.condition(&operation.call);
        }

        match (&operation.call, reply) {
            (Call::Get, Reply::Value(value)) => {
                let version = operation.version().filter(|_| value.is_some());
                self.value == *value && version.is_none_or(|version| self.bind(version))
            }
            (Call::Put { value }, _) => self.set(Some(value), operation.version()),
            (Call::Delete, _) => self.set(None, operation.version()),
            (Call::Cas { value, .. } | Call::CasVersion { value, .. }, _) => {
                self.condition(&operation.call) && self.set(Some(value), operation.version())
            }
            (Call::Increment, reply) => {
                self.number += 1;
                *reply == Reply::Done || *reply == Reply::Number(self.number)
            }
            (Call::Count, Reply::Number(number)) => self.number == *number,
            (Call::Add { element }, _) => self.members.insert(element.clone()),
            (Call::Members, Reply::Members(members)) => self.members.iter().eq(members),
            (Call::Append { list, element }, _) => {
                self.lists.entry(list.clone()).or_default().push(element.clone());
                true
            }
            (Call::Lists, Reply::Lists(lists)) => self.lists == *lists,
            _ => false,
        }
    }
}

/// The variants of the checker. All but the first are wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Judge {
    Right,
    /// Assumes that calls without a response did not happen.
    ForgetsOpenCalls,
    /// Assumes that calls without a response did happen.
    TrustsOpenCalls,
    /// Assumes that calls without a response happened before the caller gave up, if at all.
    EndsOpenCalls,
    /// Assumes that failed calls may have happened.
    DoubtsFailures,
    /// Respects only the order within each process, not real-time order.
    ProcessOrderOnly,
    /// Ignores versions.
    IgnoresVersions,
    /// Ignores compare-and-swaps whose condition failed.
    IgnoresRefusals,
}

pub(crate) const WRONG: [Judge; 7] = [
    Judge::ForgetsOpenCalls,
    Judge::TrustsOpenCalls,
    Judge::EndsOpenCalls,
    Judge::DoubtsFailures,
    Judge::ProcessOrderOnly,
    Judge::IgnoresVersions,
    Judge::IgnoresRefusals,
];

impl Judge {
    pub(crate) fn name(self) -> String {
        let words = format!("{self:?}");
        words.chars().enumerate().fold(String::new(), |name, (at, c)| {
            let dash = if at > 0 && c.is_uppercase() { "-" } else { "" };
            name + dash + &c.to_lowercase().to_string()
        })
    }

    /// Returns whether this checker considers a history linearizable. It tries every order, so the
    /// history must be short.
    pub(crate) fn accepts(self, history: &[Operation]) -> bool {
        let keys: BTreeSet<&String> = history.iter().map(|operation| &operation.key).collect();
        keys.into_iter().all(|key| {
            let of_key =
                history.iter().filter(|operation| operation.key == *key && !operation.stale);
            self.accepts_object(
                of_key.cloned().filter_map(|operation| self.sees(operation)).collect(),
            )
        })
    }

    /// Returns the operation as this checker interprets it.
    fn sees(self, mut operation: Operation) -> Option<Operation> {
        if self == Self::IgnoresVersions
            && let Outcome::Ok { version, .. } = &mut operation.outcome
        {
            *version = None;
        }
        match operation.outcome {
            Outcome::Ok { .. } => Some(operation),
            Outcome::Refused => (self != Self::IgnoresRefusals).then_some(operation),
            Outcome::Failed { error } => (self == Self::DoubtsFailures && operation.call.changes())
                .then_some(Operation { outcome: Outcome::Unknown { error }, ..operation }),
            Outcome::Unknown { .. } => {
                (operation.call.changes() && self != Self::ForgetsOpenCalls).then_some(operation)
            }
        }
    }

    fn accepts_object(self, history: Vec<Operation>) -> bool {
        let mut placed = vec![false; history.len()];
        self.place(&history, &mut placed, &State::new())
    }

    fn optional(self, operation: &Operation) -> bool {
        matches!(operation.outcome, Outcome::Unknown { .. }) && self != Self::TrustsOpenCalls
    }

    fn before(self, one: &Operation, other: &Operation) -> bool {
        if self == Self::ProcessOrderOnly && one.process != other.process {
            return false;
        }
        let ends = self == Self::EndsOpenCalls || !matches!(one.outcome, Outcome::Unknown { .. });
        ends && one.end_us.is_some_and(|end| end < other.start_us)
    }

    fn place(self, history: &[Operation], placed: &mut [bool], state: &State) -> bool {
        let left =
            |placed: &[bool]| (0..history.len()).filter(|at| !placed[*at]).collect::<Vec<_>>();
        let open = left(placed);
        if open.iter().all(|at| self.optional(&history[*at])) {
            return true;
        }
        for at in &open {
            if open.iter().any(|other| self.before(&history[*other], &history[*at])) {
                continue;
            }
            let mut next = state.clone();
            if next.take(&history[*at]) {
                placed[*at] = true;
                let found = self.place(history, placed, &next);
                placed[*at] = false;
                if found {
                    return true;
                }
            }
        }
        false
    }
}
