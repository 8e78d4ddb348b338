//! The benchmarks' command line. For example, `bench compare` measures Kontiki against etcd, `bench quick` takes two
//! minutes, and `bench nodes` measures membership changes and restarts. Tables go to stdout, JSON to a file, and progress
//! to stderr.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a program: it reads its own path and ends itself")]

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use kontiki_bench::compare::{self, Cell, Choices, Way};
use kontiki_bench::etcd::{self, Etcd};
use kontiki_bench::keys::Distribution;
use kontiki_bench::machine::Machine;
use kontiki_bench::nodes::{self, Experiment};
use kontiki_bench::operation::Operation;
use kontiki_bench::quick::{self, Plan};
use kontiki_bench::{Failure, figure, floor, neighbour, processes, size, slow_sync, splits, tls, txn, watch};
use tokio::signal::unix::{SignalKind, signal};

/// Uses the same allocator as the `kontiki` binary, because a node may run in this process.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Measures Kontiki through its public API.
#[derive(Debug, Parser)]
#[command(name = "bench", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// Delay every fsync of every measured system by this many milliseconds, as a network volume does. Needs Linux 5.19 and `cc`
    #[arg(long, global = true, value_name = "MS", value_parser = clap::value_parser!(u32).range(1..=100))]
    slow_sync: Option<u32>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Measure Kontiki and etcd alternately, and compare each result with its target. About a quarter of an hour; --rounds 1
    /// takes four minutes. With --slow-sync, only puts are measured by default
    Compare(Box<Compare>),
    /// Measure puts and linearizable gets at 1, 16, 64 and 256 clients, over gRPC and embedded, and the outage after a leader is
    /// killed. About two minutes
    Quick(Quick),
    /// Measure catch-up of a wiped replica, joining, decommissioning, planned leader transfers, restarts and repeated overwrites,
    /// and compare each result with its limit. About a quarter of an hour
    Nodes(Nodes),
    /// Measure the cost of TLS and authorization, alternating between an authenticated and an unauthenticated cluster
    Tls {
        /// How many times each configuration is measured
        #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u64).range(1..=100))]
        rounds: u64,
        #[command(flatten)]
        common: Common,
    },
    /// Compare the latency of transactions with that of a put, and transfers between accounts with those on etcd
    Txn {
        /// How many times each configuration is measured
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=100))]
        rounds: u64,
        /// Partitions that the accounts are spread over
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(2..=256))]
        partitions: u32,
        /// The program etcd [default: the one on the path]
        #[arg(long, value_name = "PATH")]
        etcd: Option<PathBuf>,
        #[command(flatten)]
        common: Common,
    },
    /// Measure how a heavily loaded namespace affects the latency of a lightly loaded one. About three minutes, 10 GB
    Neighbour {
        #[command(flatten)]
        plan: neighbour::Plan,
        #[command(flatten)]
        common: Common,
    },
    /// Measure millions of keys against etcd, a hot counter, gets on a follower, and 10 GB of data (its import, under a memory
    /// budget, with default settings, during catch-up and on five nodes). Over two hours, 50 GB
    Size {
        #[command(flatten)]
        plan: size::Plan,
        /// The program etcd [default: the one on the path]
        #[arg(long, value_name = "PATH")]
        etcd: Option<PathBuf>,
        #[command(flatten)]
        common: Common,
        /// Give the run up after this many seconds
        #[arg(long, default_value_t = 14_400)]
        give_up_after: u64,
    },
    /// Measure partition splits: how long writes stall, an import into an unsplit cluster, and a Zipfian load. About twenty
    /// minutes, 40 GB
    Splits {
        #[command(flatten)]
        plan: splits::Plan,
        #[command(flatten)]
        common: Common,
        /// Give the run up after this many seconds
        #[arg(long, default_value_t = 7200)]
        give_up_after: u64,
    },
    /// Measure watchers, leases and locks on Kontiki and etcd alternately, and compare each result with its target. About four
    /// minutes, 7 GB
    Watch {
        #[command(flatten)]
        plan: watch::Plan,
        /// The program etcd [default: the one on the path]
        #[arg(long, value_name = "PATH")]
        etcd: Option<PathBuf>,
        #[command(flatten)]
        common: Common,
        /// Give the run up after this many seconds
        #[arg(long, default_value_t = 3600)]
        give_up_after: u64,
    },
    /// Run one process of the baseline for `compare`, which shows the minimum cost of a replicated put
    #[command(hide = true)]
    Floor(Floor),
}

