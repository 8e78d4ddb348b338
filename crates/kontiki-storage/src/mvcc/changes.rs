//! Lists the changes to a range since a version. For each key it returns the newest write visible
//! at the read version, if that write is newer than `after`. Unlike a scan, it also reports
//! deletions.
//!
//! ```text
//!   after 10, read at 30     a: put 5           nothing: unchanged since 10
//!                            b: put 5, put 20   b = what 20 wrote
//!                            c: put 5, del 25   c was removed
//!                            d: del 5, put 40   nothing: 40 is too new, and 5 is too old
//! ```
//!
//! Every key of the range is visited, so this costs as much as a keys-only scan.

use bytes::Bytes;
use kontiki_types::limits::SCAN_KEYS_LOOKED_AT_MAX;
use kontiki_types::read::{Change, Changes};
use kontiki_types::{Fault, Version};

use super::scan::{Forward, key_of};
use super::{Hints, Kind, kind, value};
use crate::engine::Engine;

/// Returns one page of the changes visible at version `at`, and where the next page starts.
/// `rows_max` must be at least 1. The caller must ensure that no tombstone newer than `asked.after`
/// has been dropped.
pub(crate) fn changes_with(
    engine: &dyn Engine,
    hints: Option<&Hints>,
    asked: &Changes,
    at: Version,
) -> Result<(Vec<Change>, Option<Bytes>), Fault> {
    let mut changes = Vec::new();
    let mut bytes = 0;
    if asked.range.is_empty() || asked.after >= at {
        return Ok((changes, None));
    }

    let mut walk = Forward::skipping(engine, hints, &asked.range, at, asked.after)?;
    for _ in 0..SCAN_KEYS_LOOKED_AT_MAX {
        let there = walk.pass(|cursor, part, version| {
            if version > asked.after {
                let value = match kind(cursor.key(), cursor.value())? {
                    Kind::Put => Some(Bytes::copy_from_slice(value(cursor.value()))),
                    Kind::Delete => None,
                };
                let change = Change { key: key_of(part)?, value, version };
                bytes += change.key.len() + change.value.as_ref().map_or(0, Bytes::len);
                changes.push(change);
            }
            Ok(())
        })?;
        if !there {
            return Ok((changes, None));
        }

        if changes.len() >= asked.rows_max as usize || bytes >= asked.bytes_max as usize {
            break;
        }
    }

    let resume = walk.resume()?;
    Ok((changes, resume))
}
