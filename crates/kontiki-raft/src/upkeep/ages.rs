//! Estimates the age of positions in a growing sequence, such as a group's log, from periodic
//! samples.

use std::collections::HashMap;

use kontiki_types::PartitionId;
use tokio::time::{Duration, Instant};

use crate::node::groups::Groups;

/// For each group, the end of its log at the last sample.
#[derive(Default)]
pub(crate) struct Ages {
    marks: HashMap<PartitionId, (Instant, u64)>,
}

impl Ages {
    /// Returns roughly where the log ended at least `age` ago, or 0 if that is unknown.
    pub(crate) fn older_than(
        &mut self,
        partition: PartitionId,
        next: u64,
        now: Instant,
        age: Duration,
    ) -> u64 {
        let (since, mark) = *self.marks.entry(partition).or_insert((now, next));
        if now.saturating_duration_since(since) < age {
            return 0;
        }
        self.marks.insert(partition, (now, next));
        mark
    }

    /// Forgets the groups that are no longer open.
    pub(crate) fn keep_only(&mut self, groups: &Groups) {
        self.marks.retain(|partition, _| groups.get(*partition).is_some());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ages_are_told_from_where_the_log_ended_then() {
        let mut ages = Ages::default();
        let age = Duration::from_secs(10);
        let p = PartitionId(2);
        let start = Instant::now();
        let mut at =
            |seconds, next| ages.older_than(p, next, start + Duration::from_secs(seconds), age);
        assert_eq!(at(0, 50), 0);
        assert_eq!(at(9, 80), 0);
        assert_eq!(at(10, 90), 50, "what was there ten seconds ago");
        assert_eq!(at(20, 95), 90);
    }
}