#[derive(Debug, Args)]
struct Floor {
    /// The address to listen on
    #[arg(long)]
    listen: String,
    /// The addresses of the followers; without any, this process is a follower
    #[arg(long, value_delimiter = ',')]
    followers: Vec<String>,
    /// The log file to write to
    #[arg(long)]
    file: PathBuf,
    /// Size in bytes of the value that every read returns
    #[arg(long)]
    value_bytes: usize,
}

/// Options of every benchmark.
#[derive(Debug, Args)]
struct Common {
    /// The server binary [default: `kontiki` beside this program]
    #[arg(long, value_name = "FILE")]
    server: Option<PathBuf>,
    /// Where the data goes while the benchmark runs: a real disk [default: the build directory of this program]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

#[derive(Debug, Args)]
struct Nodes {
    #[command(flatten)]
    common: Common,
    /// Where the JSON goes [default: bench-nodes.json beside this program]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// What is printed: a table for people, or the JSON
    #[arg(long, value_enum, default_value_t = Output::Table)]
    output: Output,
    /// Gigabytes of rows in the replica that is wiped; the large data set of the restart experiment is twice this size
    #[arg(long, default_value_t = 5.0)]
    gigabytes: f64,
    /// How many leaders are stopped, and how many restarts of each kind are measured
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// User partitions of the cluster that a node joins and another one leaves
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=512))]
    partitions: u32,
    /// Total number of overwrites, spread over a thousand keys
    #[arg(long, default_value_t = 2_000_000, value_parser = clap::value_parser!(u64).range(1000..))]
    overwrites: u64,
    /// Run only these experiments
    #[arg(long, value_enum, value_delimiter = ',', value_name = "EXPERIMENT")]
    only: Vec<Measured>,
    /// Seed of keys and values
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Give the run up after this many seconds
    #[arg(long, default_value_t = 5400)]
    give_up_after: u64,
}

#[derive(Debug, Args)]
struct Compare {
    #[command(flatten)]
    common: Common,
    /// The JSON output file; the HTML report is written next to it [default: bench.json beside this program]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// What is printed: tables for people, or the JSON
    #[arg(long, value_enum, default_value_t = Output::Table)]
    output: Output,
    /// etcd's program [default: the one on the path]
    #[arg(long, value_name = "FILE")]
    etcd: Option<PathBuf>,
    /// How often everything is measured
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Number of leaders killed per round and system [default: 4; 0 if any option under "What is measured" is given]
    #[arg(long)]
    kills: Option<u32>,
    /// Also measure the cost of an idle cluster with each of these partition counts [default: 200; none if any option under "What
    /// is measured" is given]
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..=1000))]
    idle: Vec<u32>,
    /// How many seconds each configuration is measured
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    /// Seconds before counting starts
    #[arg(long, default_value_t = 0.7)]
    warm_up: f64,
    /// Number of keys loaded before measuring [default: 20000, or fewer if the data would exceed 128 MiB]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1000..=10_000_000))]
    keys: Option<u64>,
    /// Seed of keys and values
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Give the run up after this many seconds
    #[arg(long, default_value_t = 7200)]
    give_up_after: u64,
    // This field must be last, because its help heading applies to all following options.
    #[command(flatten)]
    chosen: Chosen,
}

/// Every combination of the given values is measured. If none are given, the run measures the configurations that the performance
/// targets need.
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
        let lists = [self.way.len(), self.operation.len(), self.distribution.len(), self.clients.len(), self.partitions.len()];
        let others = [self.value_bytes.len(), self.rate.len()];
        let lists = lists.iter().chain(&others).all(|chosen| *chosen == 0);
        lists && self.connections.is_none() && self.library_clients.is_none()
    }

    /// Returns the configurations that are measured in every round, and those that are measured in the first round only.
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
            library_clients: self.library_clients.map_or(default.library_clients, |count| count as usize),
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

