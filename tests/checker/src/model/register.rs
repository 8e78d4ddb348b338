//! The model of an initially absent register, with get, put, delete, and compare-and-swap by value
//! or by version.
//!
//! Kontiki's versions are additional evidence: a key's versions increase with each write, and each
//! version identifies one value. Where versions are missing, only the values are checked.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::{Conflict, Entry, Model, Object, Placed, entry, matters};
use crate::history::{Call, Operation, Outcome, Reply};

/// In a history with at most this many calls, even values that no call has read get their own ids,
/// so that error messages can name them.
const NAMED_MAX: usize = 12;

/// An interned value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Value {
    /// The register is absent.
    Absent,
    /// A value that some call returned or expected.
    Seen(u32),
    /// Any value that no call returned or expected. These are all equivalent.
    Unseen,
}

/// A call on a register.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum RegisterCall {
    /// A read.
    Get {
        /// The value read.
        value: Value,
        /// Its version.
        version: Option<u64>,
    },
    /// A put, delete or successful compare-and-swap.
    Set {
        /// The write's condition.
        condition: Condition,
        /// The value written.
        value: Value,
        /// The write's version, if known.
        version: Option<u64>,
    },
    /// A condition did not hold.
    Refused {
        /// The condition.
        condition: Condition,
    },
}

/// The condition of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Condition {
    /// No condition.
    None,
    /// The register must have this value.
    Value(Value),
    /// The register must have this version, or be absent if it is 0.
    Version(u64),
}

/// The state of a register.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RegisterState {
    value: Value,
    /// The value's version if `exact` is set, and otherwise an exclusive lower bound on that
    /// version.
    version: u64,
    exact: bool,
}

/// The values and versions that a register must take on for its pending calls to be linearized.
#[derive(Debug, Default)]
pub struct RegisterNeeds {
    /// Whether any change of the value would help a pending call.
    change: bool,
    values: HashSet<Value>,
    versions: HashSet<u64>,
}

impl RegisterNeeds {
    fn condition(&mut self, condition: Condition) -> bool {
        match condition {
            Condition::None => false,
            Condition::Value(value) => self.values.insert(value),
            Condition::Version(0) => self.values.insert(Value::Absent),
            Condition::Version(version) => self.versions.insert(version),
        }
    }

    /// Returns whether some call needs this value at this version, which may be unknown.
    fn include(&self, value: Value, version: Option<u64>) -> bool {
        let at_version =
            version.map_or(!self.versions.is_empty(), |version| self.versions.contains(&version));
        self.change || self.values.contains(&value) || (value != Value::Absent && at_version)
    }
}

/// The specification of one register.
#[derive(Debug)]
pub struct Register {
    key: String,
    names: Vec<String>,
}

impl Register {
    /// Builds the model from the operations on one register.
    ///
    /// # Errors
    /// If a version was seen with two values.
    pub fn read(key: &str, operations: &[Placed<'_>]) -> Result<Object<Self>, Conflict> {
        let facts = Facts::gather(key, operations)?;
        let entries = operations.iter().filter(|(_, operation)| matters(operation));
        let entries: Vec<Entry<RegisterCall>> = entries
            .filter_map(|placed| facts.call(placed.1).map(|call| entry(*placed, call)))
            .collect();
        let mut names = vec![String::new(); facts.numbers.len()];
        for (name, number) in &facts.numbers {
            names[*number as usize] = (*name).to_owned();
        }
        Ok(Object { model: Self { key: key.to_owned(), names }, entries })
    }
}

/// What is known of a register without a search.
struct Facts<'a> {
    /// The interned id of each value that a call returned or expected. In a short history, every
    /// value gets one.
    numbers: HashMap<&'a str, u32>,
    /// The version of each value that was written by one operation only, and seen with one version
    /// only.
    versions: HashMap<&'a str, u64>,
}

