//! Checks that a snapshot of many registers is a consistent cut. For each key, in any partition, it
//! must show the newest version at or below the snapshot's version.
//!
//! ```text
//!   key a   @3 ──── @7 ─────────── @12
//!   key b      @5 ───────── @9
//!                        │ snapshot @8: a@7 b@5. With b@9, or with a@3, it would mix versions.
//! ```
//!
//! Because the versions are known, the check needs no search. A consistent cut is weaker than
//! strict serializability, because each partition has its own clock. If two writes in different
//! partitions both overlap the snapshot call, the cut may contain the second and lack the first,
//! even though the first was acknowledged before the second began. [`crate::linear`] checks that
//! case with lists.
//!
//! **Invariant:** knowledge of versions comes only from acknowledgements and reads. A write with an
//! unknown outcome has a version only if some call returned it.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;

use crate::history::{Operation, Outcome, Reply};

/// The result of the check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The number of snapshots checked.
    pub snapshots: u64,
    /// The total number of rows in the checked snapshots.
    pub rows: u64,
    /// The violations found.
    pub violations: Vec<String>,
}

/// The known history of one key.
#[derive(Default)]
struct Known<'a> {
    /// The value at each version, or `None` for a delete.
    versions: BTreeMap<u64, Option<&'a str>>,
    /// The writes that may have been applied, by value.
    writes: HashMap<Option<&'a str>, Vec<&'a Operation>>,
    /// The end times of acknowledged writes, each with the highest-versioned write that had ended
    /// by then.
    ended: Vec<(u64, &'a Operation)>,
    /// The start times of acknowledged writes, each with the lowest-versioned write that started at
    /// or after that time.
    started: Vec<(u64, &'a Operation)>,
}

/// Checks all snapshots of a history.
pub fn check(operations: &[Operation]) -> Report {
    let mut report = Report::default();
    let mut keys: BTreeMap<&str, Known<'_>> = BTreeMap::new();
    for operation in operations {
        learn(operation, &mut keys, &mut report.violations);
    }

    keys.values_mut().for_each(Known::sort);
    for operation in operations {
        let Outcome::Ok { reply: Reply::Rows(rows), version } = &operation.outcome else {
            continue;
        };
        let Some(at) = *version else {
            report.violations.push(format!(
                "`{operation}` has no version: nothing says of what it is a snapshot"
            ));
            continue;
        };

        report.snapshots += 1;
        report.rows += rows.len() as u64;
        let of_prefix =
            keys.range::<str, _>((Bound::Included(operation.key.as_str()), Bound::Unbounded));
        for (key, known) in of_prefix.take_while(|(key, _)| key.starts_with(&operation.key)) {
            let row = rows.get(*key).map(|(value, version)| (value.as_str(), *version));
            if let Err(why) =
                known.check_row(row, at, operation).and_then(|()| known.check_time(at, operation))
            {
                report.violations.push(format!(
                    "`{key}` in `{operation}` (process {}): {why}",
                    operation.process
                ));
            }
        }

        let foreign = rows.keys().filter(|key| !key.starts_with(&operation.key));
        report.violations.extend(
            foreign.map(|key| format!("`{key}` in `{operation}`: it does not belong there")),
        );
    }

    report
}

fn learn<'a>(
    operation: &'a Operation,
    keys: &mut BTreeMap<&'a str, Known<'a>>,
    violations: &mut Vec<String>,
) {
    let mut name = |key: &'a str, version: u64, value: Option<&'a str>| {
        let known = keys.entry(key).or_default();
        let other = *known.versions.entry(version).or_insert(value);
        if other != value {
            violations.push(format!(
                "version {version} of `{key}` was seen as {} and as {}",
                text(other),
                text(value)
            ));
        }
    };

    match &operation.outcome {
        Outcome::Ok { reply: Reply::Value(Some(value)), version: Some(version) } => {
            name(&operation.key, *version, Some(value))
        }
        Outcome::Ok { reply: Reply::Rows(rows), .. } => {
            rows.iter().for_each(|(key, (value, version))| name(key, *version, Some(value)));
        }
        Outcome::Ok { reply: Reply::Done, version: Some(version) } => {
            if let Some(value) = operation.written() {
                name(&operation.key, *version, value);
            }
        }
        _ => {}
    }

    if let (Some(value), true) = (operation.written(), operation.may_have_applied()) {
        let known = keys.entry(&operation.key).or_default();
        known.writes.entry(value).or_default().push(operation);
        if operation.version().is_some() {
            known.started.push((operation.start_us, operation));
            known.ended.extend(operation.end_us.map(|end| (end, operation)));
        }
    }
}

