//! `bench size`: measures the store with much more data than its caches hold. The last four parts share one
//! filled cluster. Each of the others starts its own.
//!
//! ```text
//!   keys       millions of small keys, alternating with etcd; then ten times as many
//!   embedded   gets from one embedded node, compared with direct calls to RocksDB
//!   steady     puts at 70 % of the peak rate, for a long time
//!   latency    the 99.9th percentile of puts at half of etcd's sustained rate, compared with etcd's
//!   import     the rate of an import and the bytes that it writes, compared with another build
//!   counter    adds to one counter, compared with puts
//!   follower   the leader's processor time for the gets of an embedded follower
//!   tracing    throughput with one call in a hundred traced
//!   checks     latency during a replica check
//!   console    the time of each page of the console, with many keys and partitions
//!   budget     gigabytes of data under a small memory budget
//!   grown      the same data with default settings: gets, puts and transfers
//!   catch-up   a node that was down, and a node that was wiped, under write load
//!   five-nodes balance and puts after two nodes have joined
//! ```

mod budget;
mod catch_up;
pub(crate) mod cluster;
mod counter;
mod embedded;
mod fill;
mod follower;
mod grown;
mod import;
mod keys;
mod latency;
mod observe;
mod page_cache;
mod tail;
mod timeline;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, ValueEnum};
use tempfile::TempDir;

use self::cluster::Cluster;
use crate::Failure;
use crate::connection::Connection;
use crate::etcd::Etcd;
use crate::figure::{Figure, Limit};
use crate::keys::{Distribution, Keyspace};
use crate::load::{Load, Tally};
use crate::operation::Operation;
use crate::workload::KEY_BYTES;

const NODES: u64 = 3;
/// The number of nodes after others have joined.
const NODES_MAX: u64 = 5;
const CALLERS: usize = 64;
/// The value sizes: small for the experiments that `--keys` sizes, and large for those that `--gigabytes` sizes.
const SMALL_VALUE_BYTES: usize = 16;
const LARGE_VALUE_BYTES: usize = 4096;

/// What to measure.
#[derive(Clone, Debug, Args)]
pub struct Plan {
    /// Run only these experiments [default: all]
    #[arg(long, value_enum, value_delimiter = ',')]
    pub part: Vec<Part>,
    /// keys, embedded, steady, checks, console: the number of keys
    #[arg(long, default_value_t = 3_000_000, value_parser = clap::value_parser!(u64).range(1000..=100_000_000))]
    pub keys: u64,
    /// keys: measure Kontiki again with this many times as many keys; 1 skips that measurement
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=100))]
    pub growth: u64,
    /// import, budget, grown, catch-up, five-nodes: gigabytes of rows; the disk needs five times as much
    #[arg(long, default_value_t = 10.0, value_parser = crate::splits::gigabytes)]
    pub gigabytes: f64,
    /// How many times each measurement is repeated
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=100))]
    pub rounds: u64,
    /// How long each measurement lasts
    #[arg(long, value_name = "MS", default_value_t = 5000, value_parser = clap::value_parser!(u64).range(100..=3_600_000))]
    pub window: u64,
    /// steady: how long the load lasts
    #[arg(long, value_name = "SECONDS", default_value_t = 1200, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub steady_for: u64,
    /// latency: how long the load lasts on each system; finding etcd's sustained rate takes a fifth of that
    #[arg(long, value_name = "SECONDS", default_value_t = 600, value_parser = clap::value_parser!(u64).range(5..=3600))]
    pub latency_for: u64,
    /// import: another `kontiki` program to compare with, such as an earlier release
    #[arg(long, value_name = "FILE")]
    pub baseline: Option<PathBuf>,
    /// catch-up: how long a node is away; 0 measures only the wiped node
    #[arg(long, value_name = "SECONDS", default_value_t = 300, value_parser = clap::value_parser!(u64).range(0..=3600))]
    pub away_for: u64,
    /// five-nodes: the cluster has settled when nothing was split or moved for so many seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 120, value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub settled_after: u64,
    /// Seed of keys and values
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
}

/// One experiment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// Gets, puts and memory with millions of small keys, compared with etcd
    Keys,
    /// Gets from one embedded node, compared with direct calls to RocksDB
    Embedded,
    /// The latency of puts at 70 % of the peak rate
    Steady,
    /// The 99.9th percentile latency of puts at half of etcd's sustained rate, compared with etcd
    Latency,
    /// The rate of an import of 4 KiB values, and the bytes that it writes to disk, compared with --baseline
    Import,
    /// Atomic adds to one hot counter, compared with puts
    Counter,
    /// The leader's processor time for a get on an embedded follower, compared with a forwarded get
    Follower,
    /// Throughput with one call in a hundred traced, compared with no tracing
    Tracing,
    /// The 99th percentile latency of gets and puts, with and without a replica check
    Checks,
    /// The time of each page of the console, with 200 partitions
    Console,
    /// Failed calls and peak memory of an import and heavy loads under a small budget; name a slow disk with --dir
    Budget,
    /// Gets, puts and a service mix in a store that splits automatically, compared with one partition; transfers compared with
    /// etcd
    Grown,
    /// Catch-up of a node that was down and of a node that was wiped, under 10 MB/s of writes
    CatchUp,
    /// Data balance and puts after two more nodes have joined the three-node cluster
    FiveNodes,
}

