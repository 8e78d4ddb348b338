//! History checkers: pure functions from the clients' observations and the store's final state to a list of violations.
//!
//! Every acknowledged write carries its version, and the versions of one key follow log order. There is therefore no need
//! to search for a linearization. It only remains to check that the given order agrees with the observations and with real
//! time.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Action, Operation, Outcome};

pub mod kept;

/// The final value and version of each key. A key that is not in the map is absent.
pub type Finals = BTreeMap<String, (String, u64)>;

/// Groups the operations by key, each group in order of invocation.
fn by_key(operations: &[Operation]) -> BTreeMap<&str, Vec<&Operation>> {
    let mut keys: BTreeMap<&str, Vec<&Operation>> = BTreeMap::new();
    for operation in operations {
        keys.entry(&operation.key).or_default().push(operation);
    }
    for of_key in keys.values_mut() {
        of_key.sort_by_key(|operation| operation.invoked_us);
    }
    keys
}

fn written(operation: &Operation) -> Option<&str> {
    match &operation.action {
        Action::Write { value } => Some(value),
        Action::Read => None,
    }
}

/// Checks registers, which are keys that are read and written with values unique to the key.
///
/// - Every value that is stored or was read comes from a write that did not fail.
/// - No acknowledged write is lost: the final version is at least that of every acknowledged write.
/// - A version always identifies the same value.
/// - A call that starts after another has returned sees that call's version or a later one. Since versions give the order,
///   this is linearizability.
pub fn registers(operations: &[Operation], finals: &Finals) -> Vec<String> {
    let mut violations = Vec::new();
    let keys = by_key(operations);
    for (key, of_key) in &keys {
        let seen = seen_values(key, of_key, finals.get(*key), &mut violations);
        check_sources(key, of_key, &seen, &mut violations);
        check_real_time(key, of_key, finals.get(*key), &mut violations);
    }
    violations.extend(invented_keys(&keys, finals));
    violations
}

fn invented_keys<'a>(keys: &'a BTreeMap<&str, Vec<&Operation>>, finals: &'a Finals) -> impl Iterator<Item = String> + 'a {
    finals.keys().filter(|key| !keys.contains_key(key.as_str())).map(|key| format!("{key}: in the store, but nobody wrote it"))
}

/// Maps each version to its value, using acknowledged writes, reads and the final state.
fn seen_values<'a>(
    key: &str,
    operations: &[&'a Operation],
    last: Option<&'a (String, u64)>,
    violations: &mut Vec<String>,
) -> BTreeMap<u64, &'a str> {
    let mut seen: BTreeMap<u64, &str> = BTreeMap::new();
    let calls = operations.iter().filter_map(|operation| match &operation.outcome {
        Outcome::Ok { version, value } => written(operation).or(value.as_deref()).map(|value| (*version, value)),
        _ => None,
    });
    for (version, value) in calls.chain(last.map(|(value, version)| (*version, value.as_str()))) {
        if let Some(other) = seen.insert(version, value)
            && other != value
        {
            violations.push(format!("{key}: version {version} was seen with the value {other} and with {value}"));
        }
    }
    seen
}

fn check_sources(key: &str, operations: &[&Operation], seen: &BTreeMap<u64, &str>, violations: &mut Vec<String>) {
    let mut acknowledged: BTreeMap<&str, BTreeSet<u64>> = BTreeMap::new();
    let mut possible = BTreeSet::new();
    for operation in operations {
        let Some(value) = written(operation) else { continue };
        match &operation.outcome {
            Outcome::Ok { version, .. } => {
                acknowledged.entry(value).or_default().insert(*version);
            }
            Outcome::Unknown { .. } => {
                possible.insert(value);
            }
            Outcome::Failed { .. } => {}
        }
    }
    for (version, value) in seen {
        match acknowledged.get(value) {
            Some(versions) if versions.contains(version) => {}
            Some(versions) => violations.push(format!(
                "{key}: the value {value} was acknowledged with version {versions:?} and seen with {version}: it was applied twice"
            )),
            None if possible.contains(value) => {}
            None => violations.push(format!(
                "{key}: the value {value} (version {version}) was seen, but no write of it was acknowledged or left open"
            )),
        }
    }
}

fn check_real_time(key: &str, operations: &[&Operation], last: Option<&(String, u64)>, violations: &mut Vec<String>) {
    // Walk the operations in completion order and in invocation order together. `floor` is the newest version that had been
    // returned to any client before the current operation began.
    let mut completed: Vec<(u64, u64)> = Vec::new();
    for operation in operations {
        if let Outcome::Ok { version, .. } = operation.outcome {
            completed.push((operation.completed_us, version));
        }
    }
    completed.sort_unstable();
    let (mut next, mut floor) = (0, 0);
    for operation in operations {
        while completed.get(next).is_some_and(|(at, _)| *at < operation.invoked_us) {
            floor = floor.max(completed[next].1);
            next += 1;
        }
        let Outcome::Ok { version, .. } = operation.outcome else { continue };
        let is_write = written(operation).is_some();
        if version < floor || (is_write && version == floor) {
            let what = if is_write { "written" } else { "read" };
            violations.push(format!(
                "{key}: client {} has {what} version {version} at {} us, but version {floor} had been returned before it called",
                operation.client, operation.invoked_us
            ));
        }
    }
    let newest = completed.iter().map(|(_, version)| *version).max().unwrap_or(0);
    let final_version = last.map_or(0, |(_, version)| *version);
    if final_version < newest {
        violations
            .push(format!("{key}: version {newest} was acknowledged, in the end the store has {final_version}: a write is lost"));
    }
}

