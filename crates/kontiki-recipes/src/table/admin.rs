//! What tools may do to a table without knowing its types: close its indexes, drop it, and check
//! where imported rows come from.
//!
//! **Invariant:** the indexes are closed before the first row or entry goes, so that an
//! interruption leaves no finished index that lacks rows.

use bytes::Bytes;
use futures::TryStreamExt as _;
use kontiki_client::{ScanOptions, WriteBatch};
use kontiki_types::{Error, Reject, Row, Version, key};

use super::schema::RESTORING;
use super::stored_key::{TableKey, TablePart};
use super::upgrade::Stage;
use super::view::TableView;

/// How far an upgrade has come.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UpgradeProgress {
    /// Whether only stale index entries are left to delete.
    pub is_sweeping: bool,
    /// The number of rows that it has passed, up to the caller's limit.
    pub rows_done: u64,
}

impl TableView {
    /// Removes all indexes from the record, so that lookups fail until an upgrade. A record that
    /// this release cannot read admits no lookup anyway.
    pub async fn close_indexes(&self) -> Result<(), Error> {
        let table = &self.0;
        let closed = table.client.transact(async |tx| {
            let record = tx.get(table.schema_key.clone()).await?;
            let schema = record.and_then(|record| table.parse_schema(&record).ok());
            if let Some(mut schema) = schema.filter(|schema| !schema.indexes.is_empty()) {
                schema.indexes.clear();
                table.put_schema(tx, &schema);
            }
            Ok(())
        });
        closed.await
    }

    /// Returns whether the table has any row or a record.
    pub async fn exists(&self) -> Result<bool, Error> {
        Ok(self.count(1).await? > 0 || self.0.client.get(&self.0.schema_key).await?.is_some())
    }

    /// Deletes the table, but no queue or lock of the same name. Returns the number of its rows.
    /// The record goes last, so that the call can be repeated after an interruption.
    pub async fn drop_all(&self) -> Result<u64, Error> {
        let table = &self.0;
        let client = &table.client;
        self.close_indexes().await?;

        let dropped = async {
            let rows = client.delete_prefix(&table.rows).await?;
            client.delete_prefix(&table.entries).await?;
            client.delete_prefix(&table.witness_list).await?;
            // Tables that earlier releases have written may have this key.
            let mixed = format!("{}/.schema-mixed", table.name).into();
            let records = [&table.position_key, &mixed, &table.schema_key];
            client.write(records.into_iter().fold(WriteBatch::new(), WriteBatch::delete)).await?;
            Ok::<_, Error>(rows)
        };
        dropped.await.map_err(|error| error.partly_applied("repeat it to drop the rest"))
    }

    /// Returns the names of the indexes that have entries, but that the record does not list.
    pub async fn closed_indexes(&self) -> Result<Vec<String>, Error> {
        let listed = self.schema().await?.map(|schema| schema.indexes).unwrap_or_default();
        let mut start = self.0.entries.clone();
        let end = key::prefix_end(&start);
        let mut names = Vec::new();
        loop {
            let first = ScanOptions::range(start, end.clone()).keys_only().limit(1).not_resumable();
            let Some(Row { key, .. }) = self.0.client.scan(first).try_next().await? else {
                return Ok(names);
            };
            start = match TableKey::parse(&key) {
                Some(TableKey { part: TablePart::Entry(name), tuple, .. }) => {
                    if listed.iter().all(|index| index.name != name) {
                        names.push(name.to_owned());
                    }
                    key::prefix_end(&key[..key.len() - tuple.len()])
                }
                _ => key::successor(&key),
            };
        }
    }

    /// Returns `None` unless an upgrade has started, and has not finished.
    pub async fn upgrade_progress(&self, rows_max: u64) -> Result<Option<UpgradeProgress>, Error> {
        let table = &self.0;
        let Some(position) = Stage::read(table, table.latest()).await?.position else {
            return Ok(None);
        };
        if !position.next.starts_with(table.rows.as_ref()) {
            let rows_done = self.count(rows_max).await?;
            return Ok(Some(UpgradeProgress { is_sweeping: true, rows_done }));
        }

        let done = ScanOptions::range(&table.rows, &position.next).limit(rows_max);
        let rows_done = table.client.count(done).await?;
        Ok(Some(UpgradeProgress { is_sweeping: false, rows_done }))
    }

    /// Returns the version that imported rows must have at least, or `None` if any will do. No
    /// upgrade would convert older ones.
    pub async fn version_for_import(&self) -> Result<Option<u32>, Error> {
        let schema = self.schema().await?;
        let has_moved_on = schema.filter(|schema| schema.min_version > 0 || schema.version > 1);
        Ok(has_moved_on.map(|schema| schema.version))
    }

    /// Returns the oldest version of the rows in a copy of the table, given the values that the
    /// copy has for `NAME/.schema` and `NAME/.upgrade`.
    pub fn version_of_copy(&self, record: Bytes, position: Option<Bytes>) -> Result<u32, Error> {
        if record == RESTORING {
            let why = format!(
                "the table `{}` was copied while it was being restored; copy it again",
                self.name()
            );
            return Err(Reject::invalid(why).into());
        }
        let row = |value| Row { key: Bytes::new(), value, version: Version::ZERO };
        let stage = Stage::of(&self.0, &[Some(row(record)), position.map(row)])?;
        Ok(stage.oldest_version(&self.0))
    }
}
