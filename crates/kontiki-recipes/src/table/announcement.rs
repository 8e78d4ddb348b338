//! Keeps the puts of Kontiki 0.1.13 from erasing the fields of another version.
//!
//! That release puts a JSON scalar without a condition on the old row, if the handle has the
//! version of the schema record and the table has no indexes.
//!
//! **Invariant:** any other version *announces* its objects: it stores the record's version in
//! `NAME/.schema-mixed`. Such puts are conditional on that key, and stop until that version rises.

use std::sync::atomic::Ordering::Relaxed;

use kontiki_client::Transaction;
use kontiki_client::toolkit::TransactionExt as _;
use kontiki_types::{Error, Version};

use super::hints::check_not_guessing;
use super::layout::RawTable;
use super::schema::Schema;

impl RawTable {
    /// Returns the value that a put must store in `NAME/.schema-mixed`, if any. `record` is the row
    /// version of the schema record.
    pub(super) async fn announcement(
        &self,
        tx: &mut Transaction,
        (schema, record): (&Schema, Version),
        value: &[u8],
    ) -> Result<Option<String>, Error> {
        let is_other_version = ![0, schema.version].contains(&self.version()?);
        if !is_other_version || !schema.indexes.is_empty() || !value.starts_with(b"{") {
            return Ok(None);
        }
        if record != Version::ZERO && record.0 == self.announced_for.load(Relaxed) {
            return Ok(None);
        }

        check_not_guessing(tx)?;
        let announcement = schema.version.to_string();
        let stored = tx.get(self.mixed_key.clone()).await?.filter(|row| row.value == announcement);
        if stored.as_ref().is_some_and(|row| row.version != Version::ZERO) {
            self.announced_for.store(record.0, Relaxed);
        }

        // An announcement lasts as long as the record, so this read need not use up one of the
        // commit's conditions.
        tx.forget_read(&self.mixed_key);
        Ok(stored.is_none().then_some(announcement))
    }
}
