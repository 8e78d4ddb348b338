//! redb, with one transaction for each call.

use std::hint::black_box;
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use redb::{Database, ReadableDatabase as _, ReadableTable as _, TableDefinition};

use super::{Key, Outcome, Peer};

const DATA: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("data");

pub(super) fn open(directory: &Path, cache_bytes: usize) -> Outcome<Database> {
    Ok(Database::builder().set_cache_size(cache_bytes).create(directory.join("db"))?)
}

impl Peer for Database {
    fn write(&self, rows: &[(Key, Bytes)]) -> Outcome<()> {
        let transaction = self.begin_write()?;
        let mut table = transaction.open_table(DATA)?;
        for (key, value) in rows {
            table.insert(key.as_slice(), value.as_ref())?;
        }

        drop(table);
        Ok(transaction.commit()?)
    }

    fn get(&self, key: &Key) -> Outcome<u32> {
        let table = self.begin_read()?.open_table(DATA)?;
        Ok(table.get(key.as_slice())?.is_some().into())
    }

    fn scan(&self, keys: Range<Key>, limit: u32) -> Outcome<u32> {
        let table = self.begin_read()?.open_table(DATA)?;
        let mut count = 0;
        for row in table.range(keys.start.as_slice()..keys.end.as_slice())?.take(limit as usize) {
            let (key, value) = row?;
            black_box((key.value(), value.value()));
            count += 1;
        }
        Ok(count)
    }
}
