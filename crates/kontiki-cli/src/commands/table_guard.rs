//! Keeps raw writes from bypassing the indexes of a typed table.
//!
//! Only the application can compute index entries. A write to part of an indexed table is therefore
//! refused. With `--force`, it removes the indexes from the table's schema record, so that lookups
//! fail until an upgrade has built them again.

mod import;
mod row_keys;

use bytes::Bytes;
use kontiki::admin::{KeyRange, key};
use kontiki::{Error, ErrorKind};
use kontiki_client::{Client, WriteBatch};
use kontiki_recipes::inspect::{TableKey, TablePart, TableSchema, TableView, queue_exists};

pub use self::import::{ImportGuard, Precondition};
pub use self::row_keys::check_is_tuple;
use crate::log::note;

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

        note(&format!(
            "lookups in the indexes of the table `{name}` will fail until the application \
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
pub async fn guard_range(client: &Client, span: &KeyRange, force: bool) -> Result<(), Error> {
    if !force {
        check_not_table_and_queue(client, span).await?;
    }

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

/// The prefix `orders/.` is easily meant as the table `orders` alone.
async fn check_not_table_and_queue(client: &Client, span: &KeyRange) -> Result<(), Error> {
    let is_whole = |name: &&str| {
        span.start.len() == name.len() + "/.".len() && span.end == key::prefix_end(&span.start)
    };
    let Some(name) = TableKey::table_of(&span.start).filter(is_whole) else { return Ok(()) };
    let table = TableView::new(client, name)?;
    match tokio::try_join!(table.exists(), queue_exists(client, name.as_bytes())) {
        Ok((true, true)) => {
            let name = key::escape(name.as_bytes());
            let why = format!(
                "`{name}/.` covers both the table and the queue `{name}`; delete the table with \
                 `kontiki table drop {name}`, or both with --force"
            );
            Err(Error::new(ErrorKind::Invalid, why))
        }
        Err(error) if error.kind() != ErrorKind::Denied => Err(error),
        _ => Ok(()),
    }
}

/// Any other range, such as `app/.cache/`, must not need the right to read a schema record.
fn reaches_rows_or_entries(span: &KeyRange, table: &str) -> bool {
    ["index", "rows"].iter().any(|part| {
        let prefix = Bytes::from(format!("{table}/.{part}/"));
        span.start < key::prefix_end(&prefix) && (span.end.is_empty() || prefix < span.end)
    })
}
