//! Compares an import into a cluster that starts unsplit, and splits by size as it grows, with the same import into an evenly
//! pre-split cluster. All nodes share one host, so nothing is split by load.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kontiki::{Client, SettingsChange, SplitLimit, WriteBatch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::{Cluster, Led, NODES, Order, Outcome, Run, figure};
use crate::figure::{Figure, Limit};
use crate::processes::Members;
use crate::workload::{Source, mix};

const MIB: u64 = 1024 * 1024;
/// The size of a value. Values are incompressible.
const VALUE_BYTES: usize = 4096;
/// The number of rows per write. Their keys are adjacent.
const WRITE_ROWS: u64 = 128;
const WRITE_BYTES: u64 = WRITE_ROWS * VALUE_BYTES as u64;
/// The number of concurrent writes.
const LOADERS: u64 = 8;
const SAY_EVERY: Duration = Duration::from_secs(10);
/// The time limit for partition sizes to settle after the import. After it, their current state is reported.
const SETTLE_WITHIN: Duration = Duration::from_secs(120);
/// The wait after the import, in which the nodes measure the sizes of their partitions again.
const COOL_DOWN: Duration = Duration::from_secs(15);
/// The number of failed calls after which an import is abandoned.
const FAILURES_MAX: u64 = 100;

/// The number of writes in an import, and their order in the key space.
#[derive(Clone, Copy)]
struct Writes {
    count: u64,
    order: Order,
}

impl Writes {
    /// Returns a write's position in the 64-bit key space.
    fn place(self, number: u64) -> u64 {
        match self.order {
            Order::Sorted => number * (u64::MAX / self.count),
            Order::Scattered => mix(number),
        }
    }
}

fn prefix(place: u64) -> String {
    format!("rows/{place:016x}")
}

pub(super) async fn measure(run: &Run<'_>) -> Outcome<Vec<Figure>> {
    let limit_bytes = run.plan.split_size * MIB;
    let writes = Writes { count: ((run.plan.gigabytes * 1e9) as u64).div_ceil(WRITE_BYTES), order: run.plan.order };

    (run.say)("import into a cluster without cuts");
    let settings = SettingsChange::default().split_size(SplitLimit::At(limit_bytes));
    let mut cluster = run.start(Members::on_loopback(NODES)?, settings).await?;
    let (rate, failed) = import(run, &cluster.client, writes).await?;
    let led = settled(&mut cluster, limit_bytes).await?;
    drop(cluster);

    (run.say)(&format!("import into a cluster that is cut into {} partitions by hand", led.len()));
    let cluster = run.start(Members::on_loopback(NODES)?, SettingsChange::default().split_size(SplitLimit::Off)).await?;
    for part in 1..led.len() as u64 {
        cluster.client.split_at(prefix(part * (u64::MAX / led.len() as u64))).await?;
    }
    let (rate_by_hand, failed_by_hand) = import(run, &cluster.client, writes).await?;

    let sizes = || led.values().map(|(_, figures)| figures.size_bytes);
    let in_mib = |bytes: u64| bytes as f64 / MIB as f64;
    let of = |name: &str, value, unit, limit| figure("import", name, value, unit, limit);
    Ok(vec![
        of("throughput without cuts", rate, "MB/s", Limit::Beside(rate_by_hand)),
        of("the same, of that cut by hand", rate / rate_by_hand, "times", Limit::AtLeast(0.9)),
        of("failed calls without cuts", failed as f64, "calls", Limit::AtMost(0.0)),
        of("failed calls, cut by hand", failed_by_hand as f64, "calls", Limit::AtMost(0.0)),
        of("partitions in the end", led.len() as f64, "partitions", Limit::None),
        of("the largest", in_mib(sizes().max().unwrap_or(0)), "MiB", Limit::AtMost(in_mib(limit_bytes))),
        of("the smallest", in_mib(sizes().min().unwrap_or(0)), "MiB", Limit::None),
        of("all, as estimated", in_mib(sizes().sum()), "MiB", Limit::Beside(in_mib(writes.count * WRITE_BYTES))),
    ])
}

/// Returns the throughput in MB/s, and the number of failed calls.
async fn import(run: &Run<'_>, client: &Client, writes: Writes) -> Outcome<(f64, u64)> {
    let pool = Source::pool(run.plan.seed);
    let next = Arc::new(AtomicU64::new(0));
    let failed = Arc::new(AtomicU64::new(0));
    let mut loaders = JoinSet::new();
    let start = Instant::now();
    for loader in 0..LOADERS {
        let source = Source::new(run.plan.seed.wrapping_add(loader), &pool);
        loaders.spawn(load(client.clone(), writes, source, next.clone(), failed.clone()));
    }
    let megabytes = || (next.load(Ordering::Relaxed).min(writes.count) * WRITE_BYTES) as f64 / 1e6;
    loop {
        match timeout(SAY_EVERY, loaders.join_next()).await {
            Ok(Some(loader)) => loader??,
            Ok(None) => return Ok((megabytes() / start.elapsed().as_secs_f64(), failed.load(Ordering::Relaxed))),
            Err(_) => {
                (run.say)(&format!("{:.0} MB written, {:.0} MB/s", megabytes(), megabytes() / start.elapsed().as_secs_f64()))
            }
        }
    }
}

/// Runs one loader. A failed write is counted and retried.
async fn load(client: Client, writes: Writes, mut source: Source, next: Arc<AtomicU64>, failed: Arc<AtomicU64>) -> Outcome<()> {
    loop {
        let number = next.fetch_add(1, Ordering::Relaxed);
        if number >= writes.count {
            return Ok(());
        }
        let prefix = prefix(writes.place(number));
        let mut batch = || {
            (0..WRITE_ROWS)
                .fold(WriteBatch::new(), |batch, row| batch.put(format!("{prefix}/{row:03}"), source.bytes(VALUE_BYTES)))
        };
        while let Err(error) = client.write(batch()).await {
            eprintln!("a write has failed: {error}");
            if failed.fetch_add(1, Ordering::Relaxed) >= FAILURES_MAX {
                return Err(format!("over {FAILURES_MAX} writes have failed, the last with: {error}").into());
            }
        }
    }
}

async fn settled(cluster: &mut Cluster, limit_bytes: u64) -> Outcome<Led> {
    let start = Instant::now();
    sleep(COOL_DOWN).await;
    loop {
        let is_settled = |led: &Led| led.values().all(|(_, figures)| figures.size_bytes <= limit_bytes);
        match cluster.led().await? {
            Some(led) if is_settled(&led) || start.elapsed() > SETTLE_WITHIN => return Ok(led),
            None if start.elapsed() > 2 * SETTLE_WITHIN => return Err("some partition has no leader that reports figures".into()),
            _ => sleep(Duration::from_secs(1)).await,
        }
    }
}