impl<'a> Facts<'a> {
    fn gather(key: &str, operations: &[Placed<'a>]) -> Result<Self, Conflict> {
        let mut numbers = HashMap::new();
        let mut by_version: BTreeMap<u64, (Option<&str>, usize)> = BTreeMap::new();
        let mut writers: HashMap<&str, u32> = HashMap::new();
        let name_all = operations.len() <= NAMED_MAX;

        for (place, operation) in operations {
            for value in asked(operation)
                .into_iter()
                .chain(operation.written().flatten().filter(|_| name_all))
            {
                let number = numbers.len() as u32;
                numbers.entry(value).or_insert(number);
            }

            if operation.may_have_applied()
                && let Some(Some(value)) = operation.written()
            {
                *writers.entry(value).or_default() += 1;
            }

            let Some((version, value)) = named(operation) else { continue };
            let (other, first) = *by_version.entry(version).or_insert((value, *place));
            if other != value {
                let name = |value: Option<&str>| {
                    value.map_or_else(|| "absent".to_owned(), |value| format!("`{value}`"))
                };
                let why = format!(
                    "version {version} of `{key}` was seen as {} and as {}",
                    name(other),
                    name(value)
                );
                return Err(Conflict::Contradiction { operations: vec![first, *place], why });
            }
        }

        let mut versions = HashMap::new();
        let mut ambiguous = HashSet::new();
        for (version, value) in by_version
            .iter()
            .filter_map(|(version, (value, _))| value.map(|value| (*version, value)))
        {
            if writers.get(value) != Some(&1) || versions.insert(value, version).is_some() {
                ambiguous.insert(value);
            }
        }

        versions.retain(|value, _| !ambiguous.contains(value));
        Ok(Self { numbers, versions })
    }

    fn value(&self, value: Option<&str>) -> Value {
        match value {
            None => Value::Absent,
            Some(value) => {
                self.numbers.get(value).map_or(Value::Unseen, |number| Value::Seen(*number))
            }
        }
    }

    fn call(&self, operation: &Operation) -> Option<RegisterCall> {
        let condition = match &operation.call {
            Call::Cas { expected, .. } => Condition::Value(self.value(expected.as_deref())),
            Call::CasVersion { expected, .. } => Condition::Version(*expected),
            _ => Condition::None,
        };
        if operation.outcome == Outcome::Refused {
            return Some(RegisterCall::Refused { condition });
        }
        if let Outcome::Ok { reply: Reply::Value(value), version } = &operation.outcome {
            return Some(RegisterCall::Get {
                value: self.value(value.as_deref()),
                version: *version,
            });
        }
        let written = operation.written()?;
        // If a write's response was lost and no other call wrote the same value, take the version
        // from a read of that value.
        let version = operation
            .version()
            .or_else(|| written.and_then(|value| self.versions.get(value).copied()));
        Some(RegisterCall::Set { condition, value: self.value(written), version })
    }
}

/// Returns the value that an operation read or expected.
fn asked(operation: &Operation) -> Option<&str> {
    match (&operation.call, &operation.outcome) {
        (_, Outcome::Ok { reply: Reply::Value(value), .. }) => value.as_deref(),
        (
            Call::Cas { expected, .. },
            Outcome::Ok { .. } | Outcome::Refused | Outcome::Unknown { .. },
        ) => expected.as_deref(),
        _ => None,
    }
}

/// Returns the version that an operation reports, with its value. A read of an absent register has
/// no version.
fn named(operation: &Operation) -> Option<(u64, Option<&str>)> {
    let version = operation.version()?;
    match &operation.outcome {
        Outcome::Ok { reply: Reply::Value(Some(value)), .. } => Some((version, Some(value))),
        Outcome::Ok { reply: Reply::Value(None), .. } => None,
        _ => operation.written().map(|value| (version, value)),
    }
}

impl RegisterState {
    /// Returns the state refined by the fact that its value has `version`, or `None` if that is
    /// impossible.
    fn at(&self, version: u64) -> Option<Self> {
        let fits = if self.exact { self.version == version } else { version > self.version };
        fits.then_some(Self { version, exact: true, ..*self })
    }