fn text(value: Option<&str>) -> String {
    value.map_or_else(|| "absent".to_owned(), |value| format!("`{value}`"))
}

impl Known<'_> {
    /// Sorts `ended` and `started` by time. Then replaces each write with the highest-versioned one
    /// so far in `ended`, and with the lowest-versioned one from there on in `started`.
    fn sort(&mut self) {
        self.ended.sort_by_key(|(end, _)| *end);
        for at in 1..self.ended.len() {
            if self.ended[at - 1].1.version() > self.ended[at].1.version() {
                self.ended[at].1 = self.ended[at - 1].1;
            }
        }
        self.started.sort_by_key(|(start, _)| *start);
        for at in (1..self.started.len()).rev() {
            if self.started[at].1.version() < self.started[at - 1].1.version() {
                self.started[at - 1].1 = self.started[at].1;
            }
        }
    }

    /// Returns whether a write of `value` that began before `snapshot` ended satisfies `fits`.
    fn written(
        &self,
        value: Option<&str>,
        snapshot: &Operation,
        fits: impl Fn(&Operation) -> bool,
    ) -> bool {
        let before = |write: &Operation| snapshot.end_us.is_none_or(|end| write.start_us <= end);
        self.writes.get(&value).into_iter().flatten().any(|write| before(write) && fits(write))
    }

    /// Checks that the snapshot shows this key's newest known version at or below `at`.
    fn check_row(
        &self,
        row: Option<(&str, u64)>,
        at: u64,
        snapshot: &Operation,
    ) -> Result<(), String> {
        let newest =
            self.versions.range(..=at).next_back().map(|(version, value)| (*version, *value));
        match (row, newest) {
            (Some((_, version)), _) if version > at => {
                Err(format!("version {version} is above that of the snapshot"))
            }
            (Some((_, version)), Some((newest, value))) if newest > version => Err(format!(
                "it shows version {version}, but at {at} the key is {} (version {newest})",
                text(value)
            )),
            (Some((value, version)), _) => {
                let fits = |write: &Operation| {
                    write.version().is_none_or(|acknowledged| acknowledged == version)
                };
                let written = self.written(Some(value), snapshot, fits);
                if written {
                    Ok(())
                } else {
                    Err("no write that may have applied wrote that before".to_owned())
                }
            }
            (None, Some((version, Some(value)))) => {
                let deleted = self.written(None, snapshot, |delete| delete.version().is_none());
                if deleted {
                    Ok(())
                } else {
                    Err(format!(
                        "it is missing, but at {at} the key is `{value}` (version {version})"
                    ))
                }
            }
            (None, _) => Ok(()),
        }
    }

    /// Checks real-time order. A write acknowledged before the snapshot began must be at or below
    /// the snapshot's version, unless the snapshot may be stale. A write that began after the
    /// snapshot returned must be above that version.
    fn check_time(&self, at: u64, snapshot: &Operation) -> Result<(), String> {
        let before = self.ended.partition_point(|(end, _)| *end < snapshot.start_us);
        if let Some((_, write)) = before.checked_sub(1).map(|last| self.ended[last])
            && !snapshot.stale
            && write.version() > Some(at)
        {
            return Err(format!(
                "`{write}` was acknowledged before it was called: the snapshot is stale"
            ));
        }
        let after = self
            .started
            .partition_point(|(start, _)| snapshot.end_us.is_none_or(|end| *start <= end));
        if let Some((_, write)) = self.started.get(after)
            && write.version() <= Some(at)
        {
            return Err(format!(
                "`{write}` was called after it had returned, and changes what it showed"
            ));
        }
        Ok(())
    }
}
