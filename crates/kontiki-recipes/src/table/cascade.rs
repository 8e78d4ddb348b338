//! Deletes the rows of a query inside the application's transaction.

use std::sync::Arc;

use futures::future::BoxFuture;
use kontiki_client::Transaction;
use kontiki_types::{Error, Reject, limits};

use super::layout::{RawIndex, RawTable, Span};

const KEYS_MAX: usize = limits::WRITE_RAISED_OPS_MAX;

impl RawTable {
    /// Returns the number of rows. After an error, the transaction's writes are unchanged.
    pub(super) fn delete_all_in<'a>(
        self: &'a Arc<Self>,
        tx: &'a mut Transaction,
        index: Option<&'a Arc<RawIndex>>,
        mut selection: Span,
    ) -> BoxFuture<'a, Result<u64, Error>> {
        Box::pin(async move {
            self.check_namespace(tx)?;
            self.spare_none(Some(tx), index.map(Arc::as_ref), &mut selection).await?;
            selection.limit = selection.limit.min(KEYS_MAX as u64 + 1);

            let mut edits = Vec::new();
            let mut leaves_entries = false;
            let mut keys = Vec::new();
            if self.seal().is_empty() {
                keys = self.keys(Some(tx), None, selection).await?;
            } else {
                let rows = Arc::clone(self).fetch(Some(tx), index.cloned(), selection.clone());
                for row in rows.await? {
                    // A lookup also returns the rows that it cannot check.
                    if let Some(index) = index {
                        self.found_at(index, &selection, &row)?;
                    }
                    let (own, is_complete) = self.known_edits(&row.key, Some(&row.value), None)?;
                    edits.extend(own);
                    leaves_entries |= !is_complete;
                    keys.push(row.key);
                }
            }
            if keys.is_empty() {
                return Ok(0);
            }
            if keys.len() + edits.len() > KEYS_MAX {
                return Err(self.too_many_keys());
            }

            leaves_entries |= self.admit(tx, self.writer_version()?).await?.is_changed;
            let mut needed = Vec::new();
            for edit in self.prepare(tx, edits).await? {
                if self.is_needed(tx, &edit).await? {
                    needed.push(edit);
                }
            }

            if leaves_entries {
                self.allow_stale_entries(tx).await?;
            }
            needed.into_iter().for_each(|edit| self.apply(tx, edit));
            keys.iter().for_each(|key| tx.delete(key));
            Ok(keys.len() as u64)
        })
    }

    fn too_many_keys(&self) -> Error {
        let why = format!(
            "the query selects more rows and index entries of the table `{}` than the {KEYS_MAX} \
             keys that a transaction can write; give it a `limit`, or call `delete` outside of the \
             transaction",
            self.name
        );
        Reject::invalid(why).into()
    }
}
