//! Checkers for a store that was restored from a backup or recovered from the remains of a cluster.
//! The new store has its own versions, so its rows are identified by their values, which are unique
//! among the applied writes of a key.
//!
//! ```text
//!   backup    a consistent snapshot: everything up to its version T, and nothing above
//!   recover   for each partition, a prefix of the log that ends where recover reported
//! ```
//!
//! The history must contain no deletes, so a missing key is one that had not been written yet.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_checker::history::{Operation, Outcome, Reply};

use super::{LONE_COUNTER, SHARED_COUNTER};

/// The keys and values of a store.
pub type Rows = BTreeMap<String, String>;

/// A backup's version, and when the backup was made according to the history's clock.
#[derive(Clone, Copy, Debug)]
pub struct Cut {
    /// The version that the backup reports.
    pub version: u64,
    /// A time before the command started.
    pub began_us: u64,
    /// A time after the command finished.
    pub ended_us: u64,
}

/// A sample of a partition's commit index, taken from all running nodes.
#[derive(Clone, Copy, Debug)]
pub struct Look {
    /// A time before the nodes were queried.
    pub before_us: u64,
    /// A time after they responded.
    pub after_us: u64,
    /// The highest log index that any node knew to be committed.
    pub committed: u64,
}

/// Groups the operations by key, each group in order of invocation.
fn by_key(operations: &[Operation]) -> BTreeMap<&str, Vec<&Operation>> {
    let mut keys: BTreeMap<&str, Vec<&Operation>> = BTreeMap::new();
    for operation in operations {
        keys.entry(&operation.key).or_default().push(operation);
    }
    keys.values_mut().for_each(|of_key| of_key.sort_by_key(|operation| operation.start_us));
    keys
}

fn written(operation: &Operation) -> Option<&str> {
    operation.written().flatten()
}

/// What the clients know of the writes of one key.
#[derive(Debug, Default)]
struct Known<'a> {
    /// The version of each value that was acknowledged or read.
    versions: BTreeMap<&'a str, u64>,
    /// The values of the writes whose outcome is unknown, each with the time of its first
    /// invocation.
    open: BTreeMap<&'a str, u64>,
}

/// Where a value comes from.
enum Source {
    /// A write that got this version.
    Version(u64),
    /// An ambiguous write with an unknown version, invoked at this time.
    Open(u64),
    Nobody,
}

impl<'a> Known<'a> {
    fn new(operations: &[&'a Operation]) -> Self {
        let mut known = Self::default();
        for operation in operations.iter().copied() {
            match (&operation.outcome, written(operation)) {
                (Outcome::Ok { version: Some(version), .. }, Some(value)) => {
                    known.versions.insert(value, *version);
                }
                (
                    Outcome::Ok { version: Some(version), reply: Reply::Value(Some(value)) },
                    None,
                ) => {
                    known.versions.insert(value, *version);
                }
                (Outcome::Unknown { .. }, Some(value)) => {
                    known.open.entry(value).or_insert(operation.start_us);
                }
                _ => {}
            }
        }
        known
    }

    fn source(&self, value: &str) -> Source {
        let version = self.versions.get(value).map(|version| Source::Version(*version));
        version
            .or_else(|| self.open.get(value).map(|at| Source::Open(*at)))
            .unwrap_or(Source::Nobody)
    }

    /// Returns the newest known version that is not above `at`, or 0 if there is none.
    fn newest(&self, at: u64) -> u64 {
        self.versions.values().copied().filter(|version| *version <= at).max().unwrap_or(0)
    }
}

fn known(operations: &[Operation]) -> BTreeMap<&str, Known<'_>> {
    by_key(operations).into_iter().map(|(key, of_key)| (key, Known::new(&of_key))).collect()
}

/// Checks that `rows` is the state at version `at`. Every write up to `at` must be present, or
/// overwritten by a later write up to `at`. Every row must come from a known write, and none may be
/// newer than `at`.
fn up_to(known: &BTreeMap<&str, Known<'_>>, rows: &Rows, at: u64) -> Vec<String> {
    let mut violations = Vec::new();
    for (key, of_key) in known {
        let newest = of_key.newest(at);
        let Some(value) = rows.get(*key) else {
            if newest > 0 {
                violations.push(format!(
                    "{key}: nothing is there, and version {newest} should be (all up to {at})"
                ));
            }
            continue;
        };

        match of_key.source(value) {
            Source::Version(version) if version > at => {
                violations.push(format!(
                    "{key}: {value} is there, of version {version}, which is above {at}"
                ));
            }
            Source::Version(version) if version < newest => violations.push(format!(
                "{key}: {value} is there, of version {version}, and not {newest}, which should be \
                 (all up to {at})"
            )),
            Source::Nobody => violations.push(format!(
                "{key}: {value} is there, but no write of it was acknowledged or left open"
            )),
            _ => {}
        }
    }

    let invented = rows.keys().filter(|key| !known.contains_key(key.as_str()));
    violations.extend(invented.map(|key| format!("{key}: is there, but nobody wrote it")));
    violations
}