/// A run of `bench size`: its plan, the programs and the directory that it uses, and its progress callback.
pub struct Run<'a> {
    /// What to measure.
    pub plan: &'a Plan,
    /// The path of the `kontiki` binary.
    pub server: PathBuf,
    /// The directory for the clusters' data.
    pub directory: PathBuf,
    /// The etcd that the experiments `keys`, `latency` and `grown` compare with. Without it, Kontiki is measured alone.
    pub etcd: Option<Etcd>,
    /// The callback that receives progress messages.
    pub say: &'a dyn Fn(&str),
}

impl Run<'_> {
    /// Runs the experiments that the plan selects.
    pub async fn measure(&self) -> Result<Vec<Figure>, Failure> {
        let mut figures = Vec::new();
        let mut filled = None;
        for part in Part::value_variants().iter().filter(|part| self.plan.part.is_empty() || self.plan.part.contains(part)) {
            let measured = match part {
                Part::Keys => keys::measure(self).await.map_err(Failure::doing("measuring many keys")),
                Part::Embedded => embedded::measure(self).await.map_err(Failure::doing("measuring an embedded node")),
                Part::Steady => keys::steady(self).await.map_err(Failure::doing("measuring a steady load")),
                Part::Latency => latency::measure(self).await.map_err(Failure::doing("measuring the latency of puts")),
                Part::Import => import::measure(self).await.map_err(Failure::doing("measuring an import")),
                Part::Counter => counter::measure(self).await.map_err(Failure::doing("measuring a counter")),
                Part::Follower => follower::measure(self).await.map_err(Failure::doing("measuring gets on a follower")),
                Part::Tracing => observe::tracing(self).await.map_err(Failure::doing("measuring the cost of tracing")),
                Part::Checks => observe::checks(self).await.map_err(Failure::doing("measuring replica checks")),
                Part::Console => observe::console(self).await.map_err(Failure::doing("measuring the console")),
                Part::Budget => budget::measure(self, &mut filled).await.map_err(Failure::doing("measuring the memory budget")),
                Part::Grown => grown::on_three_nodes(self, &mut filled).await.map_err(Failure::doing("measuring a grown store")),
                Part::CatchUp => catch_up::measure(self, &mut filled).await.map_err(Failure::doing("measuring catch-up")),
                Part::FiveNodes => grown::on_five_nodes(self, &mut filled).await.map_err(Failure::doing("measuring five nodes")),
            }?;
            figures.extend(measured);
        }
        Ok(figures)
    }

    /// Creates a figure and reports it as progress, so that a later failure does not lose it.
    fn figure(&self, experiment: &'static str, name: impl Into<String>, value: f64, unit: &'static str, limit: Limit) -> Figure {
        let figure = Figure { experiment, name: name.into(), value, unit, limit, note: String::new() };
        (self.say)(&format!("{experiment}: {}", figure.line()));
        figure
    }

    fn scratch(&self) -> Result<TempDir, Failure> {
        let made = tempfile::Builder::new().prefix("kontiki-bench-").tempdir_in(&self.directory);
        made.map_err(Failure::doing(format!("making a directory in {}", self.directory.display())))
    }

    /// Returns the keyspace of the data set with large values, whose size `--gigabytes` sets.
    fn large_rows(&self) -> Arc<Keyspace> {
        let rows = (self.plan.gigabytes * 1e9) as u64 / (KEY_BYTES + LARGE_VALUE_BYTES) as u64;
        Arc::new(Keyspace::new(rows, LARGE_VALUE_BYTES))
    }

    /// Returns the load for one measurement: 64 callers that choose keys uniformly.
    fn turn<'a>(&self, connections: &'a [Connection], keyspace: &'a Arc<Keyspace>, operation: Operation, round: u64) -> Load<'a> {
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
            // Give each round different seeds, or it would repeat the previous round's keys and find them cached. The shift
            // leaves room for the number that each caller adds to the seed.
            seed: self.plan.seed.wrapping_add(round << 16),
        }
    }
}

/// Returns the operations per second of a measurement, or an error if any of its calls failed.
fn rate(tally: &Tally) -> Result<f64, Failure> {
    match &tally.first_error {
        Some(error) => Err(Failure::new(format!("{} calls failed, the first with: {error}", tally.errors))),
        None => Ok(tally.per_second()),
    }
}
