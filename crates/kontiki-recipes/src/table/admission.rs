//! Decides whether a handle may write, and makes its commit conditional on that decision.
//!
//! **Invariant:** every put maintains each index that the record lists. A write is conditional on
//! the record or on a witness for it. A writer that lacks a listed index, or computes it
//! differently, removes that index from the record in the same commit.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use kontiki_client::toolkit::TransactionExt as _;
use kontiki_client::{ScanOptions, Transaction};
use kontiki_types::{Error, ErrorKind, Reject, Row, Version, limits};
use tokio::time::sleep;

use super::change::{Action, Entry};
use super::hints::check_not_guessing;
use super::layout::{Boxed, RawTable, Span};
use super::record::{Admitted, Listed, Mark, Schema};
use crate::schema_error::SchemaError;

/// How long the writers of a row pause for an upgrade that they keep from committing. It covers
/// several round trips.
const PAUSE_FOR_UPGRADE: Duration = Duration::from_millis(200);

impl RawTable {
    /// Checks that this handle may write the row at `key`, and others with it. If `reads_row`, that
    /// row is read in the same round trip.
    pub(super) async fn admit(
        &self,
        tx: &mut Transaction,
        key: &Bytes,
        reads_row: bool,
    ) -> Result<Arc<Admitted>, Error> {
        if let Some(admitted) = self.prefetch(tx, key, reads_row).await? {
            return Ok(admitted);
        }

        let mut admitted = match tx.get(&self.schema_key).await? {
            Some(row) => self.admit_by_record(row).await?,
            // A plain handle creates no record.
            None if self.version()? == 0 => Admitted::default(),
            None => self.admit_first(tx).await?,
        };
        if admitted.schema.contended.take_if(|hash| *hash == crc32fast::hash(key)).is_some() {
            // The commit ends the pause for all writers, because the upgrade may have died.
            admitted.is_changed = true;
            sleep(PAUSE_FOR_UPGRADE).await;
        }

        // A record that this transaction has written has no version yet.
        let is_stored = admitted.record.as_ref().is_none_or(|row| row.version != Version::ZERO);
        let is_settled = !admitted.is_changed && admitted.schema.contended.is_none() && is_stored;
        let admitted = Arc::new(admitted);
        self.hints.lock().admitted = is_settled.then(|| Arc::clone(&admitted));
        Ok(admitted)
    }

