//! Keeps every row deletable: it limits the index entries of a row, and deletes in several steps a
//! row that no single write can hold.

use bytes::Bytes;
use kontiki_client::Transaction;
use kontiki_types::{Error, Row, limits};

use super::entries::{Action, Edit};
use super::layout::{Boxed, RawTable};

/// The maximum number of entries of a row, in all indexes together. One write can delete them.
const ENTRIES_MAX: usize = 8000;
/// The maximum size of their keys. A unique entry counts twice, because it is also a condition.
const ENTRIES_BYTES_MAX: usize = 3 * 1024 * 1024;
/// This many entries fit in one transaction, whatever their sizes and partitions.
const STEP_ENTRIES: usize = 48;

const _: () = assert!(ENTRIES_MAX < limits::WRITE_RAISED_OPS_MAX);
const _: () = assert!(ENTRIES_BYTES_MAX < limits::REQUEST_BYTES_MAX);
const _: () = assert!(STEP_ENTRIES < limits::TXN_PARTITIONS_MAX);

fn size(edit: &Edit) -> usize {
    edit.entry_key.len() * (1 + usize::from(edit.index.is_unique))
}

/// Returns the number and the size of some entries.
fn measure<'e>(edits: impl Iterator<Item = &'e Edit>) -> (usize, usize) {
    edits.fold((0, 0), |(count, bytes), edit| (count + 1, bytes + size(edit)))
}

impl RawTable {
    /// Refuses edits that take a row beyond a limit. A row that is beyond it already may shrink.
    pub(super) fn check_entries(&self, key: &[u8], edits: &[Edit]) -> Result<(), Error> {
        let without = |action| measure(edits.iter().filter(|edit| edit.action != action));
        let (count, bytes) = without(Action::Remove);
        let (old_count, old_bytes) = without(Action::Add);
        let excess = if count > ENTRIES_MAX.max(old_count) {
            format!("{count} index entries, and the limit is {ENTRIES_MAX}")
        } else if bytes > ENTRIES_BYTES_MAX.max(old_bytes) {
            format!("{bytes} bytes of index entries, and the limit is {ENTRIES_BYTES_MAX}")
        } else {
            return Ok(());
        };
        Err(self.invalid(key, &format!("needs {excess}; keep those values in rows of their own")))
    }

    /// Fails unless one write can hold these edits of a row.
    pub(super) fn check_fit<'e>(
        &self,
        key: &[u8],
        edits: impl Iterator<Item = &'e Edit>,
    ) -> Result<(), Error> {
        let (count, bytes) = measure(edits);
        if count <= ENTRIES_MAX && bytes <= ENTRIES_BYTES_MAX {
            return Ok(());
        }
        let why = format!(
            "needs {count} index entries of {bytes} bytes changed at once, and the limits are \
             {ENTRIES_MAX} and {ENTRIES_BYTES_MAX}; keep those values in rows of their own"
        );
        Err(self.invalid(key, &why))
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
                self.admit(tx).await?;
                let row = tx.get(key.clone()).await?;
                let Some(row) = row.filter(|row| is_selected(row)) else { return Ok(None) };
                self.allow_stale_entries(tx).await?;
                tx.delete(key.clone());
                self.edits(key, Some(&row.value), None).map(Some)
            });
            let Some((edits, _)) = deleted.await? else { return Ok(false) };

            for step in edits.chunks(STEP_ENTRIES) {
                self.client.transact(async |tx| self.delete_stale(tx, step).await).await?;
            }
            Ok(true)
        })
    }

    async fn delete_stale(&self, tx: &mut Transaction, edits: &[Edit]) -> Result<(), Error> {
        let keys: Vec<_> = edits.iter().map(|edit| edit.entry_key.clone()).collect();
        tx.batch_get(keys).await?;
        for edit in edits {
            self.delete_if_stale(tx, &edit.index, &edit.entry_key).await?;
        }
        Ok(())
    }
}
