//! Compares the history of a test either with the store that the test ran on ([`judge`]), or with a
//! copy of that store ([`kept`]).

use std::collections::{BTreeMap, BTreeSet};

use kontiki_checker::history::{Call, Operation, Outcome, Reply};
use kontiki_checker::linear::{self, Budget};

pub mod kept;

/// The final value and version of each key. A key that is not in the map is absent.
pub type Finals = BTreeMap<String, (String, u64)>;

/// The suffix of a counter that several callers increment.
pub(crate) const SHARED_COUNTER: &str = "/counter";
/// The suffix of a counter that one caller increments.
pub(crate) const LONE_COUNTER: &str = "/exact";

/// Checks that the history is linearizable if it is followed by a read of each key that returns its
/// final state. This exposes writes that were lost, applied twice or never issued. Also checks that
/// conditions fail only on shared counters.
pub fn judge(operations: &[Operation], finals: &Finals) -> Vec<String> {
    let keys: BTreeSet<&String> =
        operations.iter().map(|operation| &operation.key).chain(finals.keys()).collect();
    let last_us = operations
        .iter()
        .map(|operation| operation.end_us.unwrap_or(operation.start_us))
        .max()
        .unwrap_or(0);
    let reads = keys.into_iter().map(|key| {
        let (value, version) = finals.get(key).cloned().unzip();
        let outcome = Outcome::Ok { reply: Reply::Value(value), version };
        let at = last_us + 1;
        Operation {
            outcome,
            start_us: at,
            end_us: Some(at),
            ..Operation::invoked(0, key, Call::Get)
        }
    });
    let report = linear::check(
        &operations.iter().cloned().chain(reads).collect::<Vec<_>>(),
        Budget::default(),
    );
    let violated = report.violations.into_iter().map(|violation| violation.why);
    let undecided = report
        .undecided
        .into_iter()
        .map(|undecided| format!("{} is undecided: {}", undecided.key, undecided.why));
    let refused = operations
        .iter()
        .filter(|call| call.outcome == Outcome::Refused && !call.key.ends_with(SHARED_COUNTER));
    let refused = refused.map(|call| {
        format!("`{call}`: only this caller writes the key, so a retry was applied twice")
    });
    violated.chain(undecided).chain(refused).collect()
}

#[cfg(test)]
mod tests {
    use kontiki_checker::timeline::parse;

    use super::*;

    const LANE: &str = "p1  [cas a/counter =0 1 @1]  [cas a/counter =0 1 no]  [cas a/counter =1 2 \
                        @2]  [cas a/exact =0 1 @3]  [put a/register x @4]  [put a/register y @5]  \
                        [cas a/claim/0 - z @6]";

    fn finals() -> Finals {
        let last = [
            ("a/counter", "2", 2),
            ("a/exact", "1", 3),
            ("a/register", "y", 5),
            ("a/claim/0", "z", 6),
        ];
        last.into_iter()
            .map(|(key, value, version)| (key.to_owned(), (value.to_owned(), version)))
            .collect()
    }

    #[track_caller]
    fn finds(lane: &str, finals: &Finals, key: &str) {
        let violations = judge(&parse(lane).unwrap(), finals);
        assert!(
            matches!(violations.as_slice(), [only] if only.contains(key)),
            "{key}: {violations:?}"
        );
    }

    #[test]
    fn a_key_that_is_lost_written_twice_or_invented_is_found() {
        assert_eq!(judge(&parse(LANE).unwrap(), &finals()), Vec::<String>::new());
        for (key, (value, _)) in finals() {
            let mut wrong = finals();
            wrong.remove(&key);
            finds(LANE, &wrong, &key);
            for value in [value, "3".to_owned()] {
                wrong.insert(key.clone(), (value, 99));
                finds(LANE, &wrong, &key);
            }
        }
        let mut wrong = finals();
        wrong.insert("foreign".to_owned(), ("x".to_owned(), 7));
        finds(LANE, &wrong, "foreign");
    }

    #[test]
    fn a_failed_condition_of_a_lone_writer_is_found_even_if_it_is_linearizable() {
        finds(&format!("{LANE}  [cas a/exact =0 1 no]"), &finals(), "a/exact");
        finds(&format!("{LANE}  [cas a/claim/0 - z no]"), &finals(), "a/claim/0");
    }
}
