//! `bench size`: measures the store with much more data than its caches hold. Each part starts its
//! own cluster.
//!
//! ```text
//!   keys     millions of small keys, alternating with etcd
//!   budget   gigabytes of data under a small memory budget
//! ```

mod budget;
mod fill;
mod keys;
mod page_cache;

use std::sync::Arc;
use std::time::Duration;

use clap::{Args, ValueEnum};
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, System};
use crate::connection::Connection;
use crate::figure::{Figure, Limit};
use crate::keys::{Distribution, Keyspace};
use crate::load::{Load, Tally};
use crate::operation::Operation;
use crate::processes::Layout;
use crate::usage::Usage;
use crate::workload::KEY_BYTES;
use crate::{Failure, Harness};

const CALLERS: usize = 64;
/// The value sizes: small for the experiment `keys`, and large for `budget`.
const SMALL_VALUE_BYTES: usize = 16;
const LARGE_VALUE_BYTES: usize = 4096;
/// Servers count as having finished their background work once each averages less than 1/30 of a
/// CPU core for this long.
const QUIET_FOR: Duration = Duration::from_secs(3);
/// The time limit for servers to finish their background work.
const QUIET_WITHIN: Duration = Duration::from_secs(600);

/// What to measure.
#[derive(Clone, Debug, Args)]
pub struct Plan {
    /// Run only these experiments [default: all]
    #[arg(long, value_enum, value_delimiter = ',')]
    pub part: Vec<Part>,
    /// keys: the number of keys
    #[arg(
        long,
        default_value_t = 3_000_000,
        value_parser = clap::value_parser!(u64).range(1000..=100_000_000)
    )]
    pub keys: u64,
    /// budget: gigabytes of rows; the disk needs five times as much
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=1000))]
    pub gigabytes: u64,
    /// How many times each measurement is repeated
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    /// How long each measurement lasts
    #[arg(
        long,
        value_name = "MS",
        default_value_t = 5000,
        value_parser = clap::value_parser!(u64).range(100..=3_600_000)
    )]
    pub window: u64,
    /// Seed of keys and values
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
}

/// One experiment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// Gets, puts and memory with millions of small keys, compared with etcd
    Keys,
    /// Failed calls and peak memory of an import and heavy loads under a small budget; name a slow
    /// disk with --dir
    Budget,
}

/// Runs the experiments that the plan selects.
pub async fn run(plan: &Plan, harness: &Harness<'_>) -> Result<Vec<Figure>, Failure> {
    let run = Run { plan, harness };
    let includes = |part| plan.part.is_empty() || plan.part.contains(&part);
    let mut figures = Vec::new();
    if includes(Part::Keys) {
        figures.extend(keys::measure(&run).await.map_err(Failure::doing("measuring many keys"))?);
    }
    if includes(Part::Budget) {
        let measured = budget::measure(&run).await;
        figures.extend(measured.map_err(Failure::doing("measuring the memory budget"))?);
    }
    Ok(figures)
}

struct Run<'a> {
    plan: &'a Plan,
    harness: &'a Harness<'a>,
}

impl Run<'_> {
    /// Starts three servers, each on its own loopback address.
    async fn start(&self, flags: &[&str]) -> Result<Cluster, Failure> {
        let flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
        let layout = Layout { flags, has_own_hosts: true, ..Layout::of(&self.harness.server) };
        Cluster::start(self.harness, System::Kontiki(layout)).await
    }

    /// Creates a figure and reports it as progress, so that a later failure does not lose it.
    fn figure(
        &self,
        experiment: &'static str,
        name: impl Into<String>,
        value: f64,
        unit: &'static str,
        limit: Limit,
    ) -> Figure {
        let figure =
            Figure { experiment, name: name.into(), value, unit, limit, note: String::new() };
        self.harness.say(&format!("{experiment}: {}", figure.line()));
        figure
    }

    /// Returns the keyspace of the data set with large values, whose size `--gigabytes` sets.
    fn large_rows(&self) -> Arc<Keyspace> {
        let rows = self.plan.gigabytes * 1_000_000_000 / (KEY_BYTES + LARGE_VALUE_BYTES) as u64;
        Arc::new(Keyspace::new(rows, LARGE_VALUE_BYTES))
    }

    /// Returns the load for one measurement: 64 callers that choose keys uniformly.
    fn turn<'a>(
        &self,
        connections: &'a [Connection],
        keyspace: &'a Arc<Keyspace>,
        operation: Operation,
        round: u64,
    ) -> Load<'a> {
        let window = Duration::from_millis(self.plan.window);
        Load {
            connections,
            keyspace,
            operation,
            distribution: Distribution::Uniform,
            callers: CALLERS,
            rate: None,
            warm_up: window / 5,
            window,
            servers: &[],
            device: None,
            // Give each round different seeds, or it would repeat the previous round's keys and
            // find them cached. The shift leaves room for the number that each caller adds to the
            // seed.
            seed: self.plan.seed.wrapping_add(round << 16),
        }
    }
}

/// Waits until these processes have finished their background work, and returns how long that took.
async fn await_quiet(pids: &[u32]) -> Result<Duration, Failure> {
    let start = Instant::now();
    while start.elapsed() < QUIET_WITHIN {
        let before = Usage::of(pids)?;
        sleep(QUIET_FOR).await;
        if Usage::of(pids)?.since(before).cpu < QUIET_FOR * pids.len() as u32 / 30 {
            break;
        }
    }
    Ok(start.elapsed())
}

/// Returns the operations per second of a measurement, or an error if any of its calls failed.
fn rate(tally: &Tally) -> Result<f64, Failure> {
    match &tally.first_error {
        Some(error) => {
            Err(Failure::new(format!("{} calls failed, the first with: {error}", tally.errors)))
        }
        None => Ok(tally.per_second()),
    }
}