/// Checks that the rows restored from a backup are the state at the backup's version, and that this
/// version respects real time.
///
/// - Every write up to that version is present or overwritten, and no row is newer or comes from no
///   write.
/// - No write acknowledged before the backup started is above its version.
/// - No write invoked after the backup finished is in it, or is at or below its version.
pub fn cut(operations: &[Operation], rows: &Rows, made: &Cut) -> Vec<String> {
    let known = known(operations);
    let mut violations = up_to(&known, rows, made.version);
    let at = made.version;
    for operation in operations.iter().filter(|operation| operation.is_acknowledged_write()) {
        let (Some(version), key) = (operation.version(), &operation.key) else { continue };
        if operation.end_us.is_some_and(|end| end < made.began_us) && version > at {
            violations.push(format!(
                "{key}: version {version} was acknowledged before the backup was begun, which is \
                 of {at}"
            ));
        }
        if operation.start_us > made.ended_us && version <= at {
            violations.push(format!(
                "{key}: version {version} was given out after the backup of {at} had ended"
            ));
        }
    }
    for (key, value) in rows {
        if let Some(Source::Open(called_us)) =
            known.get(key.as_str()).map(|of_key| of_key.source(value))
            && called_us > made.ended_us
        {
            violations.push(format!(
                "{key}: {value} is there, but was called for after the backup had ended"
            ));
        }
    }
    violations
}

/// Returns the newest version known to be in `rows`, or 0 if there is none.
pub fn newest(operations: &[Operation], rows: &Rows) -> u64 {
    let known = known(operations);
    let version = |(key, value): (&String, &String)| match known.get(key.as_str())?.source(value) {
        Source::Version(version) => Some(version),
        _ => None,
    };
    rows.iter().filter_map(version).max().unwrap_or(0)
}

/// Checks that the recovered rows of one partition correspond to a prefix of its log. Versions in a
/// partition follow log order, so if a version is present, every lower one must be present or
/// overwritten.
pub fn prefix(operations: &[Operation], rows: &Rows) -> Vec<String> {
    up_to(&known(operations), rows, newest(operations, rows))
}

/// Checks that the recovered rows of one partition reach exactly to entry `last` of its log.
///
/// - A write acknowledged before a sample whose commit index was at most `last` must be present.
/// - A write invoked after a sample whose commit index was at least `last` must be absent.
pub fn ends_at(operations: &[Operation], rows: &Rows, looks: &[Look], last: u64) -> Vec<String> {
    let whole_until_us = looks
        .iter()
        .filter(|look| look.committed <= last)
        .map(|look| look.before_us)
        .max()
        .unwrap_or(0);
    let nothing_from_us = looks
        .iter()
        .filter(|look| look.committed >= last)
        .map(|look| look.after_us)
        .min()
        .unwrap_or(u64::MAX);
    let mut violations = Vec::new();
    for (key, of_key) in by_key(operations) {
        let known = Known::new(&of_key);
        let early = of_key
            .iter()
            .filter(|operation| operation.end_us.is_some_and(|end| end < whole_until_us));
        let needed = early.filter_map(|operation| operation.version()).max().unwrap_or(0);
        let source = rows.get(key).map(|value| known.source(value));
        let has = match source {
            Some(Source::Version(version)) => version,
            Some(Source::Open(_)) => u64::MAX,
            _ => 0,
        };
        if has < needed {
            violations.push(format!(
                "{key}: version {needed} is not after entry {last}, and is lost: version {has} is \
                 there"
            ));
        }

        let late: BTreeSet<&str> = of_key
            .iter()
            .filter(|operation| operation.start_us > nothing_from_us)
            .filter_map(|late| written(late))
            .collect();
        let earlier = |value: &str| {
            of_key.iter().any(|one| one.start_us <= nothing_from_us && written(one) == Some(value))
        };
        if let Some(value) =
            rows.get(key).filter(|value| late.contains(value.as_str()) && !earlier(value))
        {
            violations.push(format!(
                "{key}: {value} is there, but was called for when the log was longer than {last} \
                 already"
            ));
        }
    }
    violations
}

/// Checks the counters among `rows`. Each acknowledged increment up to version `at` must be counted
/// exactly once, and every other increment at most once.
pub fn counts(operations: &[Operation], rows: &Rows, at: u64) -> Vec<String> {
    let mut violations = Vec::new();
    let is_counter = |key: &str| key.ends_with(SHARED_COUNTER) || key.ends_with(LONE_COUNTER);
    for (key, of_key) in by_key(operations).into_iter().filter(|(key, _)| is_counter(key)) {
        let is_in =
            |operation: &&Operation| operation.version().is_some_and(|version| version <= at);
        let made: Vec<&str> = of_key.iter().copied().filter(is_in).filter_map(written).collect();
        let least = made.len();
        let most = of_key.iter().filter(|operation| operation.may_have_applied()).count();
        if BTreeSet::from_iter(made).len() < least {
            violations.push(format!(
                "{key}: two acknowledged increments made the same number: updates are lost"
            ));
        }
        let count = rows.get(key).map_or("0", String::as_str);
        if !count.parse::<usize>().is_ok_and(|count| (least..=most).contains(&count)) {
            violations
                .push(format!("{key}: the counter has {count}, but must have {least} to {most}"));
        }
    }
    violations
}

#[cfg(test)]
mod tests;
