//! RocksDB's configuration: applies the tunable options, and the fixed ones that follow from the
//! key layout and the durability design.

use std::path::Path;

use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ChecksumType, DBCompressionType,
    LruCacheOptions, Options, SliceTransform,
};

use super::level0::STOP_TABLES;
use super::open_tables;
use crate::engine::RocksOptions;
use crate::{disk, schema};

const TABLE_FORMAT_VERSION: i32 = 7;
/// Bits of the bloom filter per key: about 1 % false positives.
const BLOOM_BITS_PER_KEY: f64 = 10.0;
/// The size of a memtable's bloom filter, as a fraction of the memtable: 50 bits per key with
/// 256-byte values.
const MEMTABLE_FILTER_RATIO: f64 = 0.02;
/// The size of a data block, in bytes. Compared with RocksDB's default, this halves the size of the
/// index, and a block is still one device read.
const BLOCK_BYTES: usize = 8 * 1024;
/// The size of one partition of a table's index or filter, in bytes. A cache miss reads this much
/// of each.
const METADATA_BLOCK_BYTES: usize = 8 * 1024;
/// The minimum capacity of a block cache shard. A block that is larger than its shard is never
/// cached, and a block holds at least one whole value.
const SHARD_BYTES_MIN: usize = 4 * 1024 * 1024;
/// At most 64 shards, as with RocksDB's default.
const SHARD_BITS_MAX: u32 = 6;
/// The estimated compaction debt at which RocksDB slows writes down. It stops them at twice as
/// much. The estimate multiplies the size of level 0 by about ten for each level, so an import into
/// a large store would reach the default.
pub(super) const DEBT_BYTES_MAX: u64 = 512 << 30;

/// - `avoid_flush_during_shutdown` makes a dropped engine lose exactly its unflushed writes, like a
///   power failure, so that no test or user can rely on a clean shutdown.
/// - `strict_bytes_per_sync` makes flushes and compactions wait for their previous write-back
///   before they start the next. On a slow disk they would otherwise queue many seconds of writes
///   ahead of the Raft log's fsyncs.
const OPTIONS_WITHOUT_SETTER: &str = "avoid_flush_during_shutdown=true;strict_bytes_per_sync=true";

/// Returns the options with which the database in `path` is opened.
pub(super) fn database_in(path: &Path, options: &RocksOptions) -> Result<Options, rocksdb::Error> {
    // A new database has no directory yet.
    let may_preallocate =
        path.ancestors().find_map(|folder| disk::frees_unused_preallocation(folder).ok());
    let mut rocks = with_preallocation(options, may_preallocate.unwrap_or(false))?;
    fit_to_volume(&mut rocks, path);
    Ok(rocks)
}

/// Returns the options that suit any volume.
pub(super) fn database(options: &RocksOptions) -> Result<Options, rocksdb::Error> {
    with_preallocation(options, false)
}

/// RocksDB preallocates more than a table needs, and truncates the file at the end. btrfs then
/// keeps the whole extent.
fn with_preallocation(
    options: &RocksOptions,
    may_preallocate: bool,
) -> Result<Options, rocksdb::Error> {
    // These options must be set first, because `get_options_from_string` does not carry over caches
    // that were set earlier.
    let first = format!("{OPTIONS_WITHOUT_SETTER};allow_fallocate={may_preallocate}");
    let mut rocks = Options::default().get_options_from_string(first)?;
    rocks.create_if_missing(true);
    rocks.set_prefix_extractor(SliceTransform::create("kontiki.key", key_part, Some(has_key_part)));
    rocks.set_block_based_table_factory(&table_options(options));
    rocks.set_write_buffer_size(options.memtable_bytes);

    // The filter skips the memtable search for keys that are not in it, which is most keys of a
    // large data set.
    rocks.set_memtable_prefix_bloom_ratio(MEMTABLE_FILTER_RATIO);
    rocks.set_max_write_buffer_number(int(options.memtables_max.max(2)));
    rocks.set_max_background_jobs(int(options.background_jobs_max.max(2)));

    // Divide each compaction among threads, because only one compaction of level 0 runs at a time,
    // and writers wait for it.
    rocks.set_max_subcompactions(compaction_threads(options));

    // Equal thresholds turn RocksDB's own slowdown off. The `throttle` module takes its place.
    rocks.set_level_zero_slowdown_writes_trigger(int(STOP_TABLES));
    rocks.set_level_zero_stop_writes_trigger(int(STOP_TABLES));
    rocks.set_max_open_files(int(open_tables::limit(options)));

    let debt_bytes_max = usize::try_from(DEBT_BYTES_MAX).unwrap_or(0);
    rocks.set_soft_pending_compaction_bytes_limit(debt_bytes_max);
    rocks.set_hard_pending_compaction_bytes_limit(2 * debt_bytes_max);

    // All levels use LZ4. zstd is denser, but doubles the cost of a read that misses the cache. It
    // must stay compiled in, because versions up to 0.1.2 used it for the last level.
    rocks.set_compression_type(DBCompressionType::Lz4);
    rocks.set_level_compaction_dynamic_level_bytes(true);

    // Smooths the writes of flush and compaction, so that neither fills the device's queue at once.
    rocks.set_bytes_per_sync(1024 * 1024);

    // Never scan the directory for obsolete files periodically: RocksDB holds its mutex during the
    // scan, and reads from the cache may need that mutex. RocksDB still looks for leftover files
    // when it opens, and after a failed flush or compaction.
    rocks.set_delete_obsolete_files_period_micros(u64::MAX / 2);
    rocks.set_stats_dump_period_sec(0);

    // The manifest gains a record with each flush and compaction. By default it is rewritten only
    // at 1 GiB, which a small volume lacks, and which the next start must replay. RocksDB raises
    // this limit if the list of live files needs more.
    rocks.set_max_manifest_file_size(4 * 1024 * 1024);
    Ok(rocks)
}

