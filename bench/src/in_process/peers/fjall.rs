//! fjall, with one keyspace and without compression, which random values would not gain from.

use std::hint::black_box;
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use fjall::{Database, Keyspace, KeyspaceCreateOptions, PersistMode};

use super::{Key, Outcome, Peer};

pub(super) struct Fjall {
    data: Keyspace,
    database: Database,
}

pub(super) fn open(directory: &Path, cache_bytes: usize) -> Outcome<Fjall> {
    let database = Database::builder(directory).cache_size(cache_bytes as u64).open()?;
    let data = database.keyspace("data", KeyspaceCreateOptions::default)?;
    Ok(Fjall { data, database })
}

impl Peer for Fjall {
    fn write(&self, rows: &[(Key, Bytes)]) -> Outcome<()> {
        let mut batch = self.database.batch().durability(Some(PersistMode::SyncData));
        rows.iter()
            .for_each(|(key, value)| batch.insert(&self.data, key.as_slice(), value.as_ref()));
        Ok(batch.commit()?)
    }

    fn get(&self, key: &Key) -> Outcome<u32> {
        Ok(self.data.get(key)?.is_some().into())
    }

    fn scan(&self, keys: Range<Key>, limit: u32) -> Outcome<u32> {
        let mut count = 0;
        for row in self.data.range(keys).take(limit as usize) {
            black_box(row.into_inner()?);
            count += 1;
        }
        Ok(count)
    }
}
