//! Adds the changes of rows to a transaction. Every write of a row or an entry passes through here,
//! except for the adds and touches that read nothing.
//!
//! **Invariant:** the first write is added after the last check, because the application may handle
//! an error and still commit.

use kontiki_client::Transaction;
use kontiki_types::Error;

use super::change::{Action, Change, Write, weight};
use super::expiry::Expiry;
use super::layout::RawTable;
use super::record::{Admitted, Mark};

/// How much a transaction writes.
#[derive(Default)]
pub(super) struct Applied {
    pub(super) rows: u64,
    pub(super) entries: u64,
    pub(super) weight: usize,
}

impl RawTable {
    /// Applies changes in order. The commit must be conditional on their old rows.
    pub(super) async fn apply(
        &self,
        tx: &mut Transaction,
        admitted: &Admitted,
        mut changes: Vec<Change>,
    ) -> Result<Applied, Error> {
        let schema = &admitted.schema;
        let has_ttl = !self.seal().is_empty()
            && changes.iter().any(|change| matches!(change.expiry, Expiry::After(_)));
        let is_expiring = schema.expiring || (has_ttl && self.version()? == schema.version);

        for change in &mut changes {
            let renews = is_expiring && change.expiry != Expiry::Unchanged;
            let edits = &mut change.edits;
            edits.retain(|(action, entry)| {
                *action != Action::Keep || renews || !schema.is_finished(&entry.index)
            });
            self.spare_foreign(admitted, edits)?;

            if !is_expiring {
                change.expiry = Expiry::Never;
            } else if !renews && edits.iter().any(|(action, _)| *action != Action::Remove) {
                change.expiry = self.remaining_expiry(tx, &change.key).await?;
            }
        }
        self.check_unique(tx, schema, &mut changes).await?;
        self.update_record(tx, admitted, &changes, has_ttl, is_expiring).await?;

        let mut applied = Applied::default();
        for change in changes {
            self.add_writes(tx, change, &mut applied);
        }
        Ok(applied)
    }

    /// Writes the schema record if the changes require that.
    async fn update_record(
        &self,
        tx: &mut Transaction,
        Admitted { schema, is_changed, .. }: &Admitted,
        changes: &[Change],
        has_ttl: bool,
        is_expiring: bool,
    ) -> Result<(), Error> {
        // A delete cannot make an index miss a row, so it leaves the list of indexes alone. The
        // entries of an index that this handle lacks then stay behind.
        let is_delete = |change: &Change| change.write == Write::Delete;
        let stores_indexes = *is_changed && !changes.iter().all(is_delete);
        let lacks_index = *is_changed && !stores_indexes && !changes.is_empty();
        let leaves_entries = has_ttl || lacks_index || changes.iter().any(|it| !it.is_complete);
        let starts_expiry = is_expiring && !schema.expiring;

        let stored = if stores_indexes {
            None
        } else if starts_expiry || (leaves_entries && schema.mark != Mark::None) {
            // If a witness has stood for the record, the transaction has not read that yet.
            self.stored_schema(tx).await?
        } else {
            return Ok(());
        };

        let mut schema = stored.unwrap_or_else(|| schema.clone());
        if leaves_entries {
            schema.mark = Mark::None;
        }
        if starts_expiry {
            schema.expiring = true;
            self.revoke_witnesses_in(tx).await?;
        }
        self.put_schema(tx, &schema);
        Ok(())
    }

    fn add_writes(&self, tx: &mut Transaction, change: Change, applied: &mut Applied) {
        for (action, entry) in change.edits {
            applied.entries += 1;
            applied.weight += weight(&entry.key, &[]);
            match action {
                Action::Remove => tx.delete(entry.key),
                _ => change.expiry.put_in(tx, entry.key, self.pointer(&change.key)),
            }
        }

        match change.write {
            Write::Nothing => return,
            Write::Put(value, expiry) => {
                applied.weight += weight(&change.key, &value);
                expiry.put_in(tx, change.key, value);
            }
            Write::Delete => {
                applied.weight += weight(&change.key, &[]);
                tx.delete(change.key);
            }
        }
        applied.rows += 1;
    }
}
