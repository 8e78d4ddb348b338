//! Checks bounded-staleness reads. A read with staleness bound B must see every write that was
//! acknowledged more than B before the read began. If the response reports its own staleness
//! (`age_us`), that value is used as B. The check compares versions, which increase with each write
//! to a key.

use std::collections::HashMap;

use crate::history::{Call, Operation, Outcome, Reply};
use crate::session::{Report, Violation, Writes};

/// Checks each stale read against the staleness that it reports. If it reports none and has no
/// session, it is checked against `bound_us`.
pub fn check(operations: &[Operation], bound_us: u64) -> Report {
    let mut report = Report::default();
    let writes = Writes::gather(operations);
    let mut acknowledged: HashMap<&str, Vec<(u64, u64, &Operation)>> = HashMap::new();
    for write in operations.iter().filter(|operation| operation.written().is_some()) {
        if let (Some(version), Some(end_us)) = (write.version(), write.end_us) {
            acknowledged.entry(&write.key).or_default().push((end_us, version, write));
        }
    }

    let bounded = |read: &&Operation| {
        read.call == Call::Get && read.stale && (read.session.is_none() || read.age_us.is_some())
    };
    for read in operations.iter().filter(bounded) {
        let found = match &read.outcome {
            Outcome::Ok { reply: Reply::Value(None), .. } => None,
            Outcome::Ok { version: Some(version), .. } => Some(*version),
            _ => continue,
        };

        report.checked += 1;
        let bound_us = read.age_us.unwrap_or(bound_us);
        let of_key = acknowledged.get(read.key.as_str()).into_iter().flatten();
        let before = of_key.filter(|(end_us, _, _)| end_us + bound_us < read.start_us);
        let Some((end_us, known, write)) = before.copied().max_by_key(|(_, version, _)| *version)
        else {
            continue;
        };
        if found.map_or(!writes.deleted_since(&read.key, known, read), |found| found < known) {
            let ago_us = read.start_us - end_us;
            let what = format!(
                "too old: `{read}` may be {bound_us} us old, and version {known} was acknowledged \
                 {ago_us} us before it was called"
            );
            report.violations.push(Violation::new(what, [write, read]));
        }
    }

    report
}
