//! The benchmarks' command line. For example, `bench compare` measures Kontiki against etcd, `bench quick` takes two
//! minutes, and `bench nodes` measures membership changes and restarts. Tables go to stdout, JSON to a file, and progress
//! to stderr.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a program: it reads its own path and ends itself")]

mod compare;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use kontiki_bench::etcd::{self, Etcd};
use kontiki_bench::machine::Machine;
use kontiki_bench::nodes::{self, Experiment};
use kontiki_bench::quick::{self, Plan};
use kontiki_bench::{
    Failure, figure, floor, hosts, in_process, neighbour, processes, size, slow_sync, splits, tls, token, txn, watch,
};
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
    /// Measure Kontiki and etcd alternately, and compare each result with its target. About half an hour; --main --rounds 1
    /// takes four minutes. With --slow-sync, only puts are measured by default
    Compare(Box<compare::Compare>),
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
    Txn(Txn),
    /// Compare one embedded node with RocksDB, SQLite, redb and fjall. About five minutes, 3 GB
    Embedded {
        #[command(flatten)]
        plan: in_process::Plan,
        /// Where the data goes while the benchmark runs: a real disk [default: the build directory of this program]
        #[arg(long, value_name = "DIR")]
        dir: Option<PathBuf>,
    },
    /// Compare embedded nodes on threads of their own with nodes that share the runtimes of their hosts. About a minute
    Hosts {
        /// How many times each configuration is measured
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=100))]
        rounds: u64,
        /// Where the data goes while the benchmark runs: a real disk [default: the build directory of this program]
        #[arg(long, value_name = "DIR")]
        dir: Option<PathBuf>,
    },
    /// Measure the CPU time that a token adds to a call of etcd's API. About a minute
    Token {
        /// How many times each configuration is measured
        #[arg(long, default_value_t = 91, value_parser = clap::value_parser!(u64).range(1..=1000))]
        rounds: u64,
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
    /// Run one process of the floor for `compare`, which shows the minimum cost of a replicated put
    #[command(hide = true)]
    Floor(Floor),
}

#[derive(Debug, Args)]
struct Txn {
    /// How many times each configuration is measured
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=100))]
    rounds: u64,
    /// Partitions that the accounts are spread over
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(2..=256))]
    partitions: u32,
    /// How many of the accounts take part in transfers; with fewer, more transfers conflict
    #[arg(long, default_value_t = txn::ACCOUNTS, value_parser = clap::value_parser!(u64).range(2..=txn::ACCOUNTS))]
    accounts: u64,
    /// The program etcd [default: the one on the path]
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// Measure only transfers, and compare them with those of this Kontiki program
    #[arg(long, value_name = "FILE", conflicts_with = "etcd")]
    baseline: Option<PathBuf>,
    #[command(flatten)]
    common: Common,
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
            Command::Compare(asked) => bounded(asked.give_up_after, compare::run(asked)).await,
            Command::Floor(Floor { listen, followers, file, .. }) if followers.is_empty() => floor::follow(listen, file),
            Command::Floor(leader) => floor::lead(&leader.listen, &leader.followers, &leader.file, leader.value_bytes).await,
            Command::Tls { rounds, common } => bounded(3600, run_tls(*rounds, common)).await,
            Command::Txn(asked) => bounded(3600, run_txn(asked)).await,
            Command::Embedded { plan, dir } => bounded(3600, run_embedded(plan, dir.clone())).await,
            Command::Hosts { rounds, dir } => bounded(3600, run_hosts(*rounds, dir.clone())).await,
            Command::Token { rounds, common } => bounded(3600, run_token(*rounds, common)).await,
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

async fn run_tls(rounds: u64, common: &Common) -> Result<(), Failure> {
    let directory = common.dir.clone().map_or_else(beside_this_program, Ok)?;
    tls::run(&processes::server_binary(common.server.clone())?, &directory, rounds, &|line| println!("{line}")).await
}

/// Checks the value of `--baseline` before anything is measured.
fn baseline(given: Option<&Path>) -> Result<Option<PathBuf>, Failure> {
    let find = |path: &Path| path.canonicalize().map_err(Failure::doing(format!("--baseline {}", path.display())));
    given.map(find).transpose()
}

async fn run_txn(asked: &Txn) -> Result<(), Failure> {
    let plan = txn::Plan {
        server: processes::server_binary(asked.common.server.clone())?,
        directory: asked.common.dir.clone().map_or_else(beside_this_program, Ok)?,
        etcd: Etcd::find(asked.etcd.clone()),
        baseline: baseline(asked.baseline.as_deref())?,
        accounts: asked.accounts,
        rounds: asked.rounds,
        partitions: asked.partitions,
    };
    txn::run(&plan, &|line| println!("{line}")).await
}

async fn run_embedded(plan: &in_process::Plan, directory: Option<PathBuf>) -> Result<(), Failure> {
    let directory = directory.map_or_else(beside_this_program, Ok)?;
    eprint!("{}", Machine::look(&directory, &beside_this_program()?)?.text());
    println!("{}", figure::table(&in_process::run(plan, &directory, &|line| eprintln!("{line}")).await?));
    Ok(())
}

async fn run_hosts(rounds: u64, directory: Option<PathBuf>) -> Result<(), Failure> {
    let directory = directory.map_or_else(beside_this_program, Ok)?;
    println!("{}", figure::table(&hosts::run(&directory, rounds).await?));
    Ok(())
}

async fn run_token(rounds: u64, common: &Common) -> Result<(), Failure> {
    let server = processes::server_binary(common.server.clone())?;
    let directory = common.dir.clone().map_or_else(beside_this_program, Ok)?;
    println!("{}", figure::table(&token::run(&server, &directory, rounds).await?));
    Ok(())
}

async fn run_neighbour(plan: &neighbour::Plan, common: &Common) -> Result<(), Failure> {
    let server = processes::server_binary(common.server.clone())?;
    let directory = common.dir.clone().map_or_else(beside_this_program, Ok)?;
    println!("{}", figure::table(&neighbour::run(plan, server, directory, &|line| eprintln!("{line}")).await?));
    Ok(())
}

async fn run_size(plan: &size::Plan, etcd: Option<PathBuf>, common: &Common) -> Result<(), Failure> {
    let server = processes::server_binary(common.server.clone())?;
    let directory = common.dir.clone().map_or_else(beside_this_program, Ok)?;
    eprint!("{}", Machine::look(&directory, &server)?.text());
    let etcd = Etcd::find(etcd);
    eprintln!("{}", etcd.as_ref().map_or_else(|| etcd::HOW_TO_INSTALL.to_owned(), |etcd| format!("etcd {}", etcd.version)));
    let figures = size::Run { plan, server, directory, etcd, say: &|line| eprintln!("{line}") }.measure().await?;
    println!("{}", figure::table(&figures));
    Ok(())
}

async fn run_splits(plan: &splits::Plan, common: &Common) -> Result<(), Failure> {
    let server = processes::server_binary(common.server.clone())?;
    let directory = common.dir.clone().map_or_else(beside_this_program, Ok)?;
    let figures = splits::Run { plan, server, directory, say: &|line| eprintln!("{line}") }.measure().await?;
    println!("{}", figure::table(&figures));
    Ok(())
}

async fn run_watch(plan: &watch::Plan, etcd: Option<PathBuf>, common: &Common) -> Result<(), Failure> {
    let server = processes::server_binary(common.server.clone())?;
    let directory = common.dir.clone().map_or_else(beside_this_program, Ok)?;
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
