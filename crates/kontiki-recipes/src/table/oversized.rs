//! Keeps every row deletable: it limits the index entries of a row, and deletes in several steps a
//! row that no single write can hold.

use bytes::Bytes;
use kontiki_types::{Error, Row, Version, limits};

use super::bulk::Bulk;
use super::change::{Action, Change, Entry};
use super::compare::{MismatchKind, RawMismatch};
use super::expiry::Expiry;
use super::layout::{Boxed, RawTable};
use super::repair::{FIRST_BATCH_ENTRIES, Repair};

/// The maximum number of entries of a row, in all indexes together. One write can delete them.
const ENTRIES_MAX: usize = 8000;
/// The maximum size of their keys. A unique entry counts twice, because it is also a condition.
const ENTRIES_BYTES_MAX: usize = 3 * 1024 * 1024;

const _: () = assert!(ENTRIES_MAX < limits::WRITE_RAISED_OPS_MAX);
const _: () = assert!(ENTRIES_BYTES_MAX < limits::REQUEST_BYTES_MAX);

/// Returns the number and the size of some entries.
pub(super) fn measure<'e>(edits: impl Iterator<Item = &'e (Action, Entry)>) -> (usize, usize) {
    let size = |entry: &Entry| entry.key.len() * (1 + usize::from(entry.index.is_unique));
    edits.fold((0, 0), |(count, bytes), (_, entry)| (count + 1, bytes + size(entry)))
}

impl RawTable {
    /// Refuses edits that take a row beyond a limit. A row that is beyond it already may shrink.
    pub(super) fn check_entries(&self, key: &[u8], edits: &[(Action, Entry)]) -> Result<(), Error> {
        let without = |left_out| measure(edits.iter().filter(|(action, _)| *action != left_out));
        self.check_size(key, without(Action::Remove), without(Action::Add))
    }

    /// Fails if the [`measure`] of some entries exceeds both the limits and an older measure.
    pub(super) fn check_size(
        &self,
        key: &[u8],
        (count, bytes): (usize, usize),
        (old_count, old_bytes): (usize, usize),
    ) -> Result<(), Error> {
        let excess = if count > ENTRIES_MAX.max(old_count) {
            format!("{count} index entries, and the limit is {ENTRIES_MAX}")
        } else if bytes > ENTRIES_BYTES_MAX.max(old_bytes) {
            format!("{bytes} bytes of index entries, and the limit is {ENTRIES_BYTES_MAX}")
        } else {
            return Ok(());
        };
        Err(self.invalid(key, &format!("needs {excess}; keep those values in rows of their own")))
    }

    /// Deletes a row if it is selected, and afterwards its entries. Returns whether it has done so.
    /// An interruption leaves stale entries, which the next upgrade removes.
    pub(super) fn delete_oversized<'a>(
        &'a self,
        key: &'a Bytes,
        is_selected: &'a (dyn Fn(&Row) -> bool + Sync),
    ) -> Boxed<'a, bool> {
        Box::pin(async move {
            let deleted = self.client.transact(async |tx| {
                let admitted = self.admit(tx, key, true).await?;
                let row = tx.get(key).await?;
                let Some(row) = row.filter(|row| is_selected(row)) else { return Ok(None) };
                let change = self.change(key, Some(&row), None, Expiry::Never)?;
                let row_only = Change { edits: Vec::new(), is_complete: false, ..change };
                self.apply(tx, &admitted, vec![row_only]).await?;
                Ok(Some(change.edits))
            });
            let Some(edits) = deleted.await? else { return Ok(false) };

            let kind = MismatchKind::Stale;
            let stale =
                edits.into_iter().map(|(_, entry)| RawMismatch { kind, entry, at: Version::ZERO });
            let stale: Vec<_> = stale.collect();
            Bulk::new(self, FIRST_BATCH_ENTRIES).run(&mut Repair(self), &stale).await?;
            Ok(true)
        })
    }
}