/// What is printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Output {
    Table,
    Json,
}

/// The command-line name of an experiment of `bench nodes`.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Measured {
    HandOver,
    Grow,
    Restart,
    CatchUp,
    Overwrite,
}

impl From<Measured> for Experiment {
    fn from(typed: Measured) -> Self {
        match typed {
            Measured::HandOver => Self::HandOver,
            Measured::Grow => Self::Grow,
            Measured::Restart => Self::Restart,
            Measured::CatchUp => Self::CatchUp,
            Measured::Overwrite => Self::Overwrite,
        }
    }
}

#[derive(Debug, Args)]
struct Quick {
    #[command(flatten)]
    common: Common,
    /// Where the JSON goes [default: bench-quick.json beside this program]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Numbers of clients
    #[arg(long, value_delimiter = ',', default_value = "1,16,64,256")]
    clients: Vec<usize>,
    /// Connections to each node over gRPC, at most
    #[arg(long, default_value_t = 12)]
    connections: usize,
    /// User partitions of the gRPC cluster
    #[arg(long, default_value_t = 3)]
    partitions: u32,
    /// How many seconds each configuration is measured
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,
    /// Seconds before counting starts
    #[arg(long, default_value_t = 0.7)]
    warm_up: f64,
    /// Leaders to kill
    #[arg(long, default_value_t = 3)]
    kills: usize,
    /// Seed of keys and values
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Give the run up after this many seconds
    #[arg(long, default_value_t = 240)]
    give_up_after: u64,
}

/// The defaults of `compare` if no option in `Chosen` is given: the number of leaders killed per round and system, and the number
/// of partitions in the idle cluster.
const KILLS: u32 = 4;
const IDLE_PARTITIONS: u32 = 200;
/// How long the exit waits for tasks that an aborted run has left running.
const END_WITHIN: Duration = Duration::from_secs(2);

fn main() -> ExitCode {
    let Cli { command, slow_sync } = Cli::parse();
    if let Some(Err(failure)) = slow_sync.map(slow_sync::enter) {
        eprintln!("bench: {failure}");
        return ExitCode::FAILURE;
    }
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("bench: the runtime did not start: {error}");
            return ExitCode::FAILURE;
        }
    };
    let result = runtime.block_on(async {
        match &command {
            Command::Compare(compare) => bounded(compare.give_up_after, run_compare(compare)).await,
            Command::Floor(Floor { listen, followers, file, .. }) if followers.is_empty() => floor::follow(listen, file),
            Command::Floor(leader) => floor::lead(&leader.listen, &leader.followers, &leader.file, leader.value_bytes).await,
            Command::Tls { rounds, common } => bounded(3600, run_tls(*rounds, common)).await,
            Command::Txn { rounds, partitions, etcd, common } => {
                bounded(3600, run_txn(*rounds, *partitions, etcd.clone(), common)).await
            }
            Command::Neighbour { plan, common } => bounded(3600, run_neighbour(plan, common)).await,
            Command::Size { plan, etcd, common, give_up_after } => {
                bounded(*give_up_after, run_size(plan, etcd.clone(), common)).await
            }
            Command::Splits { plan, common, give_up_after } => bounded(*give_up_after, run_splits(plan, common)).await,
            Command::Watch { plan, etcd, common, give_up_after } => {
                bounded(*give_up_after, run_watch(plan, etcd.clone(), common)).await
            }
            Command::Quick(quick) => bounded(quick.give_up_after, run(quick)).await,
            Command::Nodes(nodes) => bounded(nodes.give_up_after, run_nodes(nodes)).await,
        }
    });
    // If the run was interrupted, an embedded node may still be running and must not delay the exit.
    runtime.shutdown_timeout(END_WITHIN);
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("bench: {failure}");
            ExitCode::FAILURE
        }
    }
}

