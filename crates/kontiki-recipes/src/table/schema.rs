//! Reads and writes a table's schema record, and finds the table's indexes in it.

use kontiki_client::Transaction;
use kontiki_types::{Error, ErrorKind, Reject, Row};

use super::layout::{RawIndex, RawTable};
use super::record::{Listed, Mark, Schema};
use crate::schema_error::SchemaError;

/// Takes the place of the record while a table is restored.
pub(super) const RESTORING: &str = r#"{"a restore of this table has not finished":true}"#;

impl Schema {
    pub(super) fn listed(&self, index: &RawIndex) -> Option<Listed> {
        self.indexes.get(&index.name).copied().filter(|listed| listed.unique == index.is_unique)
    }

    pub(super) fn is_finished(&self, index: &RawIndex) -> bool {
        self.listed(index).is_some_and(|listed| listed.finished)
    }
}

impl RawTable {
    pub(super) fn parse_schema(&self, row: &Row) -> Result<Schema, Error> {
        if row.value == RESTORING {
            let why = format!(
                "the table `{}` is being restored from a backup; wait, or run `kontiki restore` \
                 again if it was interrupted",
                self.name
            );
            return Err(Error::new(ErrorKind::Unavailable, why));
        }

        let schema: Schema = serde_json::from_slice(&row.value).map_err(|why| {
            let why = format!(
                "the key `{}/.schema` is not a schema record that this release can read: {why}; \
                 use a newer release of Kontiki, or delete the key and call `Table::upgrade`",
                self.name
            );
            Reject::invalid(why)
        })?;
        Ok(Schema { mark: Mark::of(row), ..schema })
    }

    pub(super) async fn stored_schema(
        &self,
        tx: &mut Transaction,
    ) -> Result<Option<Schema>, Error> {
        tx.get(self.schema_key.clone()).await?.map(|row| self.parse_schema(&row)).transpose()
    }

    pub(super) fn put_schema(&self, tx: &mut Transaction, schema: &Schema) {
        tx.put(&self.schema_key, schema.encode());
    }

    pub(super) fn unfinished(&self, index: &RawIndex) -> Error {
        let why = format!(
            "the index `{}` of the table `{}` is not finished, so a lookup could miss rows; call \
             `Table::upgrade` once all writers declare the index with the same function, and \
             raise the version if that function has changed",
            index.name, self.name
        );
        Error::with_source(ErrorKind::Invalid, why, SchemaError::UnfinishedIndex)
    }
}
