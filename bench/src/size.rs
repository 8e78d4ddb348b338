//! `bench size`: measures the store with much more data than its caches hold. Each part starts its
//! own cluster.
//!
//! ```text
//!   keys     millions of small keys, alternating with etcd
//!   budget   gigabytes of data under a small memory budget
//! ```

mod budget;
mod cluster;
mod fill;
mod keys;
mod page_cache;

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
const CALLERS: usize = 64;
/// The value sizes: small for the experiment `keys`, and large for `budget`.
const SMALL_VALUE_BYTES: usize = 16;
const LARGE_VALUE_BYTES: usize = 4096;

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
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=100))]
    pub rounds: u64,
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

/// A run of `bench size`: its plan, the programs and the directory that it uses, and its progress
/// callback.
pub struct Run<'a> {
    /// What to measure.
    pub plan: &'a Plan,
    /// The path of the `kontiki` binary.
    pub server: PathBuf,
    /// The directory for the clusters' data.
    pub directory: PathBuf,
    /// The etcd that the experiment `keys` compares with. Without it, Kontiki is measured alone.
    pub etcd: Option<Etcd>,
    /// The callback that receives progress messages.
    pub say: &'a dyn Fn(&str),
}

impl Run<'_> {
    /// Runs the experiments that the plan selects.
    pub async fn measure(&self) -> Result<Vec<Figure>, Failure> {
        let mut figures = Vec::new();
        for part in Part::value_variants()
            .iter()
            .filter(|part| self.plan.part.is_empty() || self.plan.part.contains(part))
        {
            let measured = match part {
                Part::Keys => {
                    keys::measure(self).await.map_err(Failure::doing("measuring many keys"))
                }
                Part::Budget => budget::measure(self)
                    .await
                    .map_err(Failure::doing("measuring the memory budget")),
            }?;
            figures.extend(measured);
        }
        Ok(figures)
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
        (self.say)(&format!("{experiment}: {}", figure.line()));
        figure
    }

    fn scratch(&self) -> Result<TempDir, Failure> {
        let made = tempfile::Builder::new().prefix("kontiki-bench-").tempdir_in(&self.directory);
        made.map_err(Failure::doing(format!("making a directory in {}", self.directory.display())))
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

/// Returns the operations per second of a measurement, or an error if any of its calls failed.
fn rate(tally: &Tally) -> Result<f64, Failure> {
    match &tally.first_error {
        Some(error) => {
            Err(Failure::new(format!("{} calls failed, the first with: {error}", tally.errors)))
        }
        None => Ok(tally.per_second()),
    }
}
