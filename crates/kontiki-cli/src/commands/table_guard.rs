//! Keeps raw writes from bypassing the indexes of a typed table.
//!
//! Only the application can compute index entries. A write to part of an indexed table is therefore
//! refused. With `--force`, it removes the indexes from the table's schema record, so that lookups
//! fail until an upgrade has built them again.

use std::collections::BTreeMap;

use bytes::Bytes;
use kontiki::{Error, ErrorKind, key};
use kontiki_client::{Client, WriteBatch};
use kontiki_recipes::inspect::{TableKey, TablePart, TableSchema, TableView};
use tokio::sync::Mutex;

use crate::args::KeySpan;
use crate::log::say;

/// A table that has a schema record.
struct Table {
    name: String,
    schema: TableSchema,
}

impl Table {
    async fn read(client: &Client, name: &str) -> Result<Option<Self>, Error> {
        match TableView::new(client, name)?.schema().await {
            // The key may hold something else, such as an application's own JSON Schema.
            Err(error) if error.kind() == ErrorKind::Invalid => Ok(None),
            schema => Ok(schema?.map(|schema| Self { name: name.to_owned(), schema })),
        }
    }

    /// Returns the write that makes the indexes unfinished, or the refusal.
    fn unfinish(&self, force: bool) -> Result<WriteBatch, Error> {
        let name = key::escape(self.name.as_bytes());
        if !force {
            let indexes: Vec<_> =
                self.schema.indexes.iter().map(|index| index.name.as_str()).collect();
            let why = format!(
                "the table `{name}` has indexes ({}) that this write would not update; change it \
                 through the application, where `Query::revert_to` undoes a mistake, or add \
                 --force, after which lookups fail until `Table::upgrade` has run",
                indexes.join(", ")
            );
            return Err(Error::new(ErrorKind::Invalid, why));
        }

        say(&format!(
            "kontiki: lookups in the indexes of the table `{name}` will fail until the application \
             calls `Table::upgrade`"
        ));
        Ok(self.schema.without_indexes())
    }
}

/// Checks a write of one key, and returns what must be written with it.
pub async fn guard_key(client: &Client, key: &[u8], force: bool) -> Result<WriteBatch, Error> {
    let Some(parsed) = TableKey::parse(key).filter(|key| key.part != TablePart::Record) else {
        return Ok(WriteBatch::new());
    };
    let table = Table::read(client, parsed.table)
        .await?
        .filter(|table| table.schema.is_harmed_by(key, &key::successor(key)));
    table.map_or_else(|| Ok(WriteBatch::new()), |table| table.unfinish(force))
}

/// Prepares the delete of a range. Only a table in which the range starts or ends can be deleted in
/// part.
pub async fn guard_range(client: &Client, span: &KeySpan, force: bool) -> Result<(), Error> {
    let names = [&span.start, &span.end].into_iter().filter_map(|bound| TableKey::table_of(bound));
    for name in names.filter(|name| reaches_rows_or_entries(span, name)) {
        if let Some(table) = Table::read(client, name)
            .await?
            .filter(|table| table.schema.is_harmed_by(&span.start, &span.end))
        {
            client.write(table.unfinish(force)?).await?;
        }
    }
    Ok(())
}

/// Any other range, such as `app/.cache/`, must not need the right to read a schema record.
fn reaches_rows_or_entries(span: &KeySpan, table: &str) -> bool {
    ["index", "rows"].iter().any(|part| {
        let prefix = Bytes::from(format!("{table}/.{part}/"));
        span.start < key::prefix_end(&prefix) && (span.end.is_empty() || prefix < span.end)
    })
}

/// A table as an import has first seen it, and whether the import has forced a write to it.
type Seen = (Table, bool);

/// Checks the rows of an import. A table that did not exist when the import met it is being copied,
/// which needs no check.
pub struct ImportGuard {
    client: Client,
    force: bool,
    tables: Mutex<BTreeMap<String, Option<Seen>>>,
}

impl ImportGuard {
    /// Creates the guard of one import.
    pub fn new(client: &Client, force: bool) -> Self {
        Self { client: client.clone(), force, tables: Mutex::default() }
    }

    /// Returns whether a row must be written.
    pub async fn admits(&self, key: &Bytes, value: &Bytes) -> Result<bool, Error> {
        let Some(TableKey { table: name, part, .. }) = TableKey::parse(key) else {
            return Ok(true);
        };
        if part == TablePart::Witness {
            return Ok(false);
        }

        let mut tables = self.tables.lock().await;
        if !tables.contains_key(name) {
            let table = Table::read(&self.client, name).await?;
            tables.insert(name.to_owned(), table.map(|table| (table, false)));
        }
        let Some(Some((table, is_forced))) = tables.get_mut(name) else { return Ok(true) };

        // An imported record could call an index finished that lacks the rows which were here
        // before.
        if part == TablePart::Record {
            return Ok(false);
        }
        if *is_forced || !table.schema.is_harmed_by(key, &key::successor(key)) {
            return Ok(true);
        }

        // A repeated or resumed import meets its own rows.
        if self.client.get(key.clone()).await?.is_some_and(|row| row.value == value) {
            return Ok(false);
        }
        self.client.write(table.unfinish(self.force)?).await?;
        *is_forced = true;
        Ok(true)
    }

    /// Makes the indexes unfinished again if an upgrade has run during the import, because it has
    /// not seen the later rows.
    pub async fn finish(&self) -> Result<(), Error> {
        for (table, _) in
            self.tables.lock().await.values().flatten().filter(|(_, is_forced)| *is_forced)
        {
            if let Some(table) = Table::read(&self.client, &table.name)
                .await?
                .filter(|table| !table.schema.indexes.is_empty())
            {
                self.client.write(table.unfinish(true)?).await?;
            }
        }
        Ok(())
    }
}