/// Keeps compactions small on a small volume. A compaction frees its input only at the end, so its
/// output must fit in the free space, and with RocksDB's defaults it may rewrite 1.6 GB.
fn fit_to_volume(rocks: &mut Options, path: &Path) {
    const SMALL_BYTES: u64 = 8 << 30;
    let volume_bytes = path.ancestors().find_map(|folder| disk::total_bytes(folder).ok());
    let Some(bytes) = volume_bytes.filter(|bytes| (1..SMALL_BYTES).contains(bytes)) else { return };
    rocks.set_target_file_size_base(bytes / 128);
    rocks.set_max_bytes_for_level_base(bytes / 32);
    rocks.set_max_compaction_bytes(bytes / 16);
}

/// Returns the number of threads among which one compaction is divided.
pub(super) fn compaction_threads(options: &RocksOptions) -> u32 {
    (options.background_jobs_max / 2).max(1)
}

fn table_options(options: &RocksOptions) -> BlockBasedOptions {
    let mut table = BlockBasedOptions::default();
    // `kontiki recover` parses the tables itself, so a newer RocksDB must not change these two with
    // its defaults.
    table.set_format_version(TABLE_FORMAT_VERSION);
    table.set_checksum_type(ChecksumType::XXH3);
    table.set_block_cache(&block_cache(options.block_cache_bytes));
    table.set_block_size(BLOCK_BYTES);
    table.set_bloom_filter(BLOOM_BITS_PER_KEY, false);
    // Filter only on the key prefix. No reader looks up a key by its exact version.
    table.set_whole_key_filtering(false);
    // Partition the filter and the index, because a table's whole filter or index takes megabytes.
    // Each table records its layout, so both partitioned and unpartitioned tables can be read
    // regardless of this setting.
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table.set_partition_filters(true);
    table.set_metadata_block_size(METADATA_BLOCK_BYTES);
    table.set_pin_top_level_index_and_filter(true);
    table.set_cache_index_and_filter_blocks(true);
    table.set_cache_index_and_filter_blocks_with_high_priority(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    table
}

fn block_cache(bytes: usize) -> Cache {
    let mut cache = LruCacheOptions::default();
    cache.set_capacity(bytes);
    cache.set_num_shard_bits(int((bytes / SHARD_BYTES_MIN).max(1).ilog2().min(SHARD_BITS_MAX)));
    Cache::new_lru_cache_opts(&cache)
}

fn int(value: u32) -> i32 {
    i32::try_from(value).unwrap_or(i32::MAX)
}

/// The prefix extractor: returns the key prefix of a data record. RocksDB calls it for keys that
/// `has_key_part` accepts. It is called from C++, so it must not panic.
pub(super) fn key_part(key: &[u8]) -> &[u8] {
    schema::data_prefix(key).unwrap_or(key)
}

pub(super) fn has_key_part(key: &[u8]) -> bool {
    schema::data_prefix(key).is_some()
}