/// Checks counters. Each write adds one to the value that its writer read, on the condition that the key has not changed
/// since.
///
/// - Each increment is applied exactly once: acknowledged <= final <= acknowledged + unknown.
/// - No two acknowledged writes produced the same number, which would be a lost update.
pub fn counters(operations: &[Operation], finals: &Finals) -> Vec<String> {
    let mut violations = Vec::new();
    let keys = by_key(operations);
    for (key, of_key) in &keys {
        let mut made: BTreeMap<&str, u32> = BTreeMap::new();
        let (mut acknowledged, mut unknown) = (0_u64, 0_u64);
        for operation in of_key {
            let Some(value) = written(operation) else { continue };
            match operation.outcome {
                Outcome::Ok { .. } => {
                    acknowledged += 1;
                    *made.entry(value).or_default() += 1;
                }
                Outcome::Unknown { .. } => unknown += 1,
                Outcome::Failed { .. } => {}
            }
        }
        for (value, times) in made.iter().filter(|(_, times)| **times > 1) {
            violations.push(format!("{key}: {times} acknowledged increments made the number {value}: updates are lost"));
        }
        let last = finals.get(*key).map_or("0", |(value, _)| value.as_str());
        let Ok(count) = last.parse::<u64>() else {
            violations.push(format!("{key}: the final value `{last}` is not a number"));
            continue;
        };
        if count < acknowledged {
            violations
                .push(format!("{key}: {acknowledged} increments were acknowledged, the counter has {count}: some are lost"));
        }
        if count > acknowledged + unknown {
            violations.push(format!(
                "{key}: the counter has {count}, but only {acknowledged} increments were acknowledged and {unknown} left open: some were \
                 applied twice"
            ));
        }
    }
    violations.extend(invented_keys(&keys, finals));
    violations
}

/// Checks counters with a single writer that knows the version of its last write. No condition may fail, since that would
/// mean that one of the writer's own calls was applied twice.
pub fn unfailed(operations: &[Operation]) -> Vec<String> {
    let failed = operations.iter().filter_map(|operation| match &operation.outcome {
        Outcome::Failed { kind, why } if kind == "condition_failed" => Some((operation, why)),
        _ => None,
    });
    failed
        .map(|(operation, why)| {
            let Operation { key, client, .. } = operation;
            format!("{key}: only client {client} writes it, but its condition failed ({why}): a retry was applied twice")
        })
        .collect()
}

/// Checks claims, which are keys that are each written by a single call on the condition that they are absent. The client
/// retries the call until it gets a response. A failed condition can only mean that the call was applied twice.
///
/// Every acknowledged key must exist with its value and version. No key may exist whose write failed or was never issued.
pub fn claims(operations: &[Operation], finals: &Finals) -> Vec<String> {
    let mut violations = Vec::new();
    let keys = by_key(operations);
    for (key, of_key) in &keys {
        let [claim] = of_key.as_slice() else {
            violations.push(format!("{key}: claimed by {} calls; a claim is made once (the test is wrong)", of_key.len()));
            continue;
        };
        let value = written(claim).unwrap_or_default();
        match (&claim.outcome, finals.get(*key)) {
            (Outcome::Ok { version, .. }, Some((found, at))) if found == value && at == version => {}
            (Outcome::Ok { version, .. }, found) => violations
                .push(format!("{key}: acknowledged as {value} at version {version}, in the end the store has {found:?}")),
            (Outcome::Failed { kind, why }, _) if kind == "condition_failed" => {
                violations
                    .push(format!("{key}: nobody else writes it, but its condition failed ({why}): a retry was applied twice"));
            }
            (Outcome::Failed { why, .. }, Some(found)) => {
                violations.push(format!("{key}: certainly not applied ({why}), but the store has {found:?}"));
            }
            (Outcome::Unknown { .. }, Some((found, _))) if found != value => {
                violations.push(format!("{key}: only {value} was ever written, but the store has {found}"));
            }
            _ => {}
        }
    }
    violations.extend(invented_keys(&keys, finals));
    violations
}

/// Checks scanned rows, given as (key, version). Keys must be strictly ascending, and no version may be above the snapshot
/// version `at`.
pub fn ordered(keys: &[(String, u64)], at: u64) -> Vec<String> {
    let unsorted = keys.windows(2).filter(|pair| pair[0].0 >= pair[1].0);
    let mut violations: Vec<_> = unsorted.map(|pair| format!("`{}` comes before `{}`", pair[0].0, pair[1].0)).collect();
    let late = keys.iter().filter(|(_, version)| *version > at);
    violations.extend(late.map(|(key, version)| format!("`{key}` has version {version}, above the snapshot {at}")));
    violations
}

#[cfg(test)]
mod tests;
