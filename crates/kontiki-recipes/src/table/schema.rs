//! The schema record of a versioned table, which says who may write, and which indexes are
//! complete.

use std::collections::BTreeMap;

use kontiki_client::Transaction;
use kontiki_types::{Error, ErrorKind, Reject, Row};
use serde::{Deserialize, Serialize};

use super::layout::{RawIndex, RawTable};
use crate::schema_error::SchemaError;

/// Takes the place of the record while a table is restored.
pub(super) const RESTORING: &str = r#"{"a restore of this table has not finished":true}"#;

/// What is known about stale index entries. It is stored as white space after the record's JSON,
/// because Kontiki 0.1.14 reads and removes it there, and rejects a record with another field.
///
/// **Invariant:** a write that may leave a stale entry removes the mark.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Mark {
    #[default]
    None,
    /// No write has left a stale entry since an upgrade began, which deletes all older ones.
    Watched,
    /// The finished indexes have no stale entries, so a count needs no rows.
    Exact,
}

impl Mark {
    pub(super) fn of(record: &Row) -> Self {
        match record.value.last() {
            Some(b' ') => Self::Watched,
            Some(b'\t') => Self::Exact,
            _ => Self::None,
        }
    }
}

/// The content of `NAME/.schema`. A field that a later release adds may restrict writers, so it
/// must not be ignored.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Schema {
    /// The lowest version that may write. It is 0 until the first upgrade starts.
    pub(super) min_version: u32,
    /// The version whose indexes are listed: that of the last upgrade, or else the lowest that has
    /// written. It is 0 if the table had rows before it had a record.
    pub(super) version: u32,
    pub(super) indexes: BTreeMap<String, Listed>,
    /// The CRC-32 of the key of a row whose writers must pause, because they keep an upgrade from
    /// committing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) contended: Option<u32>,
    /// Whether index entries may have TTLs. It is never cleared.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) expiring: bool,
    #[serde(skip)]
    pub(super) mark: Mark,
}

/// An index that all writers maintain.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Listed {
    pub(super) unique: bool,
    pub(super) finished: bool,
}

impl Schema {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut value = serde_json::to_vec(self).expect("JSON can hold every schema");
        match self.mark {
            _ if self.expiring || self.indexes.is_empty() => {}
            Mark::None => {}
            Mark::Watched => value.push(b' '),
            Mark::Exact => value.push(b'\t'),
        }
        value
    }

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