    /// Like [`RawTable::admit`], for a write that reads no row and changes no entry. Returns the
    /// row version of the record before that write.
    pub(super) fn admit_blind_write<'a>(
        &'a self,
        tx: &'a mut Transaction,
        key: &'a Bytes,
    ) -> Boxed<'a, Version> {
        Box::pin(async move {
            let admitted = self.admit(tx, key, false).await?;
            if admitted.is_changed {
                self.put_schema(tx, &admitted.schema);
            }
            Ok(admitted.version())
        })
    }

    /// Reads the record or a witness for it, together with the row if `reads_row`. Returns the terms
    /// of the previous write if they still hold.
    pub(super) async fn prefetch(
        &self,
        tx: &mut Transaction,
        key: &Bytes,
        reads_row: bool,
    ) -> Result<Option<Arc<Admitted>>, Error> {
        self.check_namespace(tx)?;
        tx.intend_write();
        let row_key = reads_row.then(|| key.clone());
        let mut known = self.hints.lock().admitted.clone();
        let witness = known.as_ref().and_then(|known| self.find_witness(key, known.version()));

        let is_witnessed = match witness {
            Some(witness) if tx.row_before_writes(&self.schema_key).is_none() => {
                self.confirm_witness(tx, &witness, row_key.clone()).await?
            }
            _ => false,
        };
        if !is_witnessed {
            if let Some(known) = &known {
                tx.assume(&self.schema_key, known.record.clone());
            }
            let keys: Vec<_> = row_key.into_iter().chain([self.schema_key.clone()]).collect();
            let found = tx.batch_get(keys).await?.pop().flatten().map(|row| row.version);
            known.take_if(|known| known.record.as_ref().map(|row| row.version) != found);
        }

        // A replica that lacks an earlier write of this handle would make the commit fail.
        let written = self.hints.lock().written(key);
        if tx.row_before_writes(key).is_some_and(|row| row.version < written) {
            check_not_guessing(tx)?;
        }
        Ok(known)
    }

    async fn admit_by_record(&self, row: Row) -> Result<Admitted, Error> {
        let version = self.version()?;
        let stored = self.parse_schema(&row)?;
        self.check_writer(&stored, version)?;

        let mut indexes = BTreeMap::new();
        let mut foreign = Vec::new();
        for index in self.seal() {
            let listed = stored.listed(index);
            let agrees = match listed {
                _ if self.is_finished_in(&row, index).await? => true,
                Some(listed) if listed.finished => false,
                Some(_) if version == stored.version => true,
                None if !index.is_unique => true,
                _ => self.agrees_with_sample(index, &stored).await?,
            };
            if agrees {
                indexes.extend(listed.map(|listed| (index.name.clone(), listed)));
            } else if index.is_unique {
                foreign.push(index.name.clone());
            }
        }

        let schema = Schema { version: version.min(stored.version), indexes, ..stored };
        Ok(Admitted { is_changed: schema != stored, schema, record: Some(row), foreign })
    }

    /// Fails if this handle is outdated, or lacks an index of its own version.
    fn check_writer(&self, schema: &Schema, version: u32) -> Result<(), Error> {
        let table = &self.name;
        if version < schema.min_version {
            let writer =
                if version == 0 { "a plain handle".into() } else { format!("version {version}") };
            let why = format!(
                "the table `{table}` was upgraded to version {0}, so {writer} may no longer \
                 write; deploy a program with version {0} or higher",
                schema.min_version
            );
            return Err(Error::with_source(ErrorKind::Invalid, why, SchemaError::Outdated));
        }

        for (name, listed) in schema.indexes.iter().filter(|_| version == schema.version) {
            if !self.seal().iter().any(|own| own.name == *name && own.is_unique == listed.unique) {
                let kind = if listed.unique { "unique" } else { "non-unique" };
                let why = format!(
                    "version {version} of the table `{table}` has the {kind} index `{name}`, but \
                     this handle does not; declare that index, or raise the version to remove it"
                );
                return Err(Reject::invalid(why).into());
            }
        }
        Ok(())
    }

    /// Admits a write to a table that has no record. The indexes of an empty table are complete.
    async fn admit_first(&self, tx: &mut Transaction) -> Result<Admitted, Error> {
        check_not_guessing(tx)?;
        let mut schema = Schema::default();
        if self.is_empty_in(tx).await? {
            schema.version = self.version()?;
            for index in self.seal() {
                let listed = Listed { unique: index.is_unique, finished: true };
                schema.indexes.insert(index.name.clone(), listed);
                index.is_trusted.store(true, Relaxed);
            }

            let entries = ScanOptions::prefix(&self.entries);
            if !self.seal().is_empty() && tx.is_vacant(entries).await? {
                schema.mark = Mark::Exact;
            }
        }
        Ok(Admitted { schema, is_changed: true, ..Admitted::default() })
    }

    /// Returns whether a table without a record has no rows. The first put of a versioned handle
    /// conflicts on the record. That of a plain handle must conflict too if it could bypass an
    /// index, as far as the limit on partitions allows.
    async fn is_empty_in(&self, tx: &mut Transaction) -> Result<bool, Error> {
        let rows = Span::prefix(&self.rows);
        let map = self.client.map();
        let partition = |key: &[u8]| map.index_of(&self.internal(key));
        let splits = partition(&rows.end).zip(partition(&rows.start)).map(|(a, b)| a.abs_diff(b));
        if self.seal().is_empty() || splits >= Some(limits::TXN_PARTITIONS_MAX / 2) {
            return tx.is_vacant(rows.options()).await;
        }
        Ok(tx.scan(rows.options().keys_only().limit(1)).await?.is_empty())
    }

    /// Drops the edits of the unique indexes that hold another function's entries, so that their
    /// writers can go on. Fails if one adds a value, because a duplicate would go unnoticed.
    pub(super) fn spare_foreign(
        &self,
        admitted: &Admitted,
        edits: &mut Vec<(Action, Entry)>,
    ) -> Result<(), Error> {
        let foreign = edits.extract_if(.., |(_, it)| admitted.foreign.contains(&it.index.name));
        let Some((_, entry)) = foreign.filter(|(action, _)| *action == Action::Add).last() else {
            return Ok(());
        };
        let why = format!(
            "the unique index `{}` of the table `{}` was built with another function, so it cannot \
             refuse a duplicate; give the changed index a new name, or call `Table::upgrade` at a \
             higher version",
            entry.index.name, self.name
        );
        Err(Error::with_source(ErrorKind::Invalid, why, SchemaError::UnfinishedIndex))
    }
}
