//! The load generator: runs concurrent callers against a store and times their calls.
//!
//! ```text
//!   closed loop   each caller has one request in flight, and sends the next when it gets a
//!                 response
//!   open loop     requests begin at a fixed rate; latency counts from the time at which each was
//!                 due (schedule.rs)
//!
//!      warm-up      |            window             |
//!   ────────────────┼───────────────────────────────┼──────>
//!   operations      |  counted if they end here     |
//!   latency         |  counted if they are due here |  and awaited, however long they take
//! ```

mod answered;
mod schedule;

use std::sync::Arc;
use std::time::Duration;

use hdrhistogram::Histogram;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::Failure;
use crate::connection::Connection;
use crate::disk::Device;
use crate::keys::{Chooser, Distribution, Keyspace};
use crate::operation::{Operation, Step};
use crate::usage::Usage;
use crate::workload::{self, Source};
use answered::Answered;
use schedule::Schedule;

/// The settings of one load run.
pub struct Load<'a> {
    /// The connections. Caller `i` uses the one at index `i % connections.len()`.
    pub connections: &'a [Connection],
    /// The keys to use.
    pub keyspace: &'a Arc<Keyspace>,
    /// The operation or mix.
    pub operation: Operation,
    /// The key distribution.
    pub distribution: Distribution,
    /// The number of concurrent callers.
    pub callers: usize,
    /// The total requests per second of an open loop, or `None` for a closed loop.
    pub rate: Option<f64>,
    /// The unmeasured time at the start.
    pub warm_up: Duration,
    /// The measured time.
    pub window: Duration,
    /// The ids of the server processes, whose CPU time and memory are measured.
    pub servers: &'a [u32],
    /// The block device that holds the servers' data, if disk writes are measured.
    pub device: Option<&'a Device>,
    /// The seed for choosing keys.
    pub seed: u64,
}

/// The results of a load run.
pub struct Tally {
    /// The number of operations that succeeded within the measurement window.
    pub operations: u64,
    /// The number of operations that succeeded at any time, warm-up included.
    pub completed: u64,
    /// The bytes of keys and values that the operations within the window wrote.
    pub payload_bytes: u64,
    /// Operations that failed, warm-up included.
    pub errors: u64,
    /// The first failure.
    pub first_error: Option<String>,
    /// The number of open-loop requests that were never sent because no caller was free. Their
    /// waiting time counts as their latency.
    pub unsent: u64,
    /// Latency in ns.
    pub latency: Histogram<u64>,
    /// The longest time in the window in which no operation succeeded.
    pub longest_gap: Duration,
    /// How long the window was.
    pub window: Duration,
    /// The CPU time and memory that the servers used in the measurement window.
    pub servers: Usage,
    /// The same for the one server that used the most CPU time.
    pub busiest: Usage,
    /// The CPU time and memory that this process used in the measurement window.
    pub own: Usage,
    /// Bytes that were written to the device in the window.
    pub written_bytes: Option<u64>,
}

/// The highest latency that histograms resolve. The client gives up earlier.
const LATENCY_NS_MAX: u64 = 60_000_000_000;
/// The histograms' precision in significant digits. A precision of 1% keeps them small enough for
/// every caller to have its own histogram.
const DIGITS: u8 = 2;
/// The pause after an error. Without it, a caller that is rejected immediately would saturate the
/// CPU.
const PAUSE: Duration = Duration::from_millis(5);
/// How long an overloaded open loop keeps sending its backlog after the measurement window has
/// ended.
const LEFT_WITHIN: Duration = Duration::from_secs(5);

fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, LATENCY_NS_MAX, DIGITS)
        .expect("invariant: the bounds are in order")
}

