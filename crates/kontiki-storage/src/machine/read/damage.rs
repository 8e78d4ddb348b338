//! Tries the reads of a write in advance. A replica that meets damage while it applies an entry
//! stops, and meets it again after every restart.

use kontiki_types::limits::{CONDITION_KEYS_MAX, DELETE_RANGE_KEYS_MAX};
use kontiki_types::{CallError, Version};

use super::MachineReader;
use crate::machine::access::Access;
use crate::mvcc::{self, Forward, Kind};

impl MachineReader {
    /// Returns whether any read has found damage in the engine's files. Does not block.
    pub fn is_engine_damaged(&self) -> bool {
        self.open().is_ok_and(|engine| engine.damage().is_some())
    }

    /// Reads what applying a write would read now. Blocks.
    pub fn try_reads(&self, access: &Access) -> Result<(), CallError> {
        let engine = self.open()?;
        let descriptor = self.descriptor();
        let live_max = if descriptor.is_pinned() {
            usize::MAX
        } else {
            DELETE_RANGE_KEYS_MAX.max(CONDITION_KEYS_MAX) + 1
        };

        for range in access
            .reads
            .iter()
            .filter(|range| !range.is_empty() && descriptor.range.contains_range(range))
        {
            if range.is_one_key() {
                mvcc::value_at(engine.as_ref(), &range.start, Version::MAX)?;
                continue;
            }

            let mut keys = Forward::open(engine.as_ref(), range, Version::MAX)?;
            let mut live = 0;
            while live < live_max
                && let Some((_, _, kind)) = keys.next_record()?
            {
                live += usize::from(kind == Kind::Put);
            }
        }
        Ok(())
    }
}
