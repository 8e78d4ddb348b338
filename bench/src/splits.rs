//! Measures partition splits: how long writes stall, what an import into an unsplit cluster costs, and how evenly a skewed
//! load ends up distributed. Each part starts its own clusters.

mod import;
mod standstill;
mod zipf;

use std::collections::BTreeMap;
use std::error::Error;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use kontiki::{Client, ClientOptions, Figures, NodeId, PartitionId, SettingsChange};
use tempfile::TempDir;

use crate::Failure;
use crate::figure::{Figure, Limit};
use crate::processes::{self, ClusterSettings, Members, Servers};

const NODES: u64 = 3;

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// What to measure.
#[derive(Clone, Debug, Args)]
pub struct Plan {
    /// Run only these experiments [default: all]
    #[arg(long, value_enum, value_delimiter = ',')]
    pub part: Vec<Part>,
    /// standstill: the number of splits, on each of the idle and the busy cluster
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub splits: u32,
    /// standstill, zipf: callers that make the load
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u64).range(1..=1024))]
    pub callers: u64,
    /// import: gigabytes of rows; the disk needs four times as much
    #[arg(long, default_value_t = 10.0, value_parser = gigabytes)]
    pub gigabytes: f64,
    /// import: the size above which a partition is split
    #[arg(long, value_name = "MIB", default_value_t = 512, value_parser = clap::value_parser!(u64).range(1..=1 << 20))]
    pub split_size: u64,
    /// import, zipf: how the write order (import) or the popularity rank (zipf) of rows maps to their keys
    #[arg(long, value_enum, default_value_t = Order::Scattered)]
    pub order: Order,
    /// zipf: the load above which a partition is split, in ms per second
    #[arg(long, value_name = "MS", default_value_t = 400, value_parser = clap::value_parser!(u64).range(1..))]
    pub split_load: u64,
    /// zipf: the cluster has settled after this many seconds without a split or leader transfer; finding a split key takes 65
    /// seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 80, value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub settled_after: u64,
    /// zipf: measure after this many seconds even if the cluster has not settled
    #[arg(long, value_name = "SECONDS", default_value_t = 600, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub settle_within: u64,
    /// Seed of keys and values
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
}

/// One experiment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// How long writes to both halves of a partition stall during a split
    Standstill,
    /// An import into an unsplit cluster, compared with one into a pre-split cluster
    Import,
    /// How evenly a Zipfian load on text keys ends up spread over the nodes that lead its partitions
    Zipf,
}

/// How the numbers of rows map to keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Order {
    /// In key order
    Sorted,
    /// Spread over all keys
    Scattered,
}

pub(crate) fn gigabytes(typed: &str) -> Result<f64, String> {
    typed.parse().ok().filter(|gigabytes| (0.001..=1000.0).contains(gigabytes)).ok_or_else(|| "give 0.001 to 1000".to_owned())
}

/// A run of `bench splits`: its plan, the server binary, the data directory and the progress callback.
pub struct Run<'a> {
    /// What to measure.
    pub plan: &'a Plan,
    /// The path of the `kontiki` binary.
    pub server: PathBuf,
    /// The directory for the clusters' data.
    pub directory: PathBuf,
    /// The callback that receives progress messages.
    pub say: &'a dyn Fn(&str),
}

impl Run<'_> {
    /// Runs the experiments that the plan selects.
    pub async fn measure(&self) -> Result<Vec<Figure>, Failure> {
        let mut figures = Vec::new();
        for part in Part::value_variants().iter().filter(|part| self.plan.part.is_empty() || self.plan.part.contains(part)) {
            let measured = match part {
                Part::Standstill => standstill::measure(self).await.map_err(Failure::doing("measuring standstills")),
                Part::Import => import::measure(self).await.map_err(Failure::doing("measuring imports")),
                Part::Zipf => zipf::measure(self).await.map_err(Failure::doing("measuring a Zipfian load")),
            }?;
            // The write stall experiment (`Standstill`) has already reported its figures, after measuring each of its two
            // clusters.
            if *part != Part::Standstill {
                measured.iter().for_each(|figure| (self.say)(&figure.line()));
            }
            figures.extend(measured);
        }
        Ok(figures)
    }

    /// Starts an empty cluster with one user partition and these settings.
    async fn start(&self, members: Members, settings: SettingsChange) -> Outcome<Cluster> {
        let directory = tempfile::Builder::new().prefix("kontiki-bench-").tempdir_in(&self.directory)?;
        let addrs = members.addrs();
        let cluster = ClusterSettings {
            binary: self.server.clone(),
            directory: directory.path().into(),
            name: "splits".to_owned(),
            members,
            partitions: 1,
            http: None,
            flags: vec![],
        };
        let mut servers = Servers::start(cluster, &Vec::from_iter(1..=NODES))?;
        let client = processes::connect(&mut servers, &addrs, &ClientOptions::default()).await?;
        processes::wait_until_served(&mut servers, &client, addrs.len()).await?;
        client.change_partition_settings(settings).await?;
        Ok(Cluster { client, servers, _directory: directory })
    }
}

/// Three servers. They are killed, and their data is removed, when this is dropped.
struct Cluster {
    client: Client,
    servers: Servers,
    _directory: TempDir,
}

/// The leader of each user partition, and the size and load that the leader has measured.
type Led = BTreeMap<PartitionId, (NodeId, Figures)>;

impl Cluster {
    /// Returns the leader, size and load of each user partition, or `None` while some partition has not reported them.
    async fn led(&mut self) -> Outcome<Option<Led>> {
        self.servers.check()?;
        let mut reports = self.client.replica_reports().await?;
        reports.retain(|report| report.descriptor.id != PartitionId::SYSTEM);
        let led: Led = reports.iter().filter_map(|it| Some((it.descriptor.id, (it.node, it.figures.clone()?)))).collect();
        Ok((!led.is_empty() && reports.iter().all(|report| led.contains_key(&report.descriptor.id))).then_some(led))
    }
}

/// Returns, for each node, the sum of a metric over the partitions that it leads. The sum is 0 for a node that leads none.
fn per_node(led: &Led, figure: impl Fn(&Figures) -> u64) -> Vec<u64> {
    let sum = |node| led.values().filter(|(leader, _)| *leader == NodeId(node)).map(|(_, figures)| figure(figures)).sum();
    (1..=NODES).map(sum).collect()
}

fn figure(experiment: &'static str, name: impl Into<String>, value: f64, unit: &'static str, limit: Limit) -> Figure {
    Figure { experiment, name: name.into(), value, unit, limit, note: String::new() }
}
