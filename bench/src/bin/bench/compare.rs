//! The options of `bench compare`, and the plan that follows from them.

use std::path::PathBuf;

use clap::Args;
use kontiki_bench::compare::{self, Cell, Choices, Way};
use kontiki_bench::etcd::{self, Etcd};
use kontiki_bench::keys::Distribution;
use kontiki_bench::operation::Operation;
use kontiki_bench::zookeeper::{self, ZooKeeper};
use kontiki_bench::{Failure, Harness, slow_sync};

use super::{Common, Output, baseline, beside_this_program, seconds};

/// The defaults of `compare` if no option in `Chosen` is given: the number of leaders killed per
/// round and system, and the number of partitions in the idle cluster.
const KILLS: u32 = 4;
const IDLE_PARTITIONS: u32 = 200;

#[derive(Debug, Args)]
pub(crate) struct Compare {
    #[command(flatten)]
    common: Common,
    /// The JSON output file [default: bench.json beside this program]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// What is printed: tables for people, or the JSON
    #[arg(long, value_enum, default_value_t = Output::Table)]
    output: Output,
    /// etcd's program [default: the one on the path]
    #[arg(long, value_name = "FILE")]
    etcd: Option<PathBuf>,
    /// Also measure this Kontiki program, such as an earlier version
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    /// Also measure the puts of ZooKeeper [default JAR: that of Debian's libzookeeper-java]
    #[arg(
        long,
        value_name = "JAR",
        num_args = 0..=1,
        default_missing_value = zookeeper::DEBIAN_JAR
    )]
    zookeeper: Option<PathBuf>,
    /// How long ZooKeeper takes puts before its first turn, so that the JVM compiles its code
    #[arg(long, value_name = "SECONDS", default_value_t = 60.0)]
    zookeeper_warm_up: f64,
    /// Measure only what the main tables of the manual show
    #[arg(long, conflicts_with = "Chosen")]
    main: bool,
    /// Measure only Kontiki's puts, gets and failover, in one round
    #[arg(long, conflicts_with_all = ["Chosen", "main"])]
    quick: bool,
    /// How often everything is measured
    #[arg(
        long,
        default_value_t = 5,
        default_value_if("quick", "true", "1"),
        value_parser = clap::value_parser!(u32).range(1..)
    )]
    rounds: u32,
    /// Number of leaders killed, and as many paused, per round and system
    /// [default: 4; 0 if any option under "What is measured" is given]
    #[arg(long)]
    kills: Option<u32>,
    /// Also measure the cost of an idle cluster with each of these partition counts
    /// [default: 200; none if any option under "What is measured" is given]
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..=1000))]
    idle: Vec<u32>,
    /// How many seconds each configuration is measured
    #[arg(long, default_value_t = 4.0)]
    seconds: f64,
    /// Seconds before counting starts
    #[arg(long, default_value_t = 0.5)]
    warm_up: f64,
    /// Number of keys loaded before measuring
    /// [default: 20000, or fewer if the data would exceed 128 MiB]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1000..=10_000_000))]
    keys: Option<u64>,
    /// Seed of keys and values
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Give the run up after this many seconds
    #[arg(long, default_value_t = 7200)]
    pub(crate) give_up_after: u64,
    // This field must be last, because its help heading applies to all following options.
    #[command(flatten)]
    chosen: Chosen,
}

/// Every combination of the given values is measured. If none are given, the run measures the
/// configurations that the performance targets need.
#[derive(Debug, Args)]
#[command(next_help_heading = "What is measured [default: what the targets ask for]")]
struct Chosen {
    /// How the store is reached
    #[arg(long, value_enum, value_delimiter = ',')]
    way: Vec<Way>,
    /// What clients do
    #[arg(long, value_enum, value_delimiter = ',')]
    operation: Vec<Operation>,
    /// The key distribution; mixed workloads such as YCSB always use zipfian
    #[arg(long, value_enum, value_delimiter = ',')]
    distribution: Vec<Distribution>,
    /// Numbers of clients
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..=1024))]
    clients: Vec<u32>,
    /// Numbers of user partitions of Kontiki
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..=512))]
    partitions: Vec<u32>,
    /// Sizes of a value, in bytes
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u32).range(0..=262_144))]
    value_bytes: Vec<u32>,
    /// Open loop: requests a second, all clients together
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..))]
    rate: Vec<u32>,
    /// Number of connections that the clients share, for plain gRPC and etcd
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1024))]
    connections: Option<u32>,
    /// Number of client library instances that the concurrent clients share
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1024))]
    library_clients: Option<u32>,
}

