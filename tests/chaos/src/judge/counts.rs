//! Counts the calls of a history. Also counts the acknowledged writes that were lost, applied
//! twice, or missed by a read that should have seen them. The checkers find more kinds of
//! violation, but these numbers are easy to understand.
//!
//! **Invariant:** a nonzero count of lost writes, duplicate writes or stale reads is a bug. These
//! counts are deduced from versions and final reads, never from an unknown outcome.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_checker::history::{Call, Operation, Outcome, Reply};
use serde::Serialize;

use super::Finding;

/// The counts of one history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Counts {
    /// All calls.
    pub calls: u64,
    /// Acknowledged calls.
    pub ok: u64,
    /// Calls whose condition did not hold.
    pub refused: u64,
    /// Calls that failed and certainly had no effect.
    pub failed: u64,
    /// Calls with an unknown outcome.
    pub unknown: u64,
    /// Acknowledged writes.
    pub acknowledged_writes: u64,
    /// The number of objects (registers, counters and sets) whose last acknowledged call is a read.
    pub read_at_the_end: u64,
    /// Acknowledged writes that are missing at the end.
    pub lost_writes: u64,
    /// Writes that were applied more than once.
    pub doubled_writes: u64,
    /// Linearizable reads that returned a version older than one that was acknowledged before the
    /// read began.
    pub stale_reads: u64,
    #[serde(skip)]
    sentences: Vec<String>,
}

impl Counts {
    /// Computes the counts of a history.
    pub fn of(history: &[Operation]) -> Self {
        let mut counts = Self { calls: history.len() as u64, ..Self::default() };
        let mut objects: BTreeMap<&str, Vec<&Operation>> = BTreeMap::new();
        for operation in history {
            match operation.outcome {
                Outcome::Ok { .. } => counts.ok += 1,
                Outcome::Refused => counts.refused += 1,
                Outcome::Failed { .. } => counts.failed += 1,
                Outcome::Unknown { .. } => counts.unknown += 1,
            }
            counts.acknowledged_writes += u64::from(operation.is_ok() && operation.call.changes());
            if operation.call != Call::Snapshot {
                objects.entry(&operation.key).or_default().push(operation);
            }
        }

        for (key, calls) in &objects {
            let last = calls.iter().filter(|call| call.is_ok()).max_by_key(|call| call.start_us);
            counts.read_at_the_end += u64::from(last.is_some_and(|call| !call.call.changes()));
            counts.count_stale(key, calls);
            if let Some(last) = last {
                counts.count_lost(key, calls, last);
            }
        }

        counts
    }

    /// Returns `wrongs` (the violations that clients detected themselves) and then the counted
    /// anomalies, as findings.
    pub fn findings(&self, wrongs: &[String]) -> Vec<Finding> {
        wrongs.iter().chain(&self.sentences).map(Finding::plain).collect()
    }

    /// Counts linearizable reads that returned a version older than one acknowledged before they
    /// began.
    fn count_stale(&mut self, key: &str, calls: &[&Operation]) {
        let mut ended: Vec<(u64, u64)> =
            calls.iter().filter_map(|call| Some((call.end_us?, call.version()?))).collect();
        ended.sort_unstable();
        let mut by_start: Vec<&&Operation> = calls
            .iter()
            .filter(|call| call.is_ok() && call.call == Call::Get && !call.stale)
            .collect();
        by_start.sort_by_key(|call| call.start_us);
        let mut next = 0;
        let mut newest = 0;
        for read in by_start {
            while let Some((_, version)) = ended.get(next).filter(|(end, _)| *end < read.start_us) {
                newest = newest.max(*version);
                next += 1;
            }
            // A read that finds no key is not counted as stale: it has no version to compare, and
            // the key may have been deleted.
            if let Some(version) = read.version().filter(|version| *version < newest) {
                self.stale_reads += 1;
                let process = read.process;
                self.sentences.push(format!(
                    "`{key}`: process {process} read version {version} after {newest} had been \
                     returned"
                ));
            }
        }
    }