impl Load<'_> {
    /// Runs the load to its end.
    pub async fn run(&self) -> Result<Tally, Failure> {
        let pool = Source::pool(self.seed);
        let chooser = Chooser::new(self.distribution, self.keyspace.loaded())?;
        let caller = |number: usize| Caller {
            connection: self.connections[number % self.connections.len()].clone(),
            operation: self.operation,
            keyspace: self.keyspace.clone(),
            chooser: chooser.clone(),
            source: Source::new(self.seed.wrapping_add(number as u64), &pool),
        };
        self.run_with(caller).await
    }

    /// Like `run`, but each caller runs custom work instead of `self.operation`. `work` creates
    /// that work from the caller's index.
    pub(crate) async fn run_with<W: Work + 'static>(
        &self,
        work: impl Fn(usize) -> W,
    ) -> Result<Tally, Failure> {
        let begins = Instant::now();
        let times =
            Times { opens: begins + self.warm_up, closes: begins + self.warm_up + self.window };
        let schedule = self
            .rate
            .map(|rate| Schedule::start(begins, times.closes, rate, self.callers))
            .transpose()?;
        let answered = Arc::new(Answered::since(times.opens));
        let mut callers = JoinSet::new();
        for caller in 0..self.callers {
            callers.spawn(call(work(caller), schedule.clone(), times, answered.clone()));
        }

        let own = [std::process::id()];
        let written = || self.device.and_then(Device::written_bytes);
        let each_server =
            || self.servers.iter().map(|pid| Usage::of(&[*pid])).collect::<Result<Vec<_>, _>>();

        sleep_until(times.opens).await;
        let servers_before = each_server()?;
        let own_before = Usage::of(&own)?;
        let written_before = written();

        sleep_until(times.closes).await;
        let servers: Vec<_> = each_server()?
            .into_iter()
            .zip(servers_before)
            .map(|(after, before)| after.since(before))
            .collect();
        let own_after = Usage::of(&own)?;
        let written_after = written();

        let mut all = Part::new();
        while let Some(part) = callers.join_next().await {
            all.add(part.map_err(Failure::doing("a caller ended early"))?);
        }
        Ok(Tally {
            operations: all.operations,
            completed: all.completed,
            payload_bytes: all.payload_bytes,
            errors: all.errors,
            first_error: all.first_error,
            unsent: all.unsent,
            latency: all.latency,
            longest_gap: answered.longest_gap(times.closes),
            window: self.window,
            servers: servers.iter().copied().sum(),
            busiest: servers.into_iter().max_by_key(|usage| usage.cpu).unwrap_or_default(),
            own: own_after.since(own_before),
            written_bytes: written_after.zip(written_before).map(|(after, before)| after - before),
        })
    }
}

impl Tally {
    /// Returns the operations per second.
    pub fn per_second(&self) -> f64 {
        self.operations as f64 / self.window.as_secs_f64()
    }

    /// A quantile of the latency, in us.
    pub fn latency_us(&self, quantile: f64) -> f64 {
        self.latency.value_at_quantile(quantile) as f64 / 1000.0
    }

    /// CPU time for one operation, in us; `None` if there was no operation.
    pub fn cpu_us(&self, usage: Usage) -> Option<f64> {
        (self.operations > 0).then(|| usage.cpu.as_micros() as f64 / self.operations as f64)
    }
}

/// The start and end of the measurement window.
#[derive(Clone, Copy)]
struct Times {
    opens: Instant,
    closes: Instant,
}

/// The results of one caller, or the sum of several.
struct Part {
    operations: u64,
    completed: u64,
    payload_bytes: u64,
    errors: u64,
    first_error: Option<String>,
    unsent: u64,
    latency: Histogram<u64>,
}

impl Part {
    fn new() -> Self {
        Self {
            operations: 0,
            completed: 0,
            payload_bytes: 0,
            errors: 0,
            first_error: None,
            unsent: 0,
            latency: histogram(),
        }
    }

    fn add(&mut self, other: Self) {
        self.operations += other.operations;
        self.completed += other.completed;
        self.payload_bytes += other.payload_bytes;
        self.errors += other.errors;
        self.first_error = self.first_error.take().or(other.first_error);
        self.unsent += other.unsent;
        self.latency.add(other.latency).expect("invariant: all histograms have the same bounds");
    }

    /// Records the latency of a request that was scheduled for `due` and has just completed.
    fn note_latency(&mut self, due: Instant, times: Times) {
        if (times.opens..times.closes).contains(&due) {
            self.latency
                .saturating_record(u64::try_from(due.elapsed().as_nanos()).unwrap_or(u64::MAX));
        }
    }
}

/// A sequence of operations.
pub(crate) trait Work: Send {
    /// Runs the next operation, and returns the number of bytes that it wrote.
    fn next(&mut self) -> impl Future<Output = Result<u64, String>> + Send;
}

