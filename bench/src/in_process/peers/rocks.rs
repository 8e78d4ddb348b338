//! RocksDB, with a bloom filter and LZ4 as in a node.

use std::hint::black_box;
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use rocksdb::{BlockBasedOptions, Cache, DB, DBCompressionType, Options, WriteBatch, WriteOptions};

use super::{Key, Outcome, Peer};

pub(super) fn open(directory: &Path, cache_bytes: usize) -> Outcome<DB> {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(&Cache::new_lru_cache(cache_bytes));
    table.set_bloom_filter(10.0, false);

    let mut options = Options::default();
    options.create_if_missing(true);
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_block_based_table_factory(&table);
    Ok(DB::open(&options, directory)?)
}

impl Peer for DB {
    fn write(&self, rows: &[(Key, Bytes)]) -> Outcome<()> {
        let mut batch = WriteBatch::default();
        rows.iter().for_each(|(key, value)| batch.put(key, value));

        let mut options = WriteOptions::default();
        options.set_sync(true);
        Ok(self.write_opt(batch, &options)?)
    }

    fn get(&self, key: &Key) -> Outcome<u32> {
        Ok(self.get_pinned(key)?.is_some().into())
    }

    fn scan(&self, keys: Range<Key>, limit: u32) -> Outcome<u32> {
        let mut cursor = self.raw_iterator();
        cursor.seek(keys.start);

        let mut count = 0;
        while count < limit
            && black_box(cursor.item()).is_some_and(|(key, _)| key < keys.end.as_slice())
        {
            count += 1;
            cursor.next();
        }
        cursor.status()?;
        Ok(count)
    }
}
