//! Writes the keys of a keyspace in batches, in random key order.

use std::cell::Cell;
use std::time::Duration;

use futures::future::try_join_all;
use tokio::time::Instant;

use super::{Run, SMALL_VALUE_BYTES};
use crate::connection::Connection;
use crate::keys::Keyspace;
use crate::workload::{self, Source};
use crate::{Failure, etcd};

/// The number of rows per batch and the number of batches in flight, for small values and for large
/// ones.
const SMALL_BATCHES: (u64, u64) = (etcd::TXN_OPS_MAX, 4);
const LARGE_BATCHES: (u64, u64) = (128, 16);
/// The benchmark is aborted when one batch has failed this many times.
const ATTEMPTS_MAX: u32 = 10;
const SAY_EVERY: Duration = Duration::from_secs(10);

/// The results of an import.
pub(super) struct Filled {
    pub(super) megabytes_per_second: f64,
    /// Calls that failed and were repeated.
    pub(super) failed_calls: u64,
}

/// Writes the keys of `keyspace`.
pub(super) async fn fill(
    run: &Run<'_>,
    connection: &Connection,
    keyspace: &Keyspace,
) -> Result<Filled, Failure> {
    let count = keyspace.loaded();
    let value_bytes = keyspace.value_bytes();
    let pool = Source::pool(run.plan.seed);
    let (batch_rows, loaders) =
        if value_bytes <= SMALL_VALUE_BYTES { SMALL_BATCHES } else { LARGE_BATCHES };
    let start = Instant::now();
    let next = Cell::new(0);

    let failed_calls = Cell::new(0);
    let said = Cell::new(start);
    let load = async |loader: u64| {
        let mut connection = connection.clone();
        let mut source = Source::new(run.plan.seed.wrapping_add(loader), &pool);
        while next.get() < count {
            let first = next.replace(next.get() + batch_rows);
            let numbers = first..count.min(first + batch_rows);
            let rows: Vec<_> =
                numbers.map(|n| (workload::key(n), source.bytes(value_bytes))).collect();
            let mut attempts = 1;
            while let Err(error) = connection.put_all(&rows).await {
                if attempts == ATTEMPTS_MAX {
                    return Err(Failure::new(format!(
                        "a batch failed {attempts} times, the last time with: {error}"
                    )));
                }
                run.harness.say(&format!("a batch failed: {error}"));
                failed_calls.set(failed_calls.get() + 1);
                attempts += 1;
            }

            if said.get().elapsed() > SAY_EVERY {
                said.set(Instant::now());
                run.harness.say(&format!("{first} of {count} keys written"));
            }
        }

        Ok(())
    };
    try_join_all((0..loaders).map(&load)).await?;

    let megabytes = count as f64 * (workload::KEY_BYTES + value_bytes) as f64 / 1e6;
    Ok(Filled {
        megabytes_per_second: megabytes / start.elapsed().as_secs_f64(),
        failed_calls: failed_calls.get(),
    })
}