async fn call(
    mut work: impl Work,
    schedule: Option<Arc<Schedule>>,
    times: Times,
    answered: Arc<Answered>,
) -> Part {
    let mut part = Part::new();
    loop {
        let due = match &schedule {
            Some(schedule) => schedule.next().await,
            None => Some(Instant::now()).filter(|now| *now < times.closes),
        };
        let Some(due) = due else { return part };
        if Instant::now() > times.closes + LEFT_WITHIN {
            part.unsent += 1;
            part.note_latency(due, times);
            continue;
        }

        match work.next().await {
            Ok(payload_bytes) => {
                part.completed += 1;
                part.note_latency(due, times);
                let now = Instant::now();
                if (times.opens..times.closes).contains(&now) {
                    answered.note(now);
                    part.operations += 1;
                    part.payload_bytes += payload_bytes;
                }
            }
            Err(error) => {
                part.errors += 1;
                part.first_error.get_or_insert(error);
                sleep(PAUSE).await;
            }
        }
    }
}

/// One caller.
struct Caller {
    connection: Connection,
    operation: Operation,
    keyspace: Arc<Keyspace>,
    chooser: Chooser,
    source: Source,
}

/// The number of rows in a scan.
pub const SCAN_ROWS: u32 = 100;

impl Work for Caller {
    async fn next(&mut self) -> Result<u64, String> {
        let chosen = self.source.choose(&self.chooser);
        match self.operation.step(self.source.below(100)) {
            Step::Read => self.read(chosen).await,
            Step::ReadLatest => self.read(self.keyspace.below() - 1 - chosen).await,
            Step::Update => self.write(chosen).await,
            Step::Insert => {
                let new = self.keyspace.insert();
                let written = self.write(new).await?;
                self.keyspace.inserted(new);
                Ok(written)
            }
            Step::Scan => self.scan(chosen, SCAN_ROWS).await,
            Step::ScanFew => self.scan(chosen, SCAN_ROWS / 5).await,
            Step::ScanSome => {
                let rows = 1 + self.source.below(SCAN_ROWS);
                self.scan(chosen, rows).await
            }
            Step::ReadModifyWrite => {
                self.read(chosen).await?;
                self.write(chosen).await
            }
        }
    }
}

impl Caller {
    /// Reads a key. A missing value or one of the wrong size is an error, because a fast wrong
    /// answer must not count.
    async fn read(&mut self, n: u64) -> Result<u64, String> {
        let expected = self.keyspace.value_bytes();
        match self.connection.get(workload::key(n)).await? {
            Some(value) if value.len() == expected => Ok(0),
            Some(value) => {
                Err(format!("key {n} has a value of {} bytes, not {expected}", value.len()))
            }
            None => Err(format!("key {n} is absent")),
        }
    }

    async fn write(&mut self, n: u64) -> Result<u64, String> {
        let value = self.source.bytes(self.keyspace.value_bytes());
        let bytes = (workload::KEY_BYTES + value.len()) as u64;
        self.connection.put(workload::key(n), value).await.map(|()| bytes)
    }

    async fn scan(&mut self, chosen: u64, rows: u32) -> Result<u64, String> {
        let expected = (rows as usize, rows as usize * self.keyspace.value_bytes());
        let found = self.connection.scan(self.keyspace.range(chosen, rows as usize), rows).await?;
        if found == expected {
            Ok(0)
        } else {
            Err(format!("a scan found (rows, bytes) {found:?}, not {expected:?}"))
        }
    }
}

/// The number of concurrent callers that load the keys.
const LOADERS: usize = 256;

/// Writes all keys of a new keyspace.
pub async fn fill(
    connections: &[Connection],
    keyspace: &Keyspace,
    seed: u64,
) -> Result<(), Failure> {
    let pool = Source::pool(seed);
    let count = keyspace.loaded();
    let bytes = keyspace.value_bytes();
    let mut loaders = JoinSet::new();
    for (loader, connection) in (0..LOADERS).zip(connections.iter().cycle()) {
        let mut connection = connection.clone();
        let mut source = Source::new(seed.wrapping_add(loader as u64), &pool);
        loaders.spawn(async move {
            for n in (loader as u64..count).step_by(LOADERS) {
                connection.put(workload::key(n), source.bytes(bytes)).await?;
            }
            Ok::<_, String>(())
        });
    }
    while let Some(loader) = loaders.join_next().await {
        let result = loader.map_err(Failure::doing("a loader ended early"))?;
        result.map_err(Failure::doing("writing the keys that are read later"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
