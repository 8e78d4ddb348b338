//! Reads a table without knowing its types or its index functions. It changes no row.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use kontiki_client::{Client, Key, ScanOptions, WriteBatch};
use kontiki_types::{Error, ReadLevel, Reject, Row, Version, key, limits};

use super::codec::{Codec, Json};
use super::layout::RawTable;
use super::record::Schema;
use super::schema::RESTORING;
use super::witness::is_position;

/// The number of rows that are read at once for the entries of an index. Each may have the largest
/// size of a value.
const READS_AT_ONCE: usize = 32;
const PAGE_ROWS_MAX: u32 = 1024;

/// A table that is known only by its name.
#[derive(Clone)]
pub struct TableView(pub(super) Arc<RawTable>);

/// The schema record of a table that is not plain.
#[derive(Clone)]
#[non_exhaustive]
pub struct TableSchema {
    /// The version that started the last upgrade, or else the lowest that has written.
    pub version: u32,
    /// The lowest version that may write. It is 0 until the first upgrade starts.
    pub min_version: u32,
    /// The indexes that every put maintains, by name.
    pub indexes: Vec<IndexInfo>,
    stored: Schema,
    record: Row,
}

/// An index that a schema record lists.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct IndexInfo {
    /// The name of the index.
    pub name: String,
    /// Whether each value belongs to at most one row.
    pub is_unique: bool,
    /// Whether the index has all rows, so that it may be read.
    pub is_finished: bool,
}

/// Which rows to read. The default is all rows, in key order.
#[derive(Clone, Debug, Default)]
pub struct RowSelection {
    /// The index to read through. Its order then replaces that of the keys.
    pub index: Option<String>,
    /// The first elements of the key or the indexed value, as an encoded tuple.
    pub prefix: Vec<u8>,
    /// The [`TableRow::position`] at which the previous page ended.
    pub after: Option<Vec<u8>>,
    /// Whether to read in descending order.
    pub reverse: bool,
    /// The number of rows that the caller is likely to take. It only sets the size of each read.
    pub expected_rows: Option<u32>,
}

/// A row, with its key as an encoded tuple.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TableRow {
    /// The row's key, without the table's prefix.
    pub key: Bytes,
    /// The indexed value, if the row was found through an index.
    pub indexed: Option<Bytes>,
    /// The tuple by which the selection is ordered.
    pub position: Bytes,
    /// The stored key and value, and the version of the row's last write.
    pub stored: Row,
}

impl TableSchema {
    /// Returns the write that removes all indexes from the record, if that is unchanged. Lookups
    /// then fail until an upgrade.
    pub fn without_indexes(&self) -> WriteBatch {
        let mut schema = self.stored.clone();
        schema.indexes.clear();
        let Row { key, version, .. } = &self.record;
        WriteBatch::new().if_version(key, *version).put(key, schema.encode())
    }

    /// Returns whether a write to `[start, end)` could make the rows and a listed index differ. An
    /// empty `end` is no bound.
    pub fn is_harmed_by(&self, start: &[u8], end: &[u8]) -> bool {
        let record = &self.record.key[..];
        let below =
            |part: &str| [&record[..record.len() - "schema".len()], part.as_bytes()].concat();
        let is_before_end = |key: &[u8]| end.is_empty() || key < end;
        let is_whole = start <= &below("index/")[..] && is_before_end(record);

        let indexes = self.indexes.iter().map(|index| below(&format!("index/{}/", index.name)));
        let is_touched =
            |prefix: Vec<u8>| is_before_end(&prefix) && start < &key::prefix_end(&prefix)[..];
        !self.indexes.is_empty() && !is_whole && indexes.chain([below("rows/")]).any(is_touched)
    }
}

impl TableView {
    /// Fails if no table can have this name.
    pub fn new(client: &Client, name: &str) -> Result<Self, Error> {
        let format_key = |_: &Key, key: &[u8]| Ok(key::display(key));
        let values: Arc<dyn Codec<()>> = Arc::new(Json);
        Ok(Self(Arc::new(RawTable::new(client, name, format_key, Arc::new(values), None)?)))
    }

    /// Returns the name of the table.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// Returns the prefix of all keys of the table. A queue or a lock of the same name shares it.
    pub fn prefix(&self) -> Bytes {
        format!("{}/.", self.0.name).into()
    }

    /// Returns the key of the schema record.
    pub fn schema_key(&self) -> Bytes {
        self.0.schema_key.clone()
    }

    /// Replaces the schema record by a marker, so that versioned writes and index lookups fail
    /// until a record is put back.
    pub async fn close_for_restore(&self) -> Result<(), Error> {
        self.0.client.put(self.schema_key(), RESTORING).await?;
        self.0.through(self.0.client.allow_stale(Duration::ZERO)).revoke_witnesses().await
    }

