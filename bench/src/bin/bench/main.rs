//! The benchmarks' command line. Tables go to stdout, and progress to stderr.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a program: it reads its own path and ends itself"
)]

mod compare;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use kontiki_bench::etcd::{self, Etcd};
use kontiki_bench::machine::Machine;
use kontiki_bench::postgres::Postgres;
use kontiki_bench::{
    Failure, everyday, figure, floor, in_process, ledger, page, processes, size, slow_sync, txn,
    watch,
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
    /// Delay every fsync of every measured system by this many milliseconds, as a network volume
    /// does. Needs Linux 5.19 and `cc`
    #[arg(
        long,
        global = true,
        value_name = "MS",
        value_parser = clap::value_parser!(u32).range(1..=100)
    )]
    slow_sync: Option<u32>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Measure Kontiki and etcd alternately, and compare each result with its target. About half an
    /// hour, or two minutes with --quick. With --slow-sync, only puts are measured by default
    Compare(Box<compare::Compare>),
    /// Compare the latency of transactions with that of a put, and transfers between accounts with
    /// those on etcd
    Txn(Txn),
    /// Compare one embedded node with RocksDB, SQLite, redb and fjall. About five minutes, 3 GB
    Embedded {
        #[command(flatten)]
        plan: in_process::Plan,
        /// Where the data goes while the benchmark runs: a real disk
        /// [default: the build directory of this program]
        #[arg(long, value_name = "DIR")]
        dir: Option<PathBuf>,
    },
    /// Compare pgbench's transfer on three embedded nodes with PostgreSQL and a synchronous
    /// standby. About four minutes
    Ledger {
        #[command(flatten)]
        plan: ledger::Plan,
        /// The folder of PostgreSQL's programs [default: the newest in /usr/lib/postgresql]
        #[arg(long, value_name = "DIR")]
        postgres: Option<PathBuf>,
        /// Where the data goes while the benchmark runs: a real disk
        /// [default: the build directory of this program]
        #[arg(long, value_name = "DIR")]
        dir: Option<PathBuf>,
    },
    /// Compare an application's calls on keys, tables, locks and queues with PostgreSQL's. About
    /// three minutes
    Everyday {
        #[command(flatten)]
        plan: everyday::Plan,
        /// The folder of PostgreSQL's programs [default: the newest in /usr/lib/postgresql]
        #[arg(long, value_name = "DIR")]
        postgres: Option<PathBuf>,
        /// Where the data goes while the benchmark runs: a real disk
        /// [default: the build directory of this program]
        #[arg(long, value_name = "DIR")]
        dir: Option<PathBuf>,
    },
    /// Compare the time of a request that is alone with PostgreSQL's. About a minute
    Page {
        #[command(flatten)]
        plan: page::Plan,
        /// The folder of PostgreSQL's programs [default: the newest in /usr/lib/postgresql]
        #[arg(long, value_name = "DIR")]
        postgres: Option<PathBuf>,
        #[command(flatten)]
        common: Common,
    },
    /// Measure millions of keys against etcd, and gigabytes of data under a small memory budget.
    /// About a quarter of an hour, 10 GB
    Size {
        #[command(flatten)]
        plan: size::Plan,
        /// The program etcd [default: the one on the path]
        #[arg(long, value_name = "PATH")]
        etcd: Option<PathBuf>,
        #[command(flatten)]
        common: Common,
        /// Give the run up after this many seconds
        #[arg(long, default_value_t = 7200)]
        give_up_after: u64,
    },
    /// Measure watchers, leases and locks on Kontiki and etcd alternately, and compare each result
    /// with its target. About three minutes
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
    #[arg(
        long,
        default_value_t = txn::ACCOUNTS,
        value_parser = clap::value_parser!(u64).range(2..=txn::ACCOUNTS)
    )]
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
    /// Where the data goes while the benchmark runs: a real disk
    /// [default: the build directory of this program]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

/// What is printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Output {
    Table,
    Json,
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
            Command::Floor(Floor { listen, followers, file, .. }) if followers.is_empty() => {
                floor::follow(listen, file)
            }
            Command::Floor(leader) => {
                floor::lead(&leader.listen, &leader.followers, &leader.file, leader.value_bytes)
                    .await
            }
            Command::Txn(asked) => bounded(3600, run_txn(asked)).await,
            Command::Embedded { plan, dir } => bounded(3600, run_embedded(plan, dir.clone())).await,
            Command::Ledger { plan, postgres, dir } => {
                bounded(3600, run_ledger(plan, postgres.clone(), dir.clone())).await
            }
            Command::Everyday { plan, postgres, dir } => {
                bounded(3600, run_everyday(plan, postgres.clone(), dir.clone())).await
            }
            Command::Page { plan, postgres, common } => {
                bounded(3600, run_page(plan, postgres.clone(), common)).await
            }
            Command::Size { plan, etcd, common, give_up_after } => {
                bounded(*give_up_after, run_size(plan, etcd.clone(), common)).await
            }
            Command::Watch { plan, etcd, common, give_up_after } => {
                bounded(*give_up_after, run_watch(plan, etcd.clone(), common)).await
            }
        }
    });

    // If the run was interrupted, an embedded node may still be running and must not delay the
    // exit.
    runtime.shutdown_timeout(END_WITHIN);
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("bench: {failure}");
            ExitCode::FAILURE
        }
    }
}

