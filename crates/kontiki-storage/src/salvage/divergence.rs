//! Finds the writes that a replay may decide otherwise than the node did, because the replay lacks
//! some data.
//!
//! It is not enough to look at the conditions on lost keys. A write that is decided otherwise also
//! shifts the versions of later writes, which later conditions compare. So every conditional write
//! after the first read of a lost key counts.

use kontiki_types::{Command, KeyRange, key};

use super::summary;
use crate::machine::Access;

/// Follows the entries that the replicas of a node will replay.
pub struct Divergence {
    /// The ranges with lost records, and the ranges of the replicas that have read such a range.
    unreliable: Vec<KeyRange>,
    written: Vec<KeyRange>,
}

impl Divergence {
    /// Starts with the ranges in which records are lost.
    pub fn new(lost: Vec<KeyRange>) -> Self {
        Self { unreliable: lost, written: Vec::new() }
    }

    /// Takes the next command of the replica that holds `range`. A parent's commands must come
    /// before those of its children.
    pub fn note(&mut self, range: &KeyRange, command: &Command<&[u8]>) {
        for access in Access::of_command(command, key::namespace_of(&range.start)) {
            if !access
                .reads
                .iter()
                .any(|read| self.unreliable.iter().any(|unreliable| unreliable.overlaps(read)))
            {
                continue;
            }

            if !self.unreliable.contains(range) {
                self.unreliable.push(range.clone());
            }
            if access.is_conditional {
                self.written.extend(access.writes.into_iter().map(|(keys, _)| keys));
            }
        }
    }

    /// Returns the keys that those writes may or may not have changed.
    pub fn affected(self) -> Vec<KeyRange> {
        summary(self.written)
    }
}
