//! An entry that one replica has applied is identical, forever, in the log of every replica that
//! has applied that far.
//!
//! Source: Raft's Leader Completeness and State Machine Safety (section 5.4 and figure 3).

use std::cell::LazyCell;
use std::collections::BTreeMap;

use kontiki_types::{NodeId, PartitionId};

use super::Invariant;
use super::entries::{self, Mark};
use crate::watch::Seen;

/// Identifies a replica's log during one run of its node's process.
type Life = (NodeId, u64, PartitionId);

/// The committed entries seen so far.
#[derive(Default)]
pub(crate) struct Committed {
    known: BTreeMap<(PartitionId, u64), (Mark, NodeId)>,
    /// The next index to check in each log.
    next: BTreeMap<Life, u64>,
}

impl Invariant for Committed {
    fn name(&self) -> &'static str {
        "what is committed never changes"
    }

    fn check(&mut self, seen: &Seen) -> Result<(), String> {
        for (node, group) in seen.replicas() {
            let Some(log) = &node.log else { continue };
            let partition = group.partition;

            // After a restart, the whole log is checked again.
            let next = self.next.entry((node.node, node.start, partition)).or_insert(0);
            if *next >= group.applied_next {
                continue;
            }

            let floor = LazyCell::new(|| entries::snapshot_floor(&node.engine, partition));
            for (index, mark) in entries::read(log, partition, *next, group.applied_next) {
                let known = self.known.get(&(partition, index)).copied();
                if known.is_none_or(|(known, _)| known != mark)
                    && floor.is_some_and(|floor| index <= floor)
                {
                    *next = index + 1;
                    continue;
                }

                let (known, first) =
                    *self.known.entry((partition, index)).or_insert((mark, node.node));
                if known != mark {
                    return Err(format!(
                        "entry {index} of {partition}: {first} has applied one of leader {:?}; {} \
                         has applied as far, and its log holds one of leader {:?}",
                        known.leader, node.node, mark.leader
                    ));
                }
                *next = index + 1;
            }
        }

        Ok(())
    }
}
