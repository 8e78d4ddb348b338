//! Checks cause and effect: each write gets a version above every version that its caller has read
//! or written before, in any partition (Lamport's clock condition).

use std::collections::BTreeMap;

use crate::history::{Operation, Outcome, Reply};
use crate::session::{Report, Violation};

/// Checks the calls that ended before `until_us`. The order is not promised once a clock is far
/// ahead of another, so pass the time at which that first happened.
pub fn check(operations: &[Operation], until_us: u64) -> Report {
    let mut calls: Vec<_> = operations
        .iter()
        .filter(|call| call.end_us.is_some_and(|end_us| end_us < until_us))
        .collect();
    calls.sort_by_key(|call| call.start_us);

    let mut report = Report::default();
    let mut floors: BTreeMap<u64, (u64, &Operation)> = BTreeMap::new();
    for call in calls {
        let Some(version) = newest_version(call) else { continue };
        report.checked += u64::from(call.call.changes());
        match floors.get(&call.process).filter(|(floor, _)| *floor >= version) {
            None => {
                floors.insert(call.process, (version, call));
            }
            Some((_, cause)) if call.call.changes() => {
                let what = format!(
                    "effect before cause: process {} sees `{cause}`, and then `{call}`",
                    call.process
                );
                report.violations.push(Violation::new(what, [*cause, call]));
            }
            Some(_) => {}
        }
    }
    report
}

/// Returns the version of the newest write that a call made or saw.
fn newest_version(call: &Operation) -> Option<u64> {
    match &call.outcome {
        Outcome::Ok { reply: Reply::Rows(rows), .. } => {
            rows.values().map(|(_, version)| *version).max()
        }
        _ => call.version(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn violations(lanes: &str, until_us: u64) -> usize {
        check(&crate::timeline::parse(lanes).unwrap(), until_us).violations.len()
    }

    #[test]
    fn a_write_follows_what_its_caller_saw_in_any_partition() {
        assert_eq!(violations("p1  [put x 1 @9 %4]  [put y 1 @8 %5]", u64::MAX), 1);
        assert_eq!(violations("p1  [get x 1 @9]  [get z 1 @2]  [put y 1 @9]", u64::MAX), 1);
    }

    #[test]
    fn reads_other_callers_and_late_calls_may_have_lower_versions() {
        assert_eq!(violations("p1  [put x 1 @9]  [get y 1 @8]  [put y 2 @10]", u64::MAX), 0);
        assert_eq!(violations("p1  [put x 1 @9]\np2                [put y 1 @8]", u64::MAX), 0);
        assert_eq!(violations("p1  [put x 1 @9]  [put y 1 @8]", 0), 0);
    }
}