    /// Counts the writes that the last read of an object is missing or shows more than once.
    fn count_lost(&mut self, key: &str, calls: &[&Operation], last: &Operation) {
        let Outcome::Ok { reply, .. } = &last.outcome else { return };
        let before = |call: &&&Operation| call.end_us.is_some_and(|end| end < last.start_us);
        match reply {
            Reply::Members(found) => {
                let found: BTreeSet<&str> = found.iter().map(String::as_str).collect();
                let added = |call: &&Operation| match &call.call {
                    Call::Add { element } if call.is_ok() => Some(element.clone()),
                    _ => None,
                };
                let lost: Vec<String> = calls
                    .iter()
                    .filter(before)
                    .filter_map(added)
                    .filter(|element| !found.contains(element.as_str()))
                    .collect();
                self.lost_writes += lost.len() as u64;
                self.sentences.extend(
                    lost.iter().map(|element| {
                        format!("`{key}`: the acknowledged element {element} is lost")
                    }),
                );
            }
            Reply::Number(number) if last.call == Call::Count => {
                let adds = || calls.iter().filter(|call| call.call == Call::Increment);
                let acknowledged = adds().filter(before).filter(|call| call.is_ok()).count() as u64;
                let possible = adds().filter(|call| call.may_have_applied()).count() as u64;
                self.lost_writes += acknowledged.saturating_sub(*number);
                self.doubled_writes += number.saturating_sub(possible);
                if *number < acknowledged {
                    self.sentences.push(format!(
                        "`{key}`: {acknowledged} additions were acknowledged, the counter has \
                         {number}"
                    ));
                }

                if *number > possible {
                    self.sentences.push(format!(
                        "`{key}`: at most {possible} additions can have been applied, the counter \
                         has {number}"
                    ));
                }
            }
            Reply::Value(found) if !last.stale => {
                let newest = calls
                    .iter()
                    .filter(before)
                    .filter(|call| call.call.changes())
                    .filter_map(|call| call.version())
                    .max();
                let Some(newest) = newest else { return };
                // A delete explains an absent key, even if the outcome of the delete is unknown.
                let deletes = || {
                    calls.iter().filter(|call| call.call == Call::Delete && call.may_have_applied())
                };
                let is_deleted = found.is_none()
                    && deletes()
                        .any(|delete| delete.version().is_none_or(|version| version >= newest));
                if last.version().map_or(!is_deleted, |version| version < newest) {
                    self.lost_writes += 1;
                    self.sentences
                        .push(format!("`{key}`: the acknowledged version {newest} is lost"));
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use kontiki_checker::timeline;

    use super::*;

    fn counts(text: &str) -> Counts {
        Counts::of(&timeline::parse(text).expect("lanes"))
    }

    #[test]
    fn lost_doubled_and_stale_are_told_from_unknown() {
        let set = counts(
            "p1 [add s 1] [add s 2] [add s 3 ? \n\
             p2                                     [members s 1]",
        );
        assert_eq!(
            (set.lost_writes, set.unknown, set.acknowledged_writes, set.read_at_the_end),
            (1, 1, 2, 1)
        );
        let twice = counts("p1 [inc c 1] [inc c 2]\np2                       [count c 3]");
        assert_eq!((twice.lost_writes, twice.doubled_writes), (0, 1));
        let open = counts("p1 [inc c 1] [inc c ? \np2                       [count c 2]");
        assert_eq!((open.lost_writes, open.doubled_writes), (0, 0));
        let lost = counts("p1 [inc c 1] [inc c 2]\np2                       [count c 1]");
        assert_eq!((lost.lost_writes, lost.doubled_writes), (1, 0));
        let stale = counts(
            "p1 [put x 1 @5] [put x 2 @6]\n\
             p2                                 [get x 1 @5]",
        );
        assert_eq!((stale.stale_reads, stale.lost_writes), (1, 1));
        let gone = counts("p1 [put x 1 @5]\np2                       [get x -]");
        assert_eq!((gone.lost_writes, gone.sentences.len()), (1, 1));
        let deleted = counts(
            "p1 [put x 1 @5] [del x ? \n\
             p2                                 [get x -]",
        );
        assert_eq!(deleted.lost_writes, 0);
        let overlap = counts("p1 [put x 1 @5] [put x 2 @6]\np2                   [get x 1 @5]");
        assert_eq!((overlap.stale_reads, overlap.lost_writes), (0, 0));
        let session = counts(
            "p1 [put x 1 @5] [put x 2 @6]\n\
             p2                                 [get~ x 1 @5]",
        );
        assert_eq!((session.stale_reads, session.lost_writes), (0, 0));
    }
}
