//! Overwrites a few keys repeatedly and then leaves them alone. Disk usage must depend on the data that is retained, not on
//! the data that was written.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kontiki_client::{Client, WriteBatch};
use tokio::task::JoinSet;
use tokio::time::{Duration, Instant, MissedTickBehavior, interval};

use super::used::{self, Used};
use super::{Bench, Limit};
use crate::Failure;
use crate::processes::Servers;
use crate::workload::Source;

/// The number of keys.
const KEYS: u64 = 1000;
/// The size of a value. Values are incompressible.
const VALUE_BYTES: usize = 1024;
/// The number of keys per write.
const WRITE_KEYS: u64 = 50;
/// The number of concurrent writes.
const WRITERS: u64 = 32;
/// How long old versions are kept. The period is only a few seconds, so that a run shows both retention and garbage collection.
const RETENTION: &str = "10s";
/// The limit on a node's data at the end: the newest versions, plus garbage that is not worth a compaction.
const SETTLED_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// The limit on the size of a node's Raft log: the default retained size in whole segments, plus the segments that await reuse. A
/// default run writes more than this, so a log that is never truncated exceeds it.
const LOG_BYTES_MAX: u64 = (1024 + 4 * 64) * 1024 * 1024;
/// The time limit for the data to shrink. After it, the current size is reported.
const SETTLES_WITHIN: Duration = Duration::from_secs(90);
/// The sampling interval.
const LOOK_EVERY: Duration = Duration::from_millis(500);

pub(super) async fn run(bench: &mut Bench<'_>) -> Result<(), Failure> {
    let mut prepared = bench.cluster(3, 0, 1)?;
    prepared.settings.flags = vec!["--retention".to_owned(), RETENTION.to_owned()];

    let (mut servers, client) = bench.start(&prepared).await?;
    let writes = bench.plan.overwrites.div_ceil(WRITE_KEYS);
    let (most, took) = overwrite(bench, &mut servers, &client, writes).await?;
    let written = (writes * WRITE_KEYS) as f64 * (VALUE_BYTES + 8) as f64;
    bench.note(
        "most data on a node while it is written",
        (most.data as f64 / 1e6, "MB"),
        Limit::None,
        format!(
            "{} overwrites of {KEYS} keys in {:.0} s, {:.0} MB; versions are kept for {RETENTION}; a compaction needs room for what it rewrites",
            writes * WRITE_KEYS,
            took.as_secs_f64(),
            written / 1e6
        ),
    );
    bench.note("most log on a node", (most.log as f64 / 1e6, "MB"), Limit::AtMost(LOG_BYTES_MAX as f64 / 1e6), "");

    let start = Instant::now();
    let settled = loop {
        servers.check()?;
        let now = used::most(&servers);
        if now.data <= SETTLED_BYTES_MAX || start.elapsed() > SETTLES_WITHIN {
            break now;
        }
        tokio::time::sleep(LOOK_EVERY).await;
    };

    bench.note(
        "data on a node when nobody writes any more",
        (settled.data as f64 / 1e6, "MB"),
        Limit::AtMost(SETTLED_BYTES_MAX as f64 / 1e6),
        format!(
            "{:.1} s after the last write; {:.2} MB are live",
            start.elapsed().as_secs_f64(),
            KEYS as f64 * (VALUE_BYTES + 16) as f64 / 1e6
        ),
    );

    Ok(())
}

async fn overwrite(bench: &Bench<'_>, servers: &mut Servers, client: &Client, writes: u64) -> Result<(Used, Duration), Failure> {
    let pool = Source::pool(bench.plan.seed);
    let next = Arc::new(AtomicU64::new(0));
    let mut writers: JoinSet<Result<(), String>> = JoinSet::new();
    for writer in 0..WRITERS {
        let client = client.clone();
        let next = next.clone();
        let mut source = Source::new(bench.plan.seed.wrapping_add(writer), &pool);
        writers.spawn(async move {
            loop {
                let write = next.fetch_add(1, Ordering::Relaxed);
                if write >= writes {
                    return Ok(());
                }
                let keys = (0..WRITE_KEYS).map(|at| (write * WRITE_KEYS + at) % KEYS);
                let put = |batch: WriteBatch, key: u64| batch.put(format!("k{key:07}"), source.bytes(VALUE_BYTES));
                client.write(keys.fold(WriteBatch::new(), put)).await.map_err(|error| error.to_string())?;
            }
        });
    }

    let start = Instant::now();
    let mut most = Used::default();
    let mut looks = 0_u32;
    let mut look = interval(LOOK_EVERY);
    look.set_missed_tick_behavior(MissedTickBehavior::Skip);

    loop {
        tokio::select! {
            writer = writers.join_next() => match writer {
                Some(writer) => writer.map_err(Failure::doing("a writer ended early"))?.map_err(Failure::doing("overwriting"))?,
                None => return Ok((most.max(used::most(servers)), start.elapsed())),
            },
            _ = look.tick() => {
                servers.check()?;
                let now = used::most(servers);
                most = most.max(now);
                looks += 1;
                if looks.is_multiple_of(20) {
                    let done = next.load(Ordering::Relaxed).min(writes) * WRITE_KEYS;
                    bench.say(format!("{done} overwrites, data {:.0} MB, log {:.0} MB", now.data as f64 / 1e6, now.log as f64 / 1e6));
                }
            }
        }
    }
}
