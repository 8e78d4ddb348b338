//! Compares gets from one embedded node with gets of the same keys directly from RocksDB.
//!
//! RocksDB has the node's cache size, block size and bloom filter, and one reader thread per core. Both stores use their default
//! durability while they are filled, and RocksDB finishes its compactions before the first measurement.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kontiki::{Node, RocksOptions};
use rocksdb::{BlockBasedOptions, Cache, DB, Options, WaitForCompactOptions, WriteBatch};

use super::fill::fill;
use super::{Run, SMALL_VALUE_BYTES, page_cache, rate};
use crate::Failure;
use crate::connection::Connection;
use crate::figure::{Figure, Limit, Spread};
use crate::keys::Keyspace;
use crate::operation::Operation;
use crate::workload::{self, Source};

const BATCH_ROWS: usize = 1024;
/// The name of the node's directory.
const NODE: &str = "node";

pub(super) async fn measure(run: &Run<'_>) -> Result<Vec<Figure>, Failure> {
    let directory = run.scratch()?;
    let started = Node::builder(directory.path().join(NODE)).listen("127.0.0.1:0").start().await;
    let node = started.map_err(Failure::doing("starting an embedded node"))?;
    let figures = in_turns(run, &node, directory.path()).await;
    node.stop().await;
    figures
}

async fn in_turns(run: &Run<'_>, node: &Node, directory: &Path) -> Result<Vec<Figure>, Failure> {
    let our_tables = [page_cache::tables_of(&directory.join(NODE))];
    let their_tables = [directory.join("rocksdb")];
    let keys = run.plan.keys;
    let seed = run.plan.seed;
    let window = Duration::from_millis(run.plan.window);
    let keyspace = Arc::new(Keyspace::new(keys, SMALL_VALUE_BYTES));
    let library = [Connection::Library(node.client())];
    (run.say)(&format!("writing {keys} keys to an embedded node and to RocksDB"));
    fill(run, &library[0], &keyspace, 0).await?;

    let db = tokio::task::block_in_place(|| filled_database(&their_tables[0], keys, seed))
        .map_err(Failure::doing("filling RocksDB"))?;
    let mut rates = Vec::new();
    let mut ratios = Vec::new();
    for round in 1..=run.plan.rounds {
        page_cache::load(&our_tables)?;
        let ours = rate(&run.turn(&library, &keyspace, Operation::Get, round).run().await?)?;
        page_cache::load(&their_tables)?;
        let theirs = tokio::task::block_in_place(|| direct_gets(&db, keys, seed.wrapping_add(round << 16), window))?;
        rates.push(ours);
        ratios.push(ours / theirs);
    }

    Ok(vec![
        run.figure("embedded", "get", Spread::of(&rates).median, "per second", Limit::None),
        run.figure("embedded", "get, times RocksDB", Spread::of(&ratios).median, "times", Limit::AtLeast(0.5)),
    ])
}

fn filled_database(path: &Path, keys: u64, seed: u64) -> Result<DB, rocksdb::Error> {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(&Cache::new_lru_cache(RocksOptions::default().block_cache_bytes));
    table.set_block_size(8 * 1024);
    table.set_bloom_filter(10.0, false);
    let mut options = Options::default();
    options.create_if_missing(true);
    options.set_block_based_table_factory(&table);
    let db = DB::open(&options, path)?;
    let mut source = Source::new(seed, &Source::pool(seed));
    for first in (0..keys).step_by(BATCH_ROWS) {
        let mut batch = WriteBatch::default();
        (first..keys).take(BATCH_ROWS).for_each(|n| batch.put(workload::key(n), source.bytes(SMALL_VALUE_BYTES)));
        db.write(batch)?;
    }
    db.wait_for_compact(&WaitForCompactOptions::default())?;
    Ok(db)
}

/// Returns the gets per second from RocksDB, summed over all reader threads.
fn direct_gets(db: &DB, keys: u64, seed: u64, window: Duration) -> Result<f64, Failure> {
    let pool = Source::pool(seed);
    let opens = Instant::now() + window / 5;
    let read = |thread: u64| {
        let mut source = Source::new(seed.wrapping_add(thread), &pool);
        let mut gets = 0_u64;
        loop {
            let found = db.get(source.key(keys)).map_err(Failure::doing("reading from RocksDB"))?;
            found.ok_or_else(|| Failure::new("a key is absent from RocksDB"))?;
            match Instant::now().checked_duration_since(opens) {
                Some(counted) if counted > window => return Ok(gets),
                Some(_) => gets += 1,
                None => {}
            }
        }
    };
    let cores = std::thread::available_parallelism().map_or(1, usize::from) as u64;
    let gets: Result<u64, Failure> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..cores).map(|thread| scope.spawn(move || read(thread))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap_or_else(|_| Err(Failure::new("a reader panicked")))).sum()
    });
    Ok(gets? as f64 / window.as_secs_f64())
}