/// Awaits `run` until it finishes, `give_up_after` seconds have passed, or SIGINT or SIGTERM arrives. In each case `run` is
/// dropped, which kills the servers that it started.
async fn bounded(give_up_after: u64, run: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    let mut terminate = signal(SignalKind::terminate()).map_err(Failure::doing("listening for SIGTERM"))?;
    tokio::select! {
        result = run => result,
        () = tokio::time::sleep(Duration::from_secs(give_up_after)) =>
            Err(Failure::new(format!("not finished after {give_up_after} s; see --give-up-after"))),
        _ = tokio::signal::ctrl_c() => Err(Failure::new("interrupted")),
        _ = terminate.recv() => Err(Failure::new("terminated")),
    }
}

async fn run(quick: &Quick) -> Result<(), Failure> {
    if quick.clients.contains(&0) || quick.clients.is_empty() || quick.connections == 0 || quick.partitions == 0 {
        return Err(Failure::new("--clients, --connections and --partitions are at least 1"));
    }
    let beside = beside_this_program()?;
    let plan = Plan {
        server: processes::server_binary(quick.common.server.clone())?,
        directory: quick.common.dir.clone().unwrap_or_else(|| beside.clone()),
        clients: quick.clients.clone(),
        connections: quick.connections,
        partitions: quick.partitions,
        warm_up: seconds("warm-up", quick.warm_up)?,
        window: seconds("seconds", quick.seconds)?,
        kills: quick.kills,
        seed: quick.seed,
    };
    let report = quick::run(&plan, &|line| eprintln!("{line}")).await?;
    print!("{}", report.text());
    let out = quick.out.clone().unwrap_or_else(|| beside.join("bench-quick.json"));
    report.write_json(&out)?;
    println!("took {} s; JSON in {}", report.took_ms / 1000, out.display());
    Ok(())
}

fn seconds(name: &str, seconds: f64) -> Result<Duration, Failure> {
    Duration::try_from_secs_f64(seconds).map_err(Failure::doing(format!("--{name} {seconds} is no number of seconds")))
}

async fn run_compare(asked: &Compare) -> Result<(), Failure> {
    let beside = beside_this_program()?;
    let (cells, once) = asked.chosen.cells();
    let etcd = Etcd::find(asked.etcd.clone());
    if etcd.is_none() && cells.iter().any(|cell| cell.way == Way::Etcd) {
        eprintln!("{}", etcd::HOW_TO_INSTALL);
    }
    let is_all = asked.chosen.is_all() && slow_sync::delay_ms().is_none();
    let plan = compare::Plan {
        server: processes::server_binary(asked.common.server.clone())?,
        etcd,
        directory: asked.common.dir.clone().unwrap_or_else(|| beside.clone()),
        cells,
        once,
        rounds: asked.rounds,
        kills: asked.kills.unwrap_or(if is_all { KILLS } else { 0 }),
        idle: or(asked.idle.clone(), if is_all { vec![IDLE_PARTITIONS] } else { Vec::new() }),
        keys: asked.keys,
        warm_up: seconds("warm-up", asked.warm_up)?,
        window: seconds("seconds", asked.seconds)?,
        seed: asked.seed,
    };
    let report = compare::run(&plan, &|line| eprintln!("{line}")).await?;
    let out = asked.out.clone().unwrap_or_else(|| beside.join("bench.json"));
    let page = out.with_extension("html");
    // If `--out` names the HTML page, write the JSON next to it.
    let out = if out == page { out.with_extension("json") } else { out };
    report.write_json(&out)?;
    report.write_page(&page)?;
    match asked.output {
        Output::Table => {
            let (seconds, json, page) = (report.took_ms / 1000, out.display(), page.display());
            println!("{}took {seconds} s; page in {page}, JSON in {json}", report.text());
        }
        Output::Json => println!("{}", report.json()?),
    }
    Ok(())
}

async fn run_tls(rounds: u64, common: &Common) -> Result<(), Failure> {
    let directory = common.dir.clone().map_or_else(beside_this_program, Ok)?;
    tls::run(&processes::server_binary(common.server.clone())?, &directory, rounds, &|line| println!("{line}")).await
}

