//! `bench everyday`: the calls that applications make, on keys, tables, locks and queues, beside
//! the same work on PostgreSQL.
//!
//! ```text
//!   Kontiki      three nodes in this process, with callers at each, who use its embedded client or
//!                connect over gRPC
//!   PostgreSQL   pgbench over TCP, on a primary that waits for one of two standbys
//! ```
//!
//! Each store has its usual set-up, not an equal one: PostgreSQL reads without a quorum, and leaves
//! the cost of a delete to its vacuum. They take turns, and the other store idles meanwhile.

mod calls;
mod jobs;
mod service;
mod sql;
mod users;

use std::time::Duration;

use clap::{Args, ValueEnum as _};

use self::calls::Call;
use self::service::Service;
use self::sql::Sql;
use crate::cluster::{Cluster, System};
use crate::figure::{Figure, Limit};
use crate::harness::sync_disks;
use crate::processes::{Layout, NODES};
use crate::rounds::{Results, in_turns};
use crate::{Failure, Harness, Outcome};

/// The number of callers for which the targets hold.
const TARGET_CALLERS: u32 = 64;

/// The options of `bench everyday`.
#[derive(Debug, Args)]
pub struct Plan {
    /// The calls to measure [default: all]
    #[arg(long, value_delimiter = ',')]
    calls: Vec<Call>,
    /// Numbers of callers. PostgreSQL accepts 100 connections by default
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "3,64",
        value_parser = clap::value_parser!(u32).range(3..=96)
    )]
    callers: Vec<u32>,
    /// Call the nodes over gRPC, and not through their embedded clients
    #[arg(long)]
    remote: bool,
    /// The number of partitions that the table is spread over. From 4 on, each index has its own
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=32))]
    partitions: u64,
    /// The number of rows in the table
    #[arg(
        long,
        default_value_t = 10_000,
        value_parser = clap::value_parser!(u64).range(10_000..=100_000_000)
    )]
    rows: u64,
    /// How many jobs Kontiki's queue completes before it is measured
    #[arg(long, default_value_t = 0, value_name = "JOBS")]
    completed_jobs: u64,
    /// How many times each case is measured
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// How many seconds each turn lasts
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
}

impl Plan {
    /// Returns the chosen calls, in an order in which none disturbs a later one.
    fn calls(&self) -> Vec<Call> {
        Call::value_variants()
            .iter()
            .copied()
            .filter(|call| self.calls.is_empty() || self.calls.contains(call))
            .collect()
    }

    fn window(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Store {
    Postgres,
    Kontiki,
}

/// Runs the benchmark.
pub async fn run(plan: &Plan, harness: &Harness<'_>) -> Result<Vec<Figure>, Failure> {
    let mut sql = None;
    if let Some(servers) = harness.start_postgres(None).await? {
        sql = Some(Sql::load(servers, plan).await?);
    }

    harness.say("loading Kontiki");
    let layout = Layout { embedded: NODES, ..Layout::of(&harness.server) };
    let cluster = Cluster::start(harness, System::Kontiki(layout)).await?;
    let figures = measure(plan, harness, &cluster, sql.as_ref()).await;
    cluster.stop().await;
    figures
}

async fn measure(
    plan: &Plan,
    harness: &Harness<'_>,
    cluster: &Cluster,
    sql: Option<&Sql<'_>>,
) -> Result<Vec<Figure>, Failure> {
    let mut service = Service::open(cluster, plan).await.map_err(Failure::doing("connecting"))?;
    service.load().await.map_err(Failure::doing("loading Kontiki"))?;
    sync_disks().await?;

    let mut figures = Vec::new();
    for call in plan.calls() {
        let counts = if call.is_whole_table() { &[1][..] } else { &plan.callers[..] };
        for &callers in counts {
            let turn = async |_, store| match (store, sql) {
                (Store::Postgres, Some(sql)) => sql.turn(call, callers).await,
                (Store::Postgres, None) => Ok(None),
                (Store::Kontiki, _) => {
                    service.turn(call, callers).await.map(Some).map_err(Failure::doing(call.name()))
                }
            };
            let rates = in_turns(plan.rounds, &[Store::Postgres, Store::Kontiki], turn).await?;

            for figure in compare(call, callers, &rates) {
                harness.say(&format!("{}, {}", call.name(), figure.line()));
                figures.push(figure);
            }
        }
    }
    Ok(figures)
}

/// Returns Kontiki's rate and, if PostgreSQL has the call, the ratio of the rates.
fn compare(call: Call, callers: u32, rates: &Results<Store>) -> Vec<Figure> {
    let (name, unit) = match call.is_whole_table() {
        true => ("one caller".to_owned(), "rows per second"),
        false => (format!("{callers} callers"), "per second"),
    };
    let ours = rates.series(Store::Kontiki);
    let theirs = rates.series(Store::Postgres);

    let rate = ours.spread().map(|rate| Figure::of(call.name(), &name, rate, unit));
    let target = call.target().filter(|_| callers == TARGET_CALLERS);
    let ratio = ours.times(&theirs).zip(theirs.spread()).map(|(ratio, theirs)| Figure {
        limit: target.map_or(Limit::None, Limit::AtLeast),
        note: format!("{ratio}; PostgreSQL has {:.0}", theirs.median),
        ..Figure::of(call.name(), &name, ratio, "times PostgreSQL")
    });
    rate.into_iter().chain(ratio).collect()
}