    /// Reads the schema record. A plain table has none, nor has a table that was never written.
    pub async fn schema(&self) -> Result<Option<TableSchema>, Error> {
        let Some(record) = self.0.client.get(self.0.schema_key.clone()).await? else {
            return Ok(None);
        };
        let stored = self.0.parse_schema(&record)?;
        let listed = stored.indexes.iter();
        let indexes = listed.map(|(name, index)| IndexInfo {
            name: name.clone(),
            is_unique: index.unique,
            is_finished: index.finished,
        });
        Ok(Some(TableSchema {
            version: stored.version,
            min_version: stored.min_version,
            indexes: indexes.collect(),
            stored,
            record,
        }))
    }

    /// Returns whether an upgrade has started, and has not finished. It may have been interrupted.
    pub async fn is_upgrading(&self) -> Result<bool, Error> {
        Ok(self.0.client.get(&self.0.position_key).await?.as_ref().is_some_and(is_position))
    }

    /// Counts the rows, and stops at `limit`.
    pub async fn count(&self, limit: u64) -> Result<u64, Error> {
        self.0.client.count(ScanOptions::under(&self.0.rows).limit(limit)).await
    }

    /// Returns the key under which a row is stored, given its key as an encoded tuple.
    pub fn stored_key(&self, key: &[u8]) -> Bytes {
        self.0.row_key(key)
    }

    /// Reads the row whose key is this encoded tuple.
    pub async fn get(&self, key: &[u8]) -> Result<Option<TableRow>, Error> {
        Ok(self.0.client.get(self.stored_key(key)).await?.map(|row| self.by_key(row)))
    }

    /// Streams rows from one snapshot, in constant memory. Fails if the selection names an index
    /// that is unknown or unfinished.
    ///
    /// An index entry without a row is skipped. One whose row has another value cannot be
    /// recognised, and a row with several selected values appears once for each.
    pub async fn rows(
        &self,
        selection: RowSelection,
    ) -> Result<BoxStream<'static, Result<TableRow, Error>>, Error> {
        let view = self.clone();
        let Some(name) = &selection.index else {
            let rows = self.0.client.scan(scan_options(self.0.rows.as_ref(), &selection));
            return Ok(rows.map_ok(move |row| view.by_key(row)).boxed());
        };

        let is_unique = self.finished_index(name).await?.is_unique;
        let prefix = format!("{}/.index/{name}/", self.0.name);
        let version = self.0.snapshot_version(prefix.clone().into()).await?;
        let entries = self
            .0
            .client
            .scan(scan_options(prefix.as_bytes(), &selection).level(ReadLevel::Snapshot(version)));
        let reads = entries.map_ok(move |entry| {
            let position = entry.key.slice(prefix.len()..);
            view.clone().by_entry(entry, position, is_unique, version)
        });
        Ok(reads
            .try_buffered(READS_AT_ONCE)
            .try_filter_map(|row| std::future::ready(Ok(row)))
            .boxed())
    }

    async fn finished_index(&self, name: &str) -> Result<IndexInfo, Error> {
        let table = &self.0.name;
        let indexes = self.schema().await?.map(|schema| schema.indexes).unwrap_or_default();
        let why = match indexes.iter().find(|index| index.name == name) {
            Some(index) if index.is_finished => return Ok(index.clone()),
            Some(_) => format!(
                "the index `{name}` of the table `{table}` is not finished, so a lookup could miss \
                 rows; the application must call `Table::upgrade`"
            ),
            None if indexes.is_empty() => {
                format!(
                    "the table `{table}` has no index that all its writers maintain; read it by key"
                )
            }
            None => {
                let names: Vec<_> = indexes.iter().map(|index| index.name.as_str()).collect();
                format!(
                    "the table `{table}` has no index `{name}`; choose one of {}",
                    names.join(", ")
                )
            }
        };
        Err(Reject::invalid(why).into())
    }

    fn by_key(&self, stored: Row) -> TableRow {
        let key = self.0.pointer(&stored.key);
        TableRow { position: key.clone(), key, indexed: None, stored }
    }

    async fn by_entry(
        self,
        entry: Row,
        position: Bytes,
        is_unique: bool,
        version: Version,
    ) -> Result<Option<TableRow>, Error> {
        let key_length = if is_unique { 0 } else { entry.value.len() };
        let indexed = Some(position.slice(..position.len().saturating_sub(key_length)));
        let row = self
            .0
            .client
            .get_with(self.0.target(&entry), ReadLevel::Snapshot(version))
            .await?
            .value;
        Ok(row.map(|row| TableRow { indexed, position, ..self.by_key(row) }))
    }
}

fn scan_options(prefix: &[u8], selection: &RowSelection) -> ScanOptions {
    let page_rows = selection
        .expected_rows
        .map_or(PAGE_ROWS_MAX, |rows| rows.saturating_add(1).min(PAGE_ROWS_MAX));
    let mut options = ScanOptions::under(&Key::new([prefix, &selection.prefix].concat()))
        .page(page_rows, limits::SCAN_PAGE_BYTES_MAX);
    if let Some(after) = &selection.after {
        options = options.after([prefix, after].concat());
    }
    if selection.reverse { options.reverse() } else { options }
}
