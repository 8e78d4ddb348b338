//! Checks the guarantees that a session's read token provides on any replica: read your writes,
//! monotonic reads and monotonic writes (Terry et al., "Session guarantees for weakly consistent
//! replicated data", 1994). It also checks that every read, however stale, returns a value that a
//! client wrote.
//!
//! The order is given by Kontiki's versions, which increase with each write to a key, and across
//! all keys of one partition.
//!
//! **Invariant:** a read without a version cannot be checked, but does not pass unnoticed, because
//! [`Report::checked`] shows how many responses were checked.

use std::collections::{BTreeMap, HashMap};
use std::fmt;

use crate::history::{Operation, Outcome, Reply};

/// The result of the check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The number of responses checked: values and absences that were read, and versions that were
    /// written.
    pub checked: u64,
    /// The violations found.
    pub violations: Vec<Violation>,
}

/// A violated guarantee.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// A one-sentence description.
    pub what: String,
    /// The calls that contradict each other, or the single call whose response is impossible.
    pub calls: Vec<Operation>,
}

impl Violation {
    pub(crate) fn new<'a>(what: String, calls: impl IntoIterator<Item = &'a Operation>) -> Self {
        Self { what, calls: calls.into_iter().cloned().collect() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.what)
    }
}

/// The newest version that a session knows, and the call that returned it.
#[derive(Clone, Copy, Default)]
struct Known<'a> {
    version: u64,
    from: Option<&'a Operation>,
}

impl<'a> Known<'a> {
    fn learn(&mut self, version: u64, from: &'a Operation) {
        if version > self.version {
            *self = Self { version, from: Some(from) };
        }
    }
}

/// The newest versions of one key that a session has read and written.
#[derive(Clone, Copy, Default)]
struct Floor<'a> {
    read: Known<'a>,
    written: Known<'a>,
}

/// Checks all sessions of a history, and that every stale read returns a written value.
pub fn check(operations: &[Operation]) -> Report {
    let mut report = Report::default();
    let writes = Writes::gather(operations);
    let mut sessions: BTreeMap<u64, Vec<&Operation>> = BTreeMap::new();
    for operation in operations {
        if let Some(session) = operation.session {
            sessions.entry(session).or_default().push(operation);
        }
        if operation.stale && operation.is_ok() {
            writes.check_source(operation, &mut report);
        }
    }
    for (session, calls) in &mut sessions {
        check_session(*session, calls, &writes, &mut report);
    }
    report
}

fn check_session(session: u64, calls: &mut [&Operation], writes: &Writes<'_>, report: &mut Report) {
    calls.sort_by_key(|operation| operation.start_us);
    let mut ended: Vec<&Operation> =
        calls.iter().copied().filter(|operation| operation.is_ok()).collect();
    ended.sort_by_key(|operation| operation.end_us);

    let mut ended = ended.into_iter().peekable();
    let mut floors: BTreeMap<&str, Floor<'_>> = BTreeMap::new();
    let mut groups: HashMap<u64, Known<'_>> = HashMap::new();
    for operation in calls.iter().filter(|operation| operation.is_ok()) {
        // Only calls that ended before this one began precede it in the session.
        while let Some(before) = ended.next_if(|before| before.end_us < Some(operation.start_us)) {
            remember(before, &mut floors, &mut groups);
        }

        for (key, version) in reads(operation, &floors) {
            let floor = floors.get(key).copied().unwrap_or_default();
            report.checked += 1;
            let absent_is_wrong =
                |floor: u64| version.is_none() && !writes.deleted_since(key, floor, operation);
            for (Known { version: known, from }, name) in
                [(floor.written, "read your writes"), (floor.read, "monotonic reads")]
            {
                if known > 0
                    && (version.is_some_and(|version| version < known) || absent_is_wrong(known))
                {
                    let found = version
                        .map_or("it absent".to_owned(), |version| format!("version {version}"));
                    let what = format!(
                        "{name}: session {session} knows version {known} of `{key}`, and then \
                         `{operation}` finds {found}"
                    );
                    report
                        .violations
                        .push(Violation::new(what, from.into_iter().chain([*operation])));
                }
            }
        }

        if let (Some(version), true) = (operation.version(), operation.written().is_some()) {
            report.checked += 1;
            let of_key = floors.get(operation.key.as_str()).map(|floor| floor.written);
            let of_group = operation.group.and_then(|group| groups.get(&group)).copied();
            let Known { version: floor, from } = of_key
                .into_iter()
                .chain(of_group)
                .max_by_key(|known| known.version)
                .unwrap_or_default();
            if version <= floor {
                let what = format!(
                    "monotonic writes: session {session} has written version {floor}, and then \
                     `{operation}` gets version {version}"
                );
                report.violations.push(Violation::new(what, from.into_iter().chain([*operation])));
            }
        }
    }
}

