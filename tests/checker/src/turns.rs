//! Checks the distributed lock and the job queue of `kontiki-recipes`. A guarded write is
//! conditional on holding the lock, and jobs with the same order key must be processed in order.
//!
//! | rule | meaning |
//! |---|---|
//! | one holder | holders follow each other in fencing token order, and each learns of its loss before the next begins |
//! | still queued | a waiter that was removed from the wait queue never holds the lock |
//! | fencing | in version order, no guarded write of an earlier holder follows one of a later holder |
//! | once | each job that was pushed has exactly one result |
//! | in order | the results for one order key are in the order of its jobs |

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::expiry::Upsets;

/// The input of the checks.
#[derive(Clone, Debug, Default)]
pub struct Turns {
    /// For each fencing token, the period from acquisition until its holder stopped relying on the
    /// lock.
    pub holders_us: BTreeMap<u64, Range<u64>>,
    /// The fencing tokens of the waiters that a lock holder has removed from the wait queue.
    pub removed: BTreeSet<u64>,
    /// The version of each write made under the lock, and its holder's fencing token.
    pub guarded: BTreeSet<(u64, u64)>,
    /// The jobs whose push was acknowledged.
    pub pushed: BTreeSet<u128>,
    /// For each job result, in version order: the job's order key (jobs that share one run in
    /// order) and its id. `None` if the results were not read.
    pub results: Option<Vec<(String, u128)>>,
}

impl Turns {
    /// Checks the lock, and returns the number of holders.
    ///
    /// # Errors
    /// A description of the first violation.
    pub fn check_lock(&self, upsets: &Upsets) -> Result<usize, String> {
        if let Some(number) =
            self.removed.iter().find(|number| self.holders_us.contains_key(number))
        {
            return Err(format!(
                "locks: {number} was removed from the line before its turn, and is given the lock"
            ));
        }
        for ((one, first), (next, second)) in
            self.holders_us.iter().zip(self.holders_us.iter().skip(1))
        {
            if first.end > second.start + upsets.lead_us(&(first.start..second.start)) {
                return Err(format!(
                    "locks: two holders: {one} during {first:?} us, {next} during {second:?} us"
                ));
            }
        }
        let mut writes = self.guarded.iter().zip(self.guarded.iter().skip(1));
        if let Some(((_, newer), (version, older))) =
            writes.find(|((_, one), (_, next))| next < one)
        {
            return Err(format!(
                "locks: holder {older} writes at {version}, after holder {newer} has"
            ));
        }
        Ok(self.holders_us.len())
    }

    /// Checks the queue, and returns the number of completed jobs.
    ///
    /// # Errors
    /// A description of the first violation.
    pub fn check_queue(&self) -> Result<usize, String> {
        let Some(results) = &self.results else { return Ok(0) };
        let mut done = BTreeSet::new();
        let mut last = BTreeMap::new();
        for (order_key, job) in results {
            if !done.insert(*job) {
                return Err(format!("queue: the result of job {job} is written twice"));
            }
            if let Some(later) = last.insert(order_key, job).filter(|last| *last > job) {
                return Err(format!("queue: job {job} of {order_key} ends after job {later}"));
            }
        }
        self.pushed.difference(&done).next().map_or(Ok(done.len()), |job| {
            Err(format!("queue: job {job} is gone, without a result"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the verdict on a valid history after `spoil` has modified it.
    fn verdict(spoil: fn(&mut Turns)) -> String {
        let mut turns = Turns {
            holders_us: [(1, 0..10_000), (3, 20_000..30_000)].into(),
            removed: [2].into(),
            guarded: [(5, 1), (7, 3)].into(),
            pushed: [1, 2].into(),
            results: Some(vec![("k".to_owned(), 1), ("k".to_owned(), 2)]),
        };
        spoil(&mut turns);
        turns.check_lock(&Upsets::default()).and(turns.check_queue()).err().unwrap_or_default()
    }

    #[test]
    fn each_broken_rule_is_named() {
        assert_eq!(verdict(|_| {}), "");
        assert!(verdict(|turns| turns.removed.extend([3])).contains("removed"));
        assert!(
            verdict(|turns| turns.holders_us.extend([(4, 25_000..40_000)])).contains("two holders")
        );
        assert!(verdict(|turns| turns.guarded.extend([(8, 1)])).contains("after holder 3"));
        assert!(verdict(|turns| turns.pushed.extend([3])).contains("without a result"));
        assert!(
            verdict(|turns| turns.results.iter_mut().for_each(|all| all.extend_from_within(1..)))
                .contains("twice")
        );
        assert!(
            verdict(|turns| turns.results.iter_mut().for_each(|all| all.reverse()))
                .contains("ends after")
        );
    }
}
