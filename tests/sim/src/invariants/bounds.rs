//! On each replica, the log indexes satisfy purged <= snapshot <= applied <= committed. The log
//! drops only entries that a snapshot covers, a snapshot covers only applied entries, and only
//! committed entries are applied.
//!
//! Source: Raft sections 5.3 and 7, and the log compaction of `kontiki-raft`
//! (`purged <= durable <= applied`).

use std::collections::{BTreeMap, VecDeque};

use kontiki_types::{NodeId, PartitionId, ReplicaId};

use super::Invariant;
use crate::clock;
use crate::watch::Seen;

/// How long Raft's reported commit index may lag behind the applied index, as it does while Raft's
/// core waits for a stalled disk.
const TOLD_WITHIN_US: u64 = 10_000_000;

/// Identifies a replica during one run of its node's process.
type Life = (NodeId, u64, PartitionId, ReplicaId);

/// The recent applied indexes of each replica, with the times at which they were seen.
#[derive(Default)]
pub(crate) struct Bounds {
    applied: BTreeMap<Life, VecDeque<(u64, u64)>>,
}

impl Invariant for Bounds {
    fn name(&self) -> &'static str {
        "purged <= snapshot <= applied <= committed"
    }

    fn check(&mut self, seen: &Seen) -> Result<(), String> {
        let now = clock::now_us();
        for (node, group) in seen.replicas().filter(|(_, group)| group.fault.is_none()) {
            let purged = group.purged_next;
            let snapshot = group.snapshot_next;
            let applied = group.applied_next;
            let committed = group.committed_next;
            let history = self
                .applied
                .entry((node.node, node.start, group.partition, group.replica))
                .or_default();
            if history.back().is_none_or(|(_, last)| *last != applied) {
                history.push_back((now, applied));
            }

            let mut was_applied = 0;
            while let Some((at, then)) = history.front().copied()
                && at + TOLD_WITHIN_US < now
            {
                was_applied = then;
                history.pop_front();
            }

            // A restarted replica reports its purged index before it reports its snapshot index.
            let snapshot_known = snapshot > 0;
            if (snapshot_known && purged > snapshot)
                || purged > applied
                || snapshot > applied
                || was_applied > committed
            {
                return Err(format!(
                    "{} of {}: purged before {purged}, snapshot before {snapshot}, applied before \
                     {applied} and 10 s ago {was_applied}, committed before {committed}",
                    group.partition, node.node
                ));
            }
        }

        Ok(())
    }
}