fn remember<'a>(
    operation: &'a Operation,
    floors: &mut BTreeMap<&'a str, Floor<'a>>,
    groups: &mut HashMap<u64, Known<'a>>,
) {
    if let (Some(version), true) = (operation.version(), operation.written().is_some()) {
        floors.entry(&operation.key).or_default().written.learn(version, operation);
        if let Some(group) = operation.group {
            groups.entry(group).or_default().learn(version, operation);
        }
    }
    for (key, version) in answers(operation) {
        if let Some(version) = version {
            floors.entry(key).or_default().read.learn(version, operation);
        }
    }
}

/// Returns the keys and versions in a response, omitting values whose version is unknown.
fn answers(operation: &Operation) -> Vec<(&str, Option<u64>)> {
    match &operation.outcome {
        Outcome::Ok { reply: Reply::Value(None), .. } => vec![(operation.key.as_str(), None)],
        Outcome::Ok { reply: Reply::Value(Some(_)), version: Some(version) } => {
            vec![(operation.key.as_str(), Some(*version))]
        }
        Outcome::Ok { reply: Reply::Rows(rows), .. } => {
            rows.iter().map(|(key, (_, version))| (key.as_str(), Some(*version))).collect()
        }
        _ => Vec::new(),
    }
}

/// Like [`answers`], but also reports a key as absent if the session has seen it and a snapshot
/// lacks it.
fn reads<'a>(
    operation: &'a Operation,
    floors: &BTreeMap<&'a str, Floor<'a>>,
) -> Vec<(&'a str, Option<u64>)> {
    let mut reads = answers(operation);
    if let Outcome::Ok { reply: Reply::Rows(rows), .. } = &operation.outcome {
        let known = floors
            .keys()
            .filter(|key| key.starts_with(&operation.key) && !rows.contains_key(**key));
        reads.extend(known.map(|key| (*key, None)));
    }
    reads
}

/// All register writes that may have been applied, by key and value (`None` for deletes).
pub(crate) struct Writes<'a> {
    of: HashMap<(&'a str, Option<&'a str>), Vec<&'a Operation>>,
}

impl<'a> Writes<'a> {
    pub(crate) fn gather(operations: &'a [Operation]) -> Self {
        let mut of: HashMap<(&str, Option<&str>), Vec<&Operation>> = HashMap::new();
        for operation in operations.iter().filter(|operation| operation.may_have_applied()) {
            if let Some(value) = operation.written() {
                of.entry((&operation.key, value)).or_default().push(operation);
            }
        }
        Self { of }
    }

    /// Returns the writes of `value` to `key` that began before `read` ended.
    fn before<'b>(
        &'b self,
        key: &'b str,
        value: Option<&'b str>,
        read: &Operation,
    ) -> impl Iterator<Item = &'b &'a Operation> {
        let end_us = read.end_us;
        let writes = self.of.get(&(key, value)).into_iter().flatten();
        writes.filter(move |write| end_us.is_none_or(|end| write.start_us <= end))
    }

    /// Returns whether a delete at or after version `floor` can explain why `read` finds nothing.
    pub(crate) fn deleted_since(&self, key: &str, floor: u64, read: &Operation) -> bool {
        self.before(key, None, read)
            .any(|delete| delete.version().is_none_or(|version| version >= floor))
    }

    fn check_source(&self, read: &Operation, report: &mut Report) {
        let Outcome::Ok { reply: Reply::Value(Some(value)), version } = &read.outcome else {
            return;
        };
        report.checked += 1;
        let fits = |write: &&Operation| {
            version.is_none() || write.version().is_none() || write.version() == *version
        };
        if !self.before(&read.key, Some(value), read).any(fits) {
            let what = format!(
                "read from nowhere: `{read}`, but no write that may have applied wrote that before"
            );
            report.violations.push(Violation::new(what, [read]));
        }
    }
}