/// Awaits `run` until it finishes, `give_up_after` seconds have passed, or SIGINT or SIGTERM
/// arrives. In each case `run` is dropped, which kills the servers that it started.
async fn bounded(
    give_up_after: u64,
    run: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    let mut terminate =
        signal(SignalKind::terminate()).map_err(Failure::doing("listening for SIGTERM"))?;
    tokio::select! {
        result = run => result,
        () = tokio::time::sleep(Duration::from_secs(give_up_after)) =>
            Err(Failure::new(format!("not finished after {give_up_after} s; see --give-up-after"))),
        _ = tokio::signal::ctrl_c() => Err(Failure::new("interrupted")),
        _ = terminate.recv() => Err(Failure::new("terminated")),
    }
}

fn seconds(name: &str, seconds: f64) -> Result<Duration, Failure> {
    Duration::try_from_secs_f64(seconds)
        .map_err(Failure::doing(format!("--{name} {seconds} is no number of seconds")))
}

/// Checks the value of `--baseline` before anything is measured.
fn baseline(given: Option<&Path>) -> Result<Option<PathBuf>, Failure> {
    let find = |path: &Path| {
        path.canonicalize().map_err(Failure::doing(format!("--baseline {}", path.display())))
    };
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
    println!(
        "{}",
        figure::table(&in_process::run(plan, &directory, &|line| eprintln!("{line}")).await?)
    );
    Ok(())
}

async fn run_ledger(
    plan: &ledger::Plan,
    programs: Option<PathBuf>,
    directory: Option<PathBuf>,
) -> Result<(), Failure> {
    let directory = directory.map_or_else(beside_this_program, Ok)?;
    let postgres = Postgres::find(programs)?;
    eprint!("{}", Machine::look(&directory, &beside_this_program()?)?.text());

    let figures =
        ledger::run(plan, postgres.as_ref(), &directory, &|line| eprintln!("{line}")).await?;
    println!("{}", figure::table(&figures));
    Ok(())
}

async fn run_everyday(
    plan: &everyday::Plan,
    programs: Option<PathBuf>,
    directory: Option<PathBuf>,
) -> Result<(), Failure> {
    let directory = directory.map_or_else(beside_this_program, Ok)?;
    let postgres = Postgres::find(programs)?;
    eprint!("{}", Machine::look(&directory, &beside_this_program()?)?.text());

    let figures =
        everyday::run(plan, postgres.as_ref(), &directory, &|line| eprintln!("{line}")).await?;
    println!("{}", figure::table(&figures));
    Ok(())
}

async fn run_page(
    plan: &page::Plan,
    programs: Option<PathBuf>,
    common: &Common,
) -> Result<(), Failure> {
    let server = processes::server_binary(common.server.clone())?;
    let directory = common.dir.clone().map_or_else(beside_this_program, Ok)?;
    let postgres = Postgres::find(programs)?;
    eprint!("{}", Machine::look(&directory, &server)?.text());

    let say = |line: &str| eprintln!("{line}");
    let figures = page::run(plan, postgres.as_ref(), &server, &directory, &say).await?;
    println!("{}", figure::table(&figures));
    Ok(())
}

async fn run_size(
    plan: &size::Plan,
    etcd: Option<PathBuf>,
    common: &Common,
) -> Result<(), Failure> {
    let server = processes::server_binary(common.server.clone())?;
    let directory = common.dir.clone().map_or_else(beside_this_program, Ok)?;
    eprint!("{}", Machine::look(&directory, &server)?.text());
    let etcd = Etcd::find(etcd);
    eprintln!(
        "{}",
        etcd.as_ref().map_or_else(
            || etcd::HOW_TO_INSTALL.to_owned(),
            |etcd| format!("etcd {}", etcd.version)
        )
    );
    let figures = size::Run { plan, server, directory, etcd, say: &|line| eprintln!("{line}") }
        .measure()
        .await?;
    println!("{}", figure::table(&figures));
    Ok(())
}

async fn run_watch(
    plan: &watch::Plan,
    etcd: Option<PathBuf>,
    common: &Common,
) -> Result<(), Failure> {
    let server = processes::server_binary(common.server.clone())?;
    let directory = common.dir.clone().map_or_else(beside_this_program, Ok)?;
    eprint!("{}", Machine::look(&directory, &server)?.text());
    let run = watch::Run {
        plan,
        server,
        directory,
        etcd: Etcd::find(etcd),
        say: &|line| eprintln!("{line}"),
    };
    let (figures, ended) = run.measure().await;
    println!("{}", figure::table(&figures));
    ended
}

fn beside_this_program() -> Result<PathBuf, Failure> {
    let own = std::env::current_exe().map_err(Failure::doing("finding this program's own path"))?;
    own.parent()
        .map(Path::to_owned)
        .ok_or_else(|| Failure::new("this program lies in no directory"))
}