async fn run_txn(rounds: u64, partitions: u32, etcd: Option<PathBuf>, common: &Common) -> Result<(), Failure> {
    let (server, directory) =
        (processes::server_binary(common.server.clone())?, common.dir.clone().map_or_else(beside_this_program, Ok)?);
    txn::run(&txn::Plan { server, directory, etcd: Etcd::find(etcd), rounds, partitions }, &|line| println!("{line}")).await
}

async fn run_neighbour(plan: &neighbour::Plan, common: &Common) -> Result<(), Failure> {
    let (server, directory) =
        (processes::server_binary(common.server.clone())?, common.dir.clone().map_or_else(beside_this_program, Ok)?);
    println!("{}", figure::table(&neighbour::run(plan, server, directory, &|line| eprintln!("{line}")).await?));
    Ok(())
}

async fn run_size(plan: &size::Plan, etcd: Option<PathBuf>, common: &Common) -> Result<(), Failure> {
    let (server, directory) =
        (processes::server_binary(common.server.clone())?, common.dir.clone().map_or_else(beside_this_program, Ok)?);
    eprint!("{}", Machine::look(&directory, &server)?.text());
    let etcd = Etcd::find(etcd);
    eprintln!("{}", etcd.as_ref().map_or_else(|| etcd::HOW_TO_INSTALL.to_owned(), |etcd| format!("etcd {}", etcd.version)));
    let figures = size::Run { plan, server, directory, etcd, say: &|line| eprintln!("{line}") }.measure().await?;
    println!("{}", figure::table(&figures));
    Ok(())
}

async fn run_splits(plan: &splits::Plan, common: &Common) -> Result<(), Failure> {
    let (server, directory) =
        (processes::server_binary(common.server.clone())?, common.dir.clone().map_or_else(beside_this_program, Ok)?);
    let figures = splits::Run { plan, server, directory, say: &|line| eprintln!("{line}") }.measure().await?;
    println!("{}", figure::table(&figures));
    Ok(())
}

async fn run_watch(plan: &watch::Plan, etcd: Option<PathBuf>, common: &Common) -> Result<(), Failure> {
    let (server, directory) =
        (processes::server_binary(common.server.clone())?, common.dir.clone().map_or_else(beside_this_program, Ok)?);
    eprint!("{}", Machine::look(&directory, &server)?.text());
    let run = watch::Run { plan, server, directory, etcd: Etcd::find(etcd), say: &|line| eprintln!("{line}") };
    let (figures, ended) = run.measure().await;
    println!("{}", figure::table(&figures));
    ended
}

async fn run_nodes(asked: &Nodes) -> Result<(), Failure> {
    let bytes = asked.gigabytes * 1e9;
    if !(1e6..=1e12).contains(&bytes) {
        return Err(Failure::new(format!("--gigabytes is {}; give it 0.001 to 1000", asked.gigabytes)));
    }
    let beside = beside_this_program()?;
    let only: Vec<Experiment> = asked.only.iter().map(|typed| Experiment::from(*typed)).collect();
    let plan = nodes::Plan {
        server: processes::server_binary(asked.common.server.clone())?,
        directory: asked.common.dir.clone().unwrap_or_else(|| beside.clone()),
        experiments: if only.is_empty() { Experiment::ALL.to_vec() } else { only },
        bytes: bytes as u64,
        rounds: asked.rounds as usize,
        partitions: asked.partitions,
        overwrites: asked.overwrites,
        seed: asked.seed,
    };
    let report = nodes::run(&plan, &|line| eprintln!("{line}")).await?;
    let out = asked.out.clone().unwrap_or_else(|| beside.join("bench-nodes.json"));
    report.write_json(&out)?;
    match asked.output {
        Output::Table => println!("{}took {} s; JSON in {}", report.text(), report.took_ms / 1000, out.display()),
        Output::Json => println!("{}", report.json()?),
    }
    Ok(())
}

fn beside_this_program() -> Result<PathBuf, Failure> {
    let own = std::env::current_exe().map_err(Failure::doing("finding this program's own path"))?;
    own.parent().map(Path::to_owned).ok_or_else(|| Failure::new("this program lies in no directory"))
}
