//! No log has an entry that requires a higher cluster level (feature version) than the cluster has
//! reached, and no node uses a level that its binary does not support.
//!
//! The level is read from the log of the system partition, so a level counts as reached as soon as
//! it is proposed, which is before any node may use that level.
//!
//! Source: `kontiki_types::level`.

use std::collections::BTreeMap;
use std::ops::Range;

use kontiki_storage::log::LogReader;
use kontiki_storage::{mvcc, system};
use kontiki_types::{Command, Level, NodeId, Op, PartitionId, Version, encoding};

use super::Invariant;
use super::entries;
use crate::watch::Seen;

/// Identifies a replica's log during one run of its node's process.
type Life = (NodeId, u64, PartitionId);

/// The highest cluster level reached, and how far each log has been checked.
pub(crate) struct Levels {
    reached: Level,
    /// The next index to check in each log.
    next: BTreeMap<Life, u64>,
    /// Returns the cluster level that introduced a command.
    level_of: fn(&Command<&[u8]>) -> Level,
}

impl Default for Levels {
    fn default() -> Self {
        Self::of(|command| command.level())
    }
}

impl Invariant for Levels {
    fn name(&self) -> &'static str {
        "nothing is newer than the cluster level"
    }

    fn check(&mut self, seen: &Seen) -> Result<(), String> {
        for (node, level) in
            seen.nodes.iter().filter_map(|node| Some((node.node, node.level.as_ref()?)))
        {
            if level.now() > level.known() {
                return Err(format!(
                    "{node} uses level {}, and knows only {}",
                    level.now(),
                    level.known()
                ));
            }
        }
        let is_system = |partition| partition == PartitionId::SYSTEM;
        // Check the system partition first, because the level is written there.
        for system in [true, false] {
            for (node, group) in
                seen.replicas().filter(|(_, group)| is_system(group.partition) == system)
            {
                let Some(log) = &node.log else { continue };
                let life = (node.node, node.start, group.partition);
                if system {
                    // Read the stored level too, because its log entry may be purged between two
                    // checks.
                    let stored =
                        mvcc::value_at(node.engine.as_ref(), &system::level_key(), Version::MAX)
                            .ok()
                            .flatten();
                    self.reached = self.reached.max(
                        stored
                            .and_then(|(_, level)| encoding::decode(&level).ok())
                            .unwrap_or_default(),
                    );
                }
                self.look(life, log, group.purged_next..group.last_next)
                    .map_err(|why| format!("{} on {}: {why}", group.partition, node.node))?;
            }
        }
        Ok(())
    }
}

impl Levels {
    /// Creates the invariant with a custom function for the level of a command.
    pub(crate) fn of(level_of: fn(&Command<&[u8]>) -> Level) -> Self {
        Self { reached: Level::FIRST, next: BTreeMap::new(), level_of }
    }

    fn look(
        &mut self,
        life: Life,
        log: &LogReader,
        Range { start, end }: Range<u64>,
    ) -> Result<(), String> {
        let next = start.max(*self.next.entry(life).or_insert(0));
        if next >= end {
            return Ok(());
        }
        for (index, bytes) in log.read(life.2, next..end, usize::MAX).unwrap_or_default() {
            // Advance only past entries that were read, because Raft reports entries that the log
            // has not written yet.
            self.next.insert(life, index + 1);
            let Some(command) = entries::command(&bytes) else { continue };
            self.reached = self.reached.max(raised(&command));
            let level = (self.level_of)(&command);
            if level > self.reached {
                return Err(format!(
                    "entry {index} came with level {level}, and the cluster has reached {}",
                    self.reached
                ));
            }
        }

        Ok(())
    }
}

/// Returns the cluster level that a command of the system partition sets, or `Level::FIRST` if it
/// sets none.
fn raised(command: &Command<&[u8]>) -> Level {
    let Command::Writes { writes, .. } = command else { return Level::FIRST };
    let key = system::level_key();
    let set = writes.iter().flat_map(|write| &write.ops).filter_map(|op| match op {
        Op::Put { key: found, value } if **found == *key => encoding::decode(value).ok(),
        _ => None,
    });
    set.max().unwrap_or_default()
}
