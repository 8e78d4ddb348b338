//! `bench ledger`: the comparison that an application's author makes. pgbench's transfer changes an
//! account, a teller and a branch, and adds a line of history. There are few branches, so
//! concurrent transfers conflict.
//!
//! ```text
//!   PostgreSQL             pgbench over TCP, on a primary that waits for one of two standbys
//!   Kontiki, transaction   three embedded nodes with callers at each, who read and write typed
//!                          tables
//!   Kontiki, counters      the same nodes and rows, with one write of three atomic adds
//! ```
//!
//! Each store has its usual set-up, not an equal one. They take turns, and the other store idles
//! meanwhile.

mod bank;

use std::time::Duration;

use clap::Args;

use self::bank::{Bank, Method};
use crate::cluster::{Cluster, System};
use crate::figure::Figure;
use crate::harness::sync_disks;
use crate::postgres::PostgresServers;
use crate::processes::{Layout, NODES};
use crate::rounds::{Results, in_turns};
use crate::{Failure, Harness, Outcome};

/// The options of `bench ledger`.
#[derive(Debug, Args)]
pub struct Plan {
    /// Numbers of callers. PostgreSQL accepts 100 connections by default
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "16,64",
        value_parser = clap::value_parser!(u32).range(3..=96)
    )]
    callers: Vec<u32>,
    /// pgbench's scale: the number of branches, each with 10 tellers and 100,000 accounts
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=100))]
    scale: u64,
    /// How many times each case is measured
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// How many seconds each turn lasts
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
}

#[derive(Clone, Copy, PartialEq)]
enum Store {
    Postgres,
    Kontiki(Method),
}

const STORES: [Store; 3] =
    [Store::Postgres, Store::Kontiki(Method::Transaction), Store::Kontiki(Method::Counters)];

/// The name, value and unit of everything that one turn has measured.
type Turn = Vec<(&'static str, f64, &'static str)>;

/// Runs the benchmark.
pub async fn run(plan: &Plan, harness: &Harness<'_>) -> Result<Vec<Figure>, Failure> {
    let postgres = harness.start_postgres(Some(plan.scale)).await?;

    harness.say("loading Kontiki");
    let layout = Layout { embedded: NODES, ..Layout::of(&harness.server) };
    let cluster = Cluster::start(harness, System::Kontiki(layout)).await?;
    let figures = measure(plan, harness, &cluster, postgres.as_ref()).await;
    cluster.stop().await;
    figures.map_err(Failure::doing("transferring"))
}

async fn measure(
    plan: &Plan,
    harness: &Harness<'_>,
    cluster: &Cluster,
    postgres: Option<&PostgresServers>,
) -> Outcome<Vec<Figure>> {
    let bank = Bank::load(&cluster.embedded, plan.scale).await?;
    sync_disks().await?;

    let window = Duration::from_secs(plan.seconds);
    let mut figures = Vec::new();
    for &callers in &plan.callers {
        let turn = async |round, store| match store {
            Store::Kontiki(method) => bank.turn(method, callers, window).await.map(Some),
            Store::Postgres => {
                harness.say(&format!("{callers} callers, round {round}"));
                let Some(postgres) = postgres else { return Ok(None) };
                let transfers = postgres.transfer(callers, plan.seconds).await?;
                Ok(Some(speed(transfers.per_second, transfers.times)))
            }
        };
        figures.extend(summarize(callers, &in_turns(plan.rounds, &STORES, turn).await?));
    }
    Ok(figures)
}

/// Returns what is measured on every store, given the time of each transfer.
fn speed(per_second: f64, mut times: Vec<Duration>) -> Turn {
    times.sort_unstable();
    let p99 = times.get(times.len() * 99 / 100).copied().unwrap_or_default();
    vec![
        ("transfers", per_second, "per second"),
        ("99th percentile", p99.as_secs_f64() * 1e3, "ms"),
    ]
}

fn summarize(callers: u32, results: &Results<Store, Turn>) -> Vec<Figure> {
    let mut figures = Vec::new();
    for (store, first) in results.turns() {
        let experiment = match store {
            Store::Postgres => "PostgreSQL",
            Store::Kontiki(Method::Transaction) => "transaction",
            Store::Kontiki(Method::Counters) => "counters",
        };
        for (at, &(name, _, unit)) in first.iter().enumerate() {
            let name = format!("{callers} callers: {name}");
            let rounds = results.series_of(store, |turn| turn[at].1).spread();
            figures.extend(rounds.map(|rounds| Figure::of(experiment, &name, rounds, unit)));
        }
    }
    figures
}
