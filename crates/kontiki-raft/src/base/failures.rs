//! Remembers which of a node's repeated tasks are failing, so that a lasting fault is logged once.

use std::collections::BTreeSet;

use kontiki_types::PartitionId;
use parking_lot::Mutex;

/// The tasks whose latest attempt has failed, each with its partition if it has one.
#[derive(Default)]
pub struct Failures(Mutex<BTreeSet<(&'static str, Option<PartitionId>)>>);

impl Failures {
    /// Records the outcome of an attempt. Returns its error, unless the previous attempt has failed
    /// too.
    pub fn first<'r, T, E>(
        &self,
        task: &'static str,
        partition: Option<PartitionId>,
        outcome: &'r Result<T, E>,
    ) -> Option<&'r E> {
        let mut failing = self.0.lock();
        match outcome {
            Ok(_) => {
                failing.remove(&(task, partition));
                None
            }
            Err(error) => failing.insert((task, partition)).then_some(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_is_new_again_only_after_a_success() {
        let failures = Failures::default();
        let is_new = |partition, outcome: Result<(), ()>| {
            failures.first("task", Some(PartitionId(partition)), &outcome).is_some()
        };
        let attempts =
            [(1, Err(())), (1, Err(())), (2, Err(())), (1, Ok(())), (1, Err(())), (2, Err(()))];
        assert_eq!(
            attempts.map(|(partition, outcome)| is_new(partition, outcome)),
            [true, false, true, false, true, false]
        );
    }
}