impl Chosen {
    fn is_all(&self) -> bool {
        let lists = [
            self.way.len(),
            self.operation.len(),
            self.distribution.len(),
            self.clients.len(),
            self.partitions.len(),
        ];
        let others = [self.value_bytes.len(), self.rate.len()];
        let lists = lists.iter().chain(&others).all(|chosen| *chosen == 0);
        lists && self.connections.is_none() && self.library_clients.is_none()
    }

    /// Returns the configurations that are measured in every round, and those that are measured in
    /// the first round only.
    fn cells(&self) -> (Vec<Cell>, Vec<Cell>) {
        if self.is_all() && slow_sync::delay_ms().is_some() {
            return (compare::of_slow_disk(), Vec::new());
        }
        if self.is_all() {
            return (compare::of_targets(), compare::once());
        }
        let default = Choices::default();
        let sizes = |chosen: &[u32]| chosen.iter().map(|number| *number as usize).collect();
        let choices = Choices {
            ways: or(self.way.clone(), default.ways),
            operations: or(self.operation.clone(), default.operations),
            distributions: or(self.distribution.clone(), default.distributions),
            clients: or(sizes(&self.clients), default.clients),
            connections: self.connections.map_or(default.connections, |count| count as usize),
            library_clients: self
                .library_clients
                .map_or(default.library_clients, |count| count as usize),
            partitions: or(self.partitions.clone(), default.partitions),
            value_bytes: or(sizes(&self.value_bytes), default.value_bytes),
            rates: self.rate.clone(),
        };
        (choices.cells(), Vec::new())
    }
}

fn or<T>(chosen: Vec<T>, default: Vec<T>) -> Vec<T> {
    if chosen.is_empty() { default } else { chosen }
}

pub(crate) async fn run(asked: &Compare) -> Result<(), Failure> {
    let beside = beside_this_program()?;
    let (cells, once) = if asked.quick {
        (compare::quick(), Vec::new())
    } else if asked.main {
        (compare::of_manual(), compare::sustained())
    } else {
        asked.chosen.cells()
    };
    let harness = Harness { etcd: Etcd::find(asked.etcd.clone()), ..asked.common.harness()? };
    if harness.etcd.is_none() && cells.iter().any(|cell| cell.way == Way::Etcd) {
        eprintln!("{}", etcd::HOW_TO_INSTALL);
    }

    let zookeeper_warm_up = seconds("zookeeper-warm-up", asked.zookeeper_warm_up)?;
    let is_all = asked.chosen.is_all() && slow_sync::delay_ms().is_none();
    let plan = compare::Plan {
        baseline: baseline(asked.baseline.as_deref())?,
        zookeeper: asked
            .zookeeper
            .as_ref()
            .map(|jar| ZooKeeper::find(jar, zookeeper_warm_up))
            .transpose()?,
        out: asked.out.clone().unwrap_or_else(|| beside.join("bench.json")),
        cells,
        once,
        rounds: asked.rounds,
        kills: asked.kills.unwrap_or(if is_all { KILLS } else { 0 }),
        idle: or(
            asked.idle.clone(),
            if is_all && !asked.main && !asked.quick { vec![IDLE_PARTITIONS] } else { Vec::new() },
        ),
        keys: asked.keys,
        warm_up: seconds("warm-up", asked.warm_up)?,
        window: seconds("seconds", asked.seconds)?,
        seed: asked.seed,
    };
    for (way, name) in [(Way::Baseline, "baseline"), (Way::Zookeeper, "zookeeper")] {
        if asked.chosen.way.contains(&way) && !plan.has(&harness, way) {
            return Err(Failure::new(format!("--way {name} needs --{name}")));
        }
    }

    let report = compare::run(&plan, &harness).await?;
    match asked.output {
        Output::Table => println!(
            "{}took {} s; JSON in {}",
            report.text(),
            report.took_ms / 1000,
            plan.out.display()
        ),
        Output::Json => println!("{}", report.json()?),
    }
    Ok(())
}