    /// Returns the state refined by the fact that `condition` holds, or `None` if it cannot hold.
    fn under(&self, condition: Condition) -> Option<Self> {
        match condition {
            Condition::None => Some(self.clone()),
            Condition::Value(value) => {
                (self.value == value && value != Value::Unseen).then(|| self.clone())
            }
            Condition::Version(0) => (self.value == Value::Absent).then(|| self.clone()),
            Condition::Version(version) => {
                (self.value != Value::Absent).then(|| self.at(version)).flatten()
            }
        }
    }
}

impl Model for Register {
    type Call = RegisterCall;
    type State = RegisterState;
    type Needs = RegisterNeeds;

    fn initial(&self) -> RegisterState {
        RegisterState { value: Value::Absent, version: 0, exact: true }
    }

    fn step(&self, state: &RegisterState, call: &RegisterCall) -> Option<RegisterState> {
        match call {
            RegisterCall::Get { value, version } => {
                let same = state.value == *value;
                match version {
                    Some(version) if same && *value != Value::Absent => state.at(*version),
                    _ => same.then(|| state.clone()),
                }
            }
            RegisterCall::Set { condition, value, version } => {
                let before = state.under(*condition)?;
                match version {
                    Some(version) => (*version > before.version).then_some(RegisterState {
                        value: *value,
                        version: *version,
                        exact: true,
                    }),
                    None => {
                        Some(RegisterState { value: *value, version: before.version, exact: false })
                    }
                }
            }
            // A version that is not known exactly may differ from the expected one.
            RegisterCall::Refused { condition: Condition::Version(version) }
                if *version > 0 && !state.exact =>
            {
                Some(state.clone())
            }
            RegisterCall::Refused { condition } => {
                state.under(*condition).is_none().then(|| state.clone())
            }
        }
    }

    fn observes(&self, call: &RegisterCall) -> bool {
        !matches!(call, RegisterCall::Set { .. })
    }

    fn needs(
        &self,
        _: &RegisterState,
        waiting: &[&RegisterCall],
        open: &[&RegisterCall],
    ) -> RegisterNeeds {
        let mut needs = RegisterNeeds::default();
        for call in waiting {
            match call {
                RegisterCall::Get { value, .. } => drop(needs.values.insert(*value)),
                RegisterCall::Set { condition, .. } => drop(needs.condition(*condition)),
                // If this call's condition failed in the current state, the call would already be
                // linearized. The call therefore needs the state to change.
                RegisterCall::Refused { .. } => needs.change = true,
            }
        }
        // If a never-returning compare-and-swap writes a needed value, the state that its condition
        // expects is needed too.
        let mut grown = true;
        while std::mem::take(&mut grown) {
            for call in open {
                if let RegisterCall::Set { condition, value, version } = call
                    && needs.include(*value, *version)
                {
                    grown |= needs.condition(*condition);
                }
            }
        }
        needs
    }

    /// A never-returning write can be omitted if no pending call needs its value, because only a
    /// write that ignores and replaces that value could follow it. A write that returns must be
    /// linearized somewhere, and this may be its only possible position.
    fn useful(
        &self,
        _: &RegisterState,
        call: &RegisterCall,
        open: bool,
        needs: &RegisterNeeds,
    ) -> bool {
        match call {
            RegisterCall::Set { value, version, .. } if open => needs.include(*value, *version),
            _ => true,
        }
    }

    fn describe(&self, state: &RegisterState) -> String {
        let Self { key, names } = self;
        let value = match state.value {
            Value::Absent => return format!("`{key}` was absent"),
            Value::Unseen => "a value that nobody has read".to_owned(),
            Value::Seen(number) => format!("`{}`", names[number as usize]),
        };
        let version = if state.exact && state.version > 0 {
            format!(" (version {})", state.version)
        } else {
            String::new()
        };
        format!("`{key}` was {value}{version}")
    }
}
