//! Lets concurrent puts of one row of a versioned table commit without conflicts.
//!
//! A put reads its row, because it must not erase JSON fields that its type does not know. A
//! *blind* put does not make its commit conditional on that read. This is safe for a custom codec,
//! which keeps no fields, and for a JSON scalar, as long as no other version puts an object
//! meanwhile.
//!
//! **Invariant:** only the version of the schema record puts scalars blindly. Any other version
//! *announces* its objects: it stores the record's version in `NAME/.schema-mixed`. Blind puts are
//! conditional on that key, and stop until that version rises.

use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use kontiki_client::Transaction;
use kontiki_types::Error;

use super::hints::Record;
use super::layout::RawTable;
use super::schema::Schema;

impl RawTable {
    /// Returns whether a put takes nothing from the old row. A JSON object or list does: it keeps
    /// the unknown fields.
    pub(super) fn replaces_whole_row(&self, value: &[u8]) -> bool {
        let keeps_fields = self.recode.is_some() && matches!(value.first(), Some(b'{' | b'['));
        self.seal().is_empty() && !keeps_fields
    }

    /// Returns whether such a put may be blind. The row is prefetched with the keys that decide
    /// this.
    pub(super) async fn may_put_blindly(
        &self,
        tx: &mut Transaction,
        key: &Bytes,
    ) -> Result<bool, Error> {
        if self.recode.is_none() {
            return Ok(true);
        }

        tx.batch_get([&key[..], &self.schema_key[..], &self.mixed_key[..]]).await?;
        let Some(record) = tx.row_before_writes(&self.schema_key) else { return Ok(false) };
        let schema = self.parse_schema(record)?;
        Ok(self.version()? == Some(schema.version) && !self.is_announced(tx, &schema).await?)
    }

    /// Returns `false` if [`RawTable::announcement`] is known to return `None` under this record.
    pub(super) fn may_need_announcement(&self, record: &Record, value: &[u8]) -> bool {
        let meets_blind_puts = !record.is_own && !record.has_indexes;
        meets_blind_puts
            && value.starts_with(b"{")
            && self.announced_for.load(Relaxed) != record.row.version.0
    }

    /// Returns the value that a put must store in `NAME/.schema-mixed`, if any.
    pub(super) async fn announcement(
        &self,
        tx: &mut Transaction,
        schema: &Schema,
        value: &[u8],
    ) -> Result<Option<String>, Error> {
        let meets_blind_puts = self.version()? != Some(schema.version) && schema.indexes.is_empty();
        if !meets_blind_puts || !value.starts_with(b"{") {
            return Ok(None);
        }

        let record_version = tx.row_before_writes(&self.schema_key).map(|record| record.version.0);
        if record_version == Some(self.announced_for.load(Relaxed)) {
            return Ok(None);
        }

        let is_announced = self.is_announced(tx, schema).await?;
        let is_stored = is_announced && tx.row_before_writes(&self.mixed_key).is_some();
        if let Some(record_version) = record_version.filter(|_| is_stored) {
            self.announced_for.store(record_version, Relaxed);
        }

        // An announcement lasts as long as the record, so this read need not use up one of the
        // commit's conditions.
        tx.forget_read(&self.mixed_key);
        Ok((!is_announced).then(|| schema.version.to_string()))
    }

    async fn is_announced(&self, tx: &mut Transaction, schema: &Schema) -> Result<bool, Error> {
        let row = tx.get(self.mixed_key.clone()).await?;
        Ok(row.is_some_and(|row| row.value == schema.version.to_string()))
    }
}
