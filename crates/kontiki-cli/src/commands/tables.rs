//! Keeps raw writes from bypassing the indexes of a typed table. `docs/internals/formats/tables.md` describes the keys.
//!
//! Only the application can compute index entries. A write to part of an indexed table is therefore refused. With `--force`, it
//! removes the indexes from the table's schema record, so that lookups fail until an upgrade has built them again.

use std::collections::BTreeMap;

use bytes::Bytes;
use kontiki::{Error, ErrorKind, Row, key};
use kontiki_client::{Client, WriteBatch};
use serde_json::{Map, Value};
use tokio::sync::Mutex;

use crate::args::KeySpan;
use crate::log::say;

/// A table that has a schema record.
struct Table {
    name: Bytes,
    record: Row,
    fields: Map<String, Value>,
}

/// Returns the name of the table that a key would belong to, and the rest of the key.
fn split(key: &[u8]) -> Option<(&[u8], &[u8])> {
    key.windows(2).position(|pair| pair == b"/.").map(|at| (&key[..at], &key[at + 2..]))
}

fn key_in(name: &[u8], rest: &str) -> Bytes {
    [name, b"/.", rest.as_bytes()].concat().into()
}

fn is_data(rest: &[u8]) -> bool {
    rest.starts_with(b"rows/") || rest.starts_with(b"index/")
}

impl Table {
    async fn read(client: &Client, name: &[u8]) -> Result<Option<Self>, Error> {
        let Some(record) = client.get(key_in(name, "schema")).await? else { return Ok(None) };
        let fields = serde_json::from_slice(&record.value).ok();
        Ok(fields.map(|fields| Self { name: Bytes::copy_from_slice(name), record, fields }))
    }

    fn indexes(&self) -> Vec<&str> {
        self.fields.get("indexes").and_then(Value::as_object).into_iter().flat_map(Map::keys).map(String::as_str).collect()
    }

    /// Returns whether a write to `[start, end)` could make the rows and a listed index differ. An empty `end` is no bound.
    fn is_harmed_by(&self, start: &[u8], end: &[u8]) -> bool {
        let is_before_end = |key: &[u8]| end.is_empty() || key < end;
        let is_whole = start <= &key_in(&self.name, "index/")[..] && is_before_end(&self.record.key);

        let indexes = self.indexes();
        let parts = indexes.iter().map(|index| format!("index/{index}/")).chain(["rows/".to_owned()]);
        let mut prefixes = parts.map(|part| key_in(&self.name, &part));
        !indexes.is_empty() && !is_whole && prefixes.any(|prefix| is_before_end(&prefix) && start < &key::prefix_end(&prefix)[..])
    }

    /// Returns the write that makes the indexes unfinished, or the refusal.
    fn unfinish(&self, force: bool) -> Result<WriteBatch, Error> {
        let name = key::display(&self.name);
        if !force {
            let why = format!(
                "the table `{name}` has indexes ({}) that this write would not update; change it through the application, where \
                 `Query::revert_to` undoes a mistake, or add --force, after which lookups fail until `Table::upgrade` has run",
                self.indexes().join(", ")
            );
            return Err(Error::new(ErrorKind::Invalid, why));
        }

        say(&format!(
            "kontiki: lookups in the indexes of the table `{name}` will fail until the application calls `Table::upgrade`"
        ));
        let mut fields = self.fields.clone();
        fields.insert("indexes".to_owned(), Map::new().into());
        let Row { key, version, .. } = &self.record;
        Ok(WriteBatch::new().if_version(key.clone(), *version).put(key.clone(), Value::from(fields).to_string()))
    }
}

/// Checks a write of one key, and returns what must be written with it.
pub async fn guard_key(client: &Client, key: &[u8], force: bool) -> Result<WriteBatch, Error> {
    let Some((name, _)) = split(key).filter(|(_, rest)| is_data(rest)) else { return Ok(WriteBatch::new()) };
    let table = Table::read(client, name).await?.filter(|table| table.is_harmed_by(key, &key::successor(key)));
    table.map_or_else(|| Ok(WriteBatch::new()), |table| table.unfinish(force))
}

/// Prepares the delete of a range. Only a table in which the range starts or ends can be deleted in part.
pub async fn guard_range(client: &Client, span: &KeySpan, force: bool) -> Result<(), Error> {
    for (name, _) in [&span.start, &span.end].into_iter().filter_map(|bound| split(bound)) {
        if let Some(table) = Table::read(client, name).await?.filter(|table| table.is_harmed_by(&span.start, &span.end)) {
            client.write(table.unfinish(force)?).await?;
        }
    }
    Ok(())
}

/// A table as an import has first seen it, and whether the import has forced a write to it.
type Seen = (Table, bool);

/// Checks the rows of an import. A table that did not exist when the import met it is being copied, which needs no check.
pub struct ImportGuard {
    client: Client,
    force: bool,
    tables: Mutex<BTreeMap<Vec<u8>, Option<Seen>>>,
}

impl ImportGuard {
    /// Creates the guard of one import.
    pub fn new(client: &Client, force: bool) -> Self {
        Self { client: client.clone(), force, tables: Mutex::default() }
    }

    /// Returns whether a row must be written.
    pub async fn admits(&self, key: &Bytes, value: &Bytes) -> Result<bool, Error> {
        let is_own = |rest: &[u8]| rest.starts_with(b"schema") || rest == b"upgrade";
        let Some((name, rest)) = split(key).filter(|(_, rest)| is_data(rest) || is_own(rest)) else { return Ok(true) };

        let mut tables = self.tables.lock().await;
        if !tables.contains_key(name) {
            let table = Table::read(&self.client, name).await?;
            tables.insert(name.to_vec(), table.map(|table| (table, false)));
        }
        let Some(Some((table, is_forced))) = tables.get_mut(name) else { return Ok(true) };

        // An imported record could call an index finished that lacks the rows which were here before.
        if is_own(rest) {
            return Ok(false);
        }
        if *is_forced || !table.is_harmed_by(key, &key::successor(key)) {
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

    /// Makes the indexes unfinished again if an upgrade has run during the import, because it has not seen the later rows.
    pub async fn finish(&self) -> Result<(), Error> {
        for (table, _) in self.tables.lock().await.values().flatten().filter(|(_, is_forced)| *is_forced) {
            if let Some(table) = Table::read(&self.client, &table.name).await?.filter(|table| !table.indexes().is_empty()) {
                self.client.write(table.unfinish(true)?).await?;
            }
        }
        Ok(())
    }
}
