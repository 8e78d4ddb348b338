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

use std::error::Error;
use std::path::Path;
use std::time::Duration;

use clap::{Args, ValueEnum as _};

use self::calls::Call;
use self::service::Service;
use self::sql::Sql;
use crate::Failure;
use crate::figure::{Figure, Limit, Spread};
use crate::postgres::{HOW_TO_INSTALL, Postgres};

/// The number of callers for which the targets hold.
const TARGET_CALLERS: u32 = 64;

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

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

/// Runs the benchmark, with its data below `directory`.
pub async fn run(
    plan: &Plan,
    postgres: Option<&Postgres>,
    directory: &Path,
    say: &dyn Fn(&str),
) -> Result<Vec<Figure>, Failure> {
    let mut sql = None;
    match postgres {
        Some(postgres) => {
            say(&format!("loading PostgreSQL {}", postgres.version));
            sql = Some(Sql::load(postgres.start(directory, None).await?, plan).await?);
        }
        None => say(HOW_TO_INSTALL),
    }

    say("loading Kontiki");
    let mut service =
        Service::start(directory, plan).await.map_err(Failure::doing("starting three nodes"))?;
    let figures = measure(plan, &mut service, sql.as_ref(), say).await;
    service.stop().await;
    figures
}

async fn measure(
    plan: &Plan,
    service: &mut Service<'_>,
    sql: Option<&Sql<'_>>,
    say: &dyn Fn(&str),
) -> Result<Vec<Figure>, Failure> {
    service.load().await.map_err(Failure::doing("loading Kontiki"))?;
    // Sync now, or the kernel would write back the loaded rows during the first turns.
    tokio::task::spawn_blocking(nix::unistd::sync)
        .await
        .map_err(Failure::doing("waiting for the disk"))?;

    let mut figures = Vec::new();
    for call in plan.calls() {
        let counts = if call.is_whole_table() { &[1][..] } else { &plan.callers[..] };
        for &callers in counts {
            let mut ours = Vec::new();
            let mut theirs = Vec::new();
            for _ in 0..plan.rounds {
                if let Some(sql) = sql {
                    theirs.extend(sql.turn(call, callers).await?);
                }
                ours.push(service.turn(call, callers).await.map_err(Failure::doing(call.name()))?);
            }

            let case = compare(call, callers, &ours, &theirs);
            case.iter().for_each(|figure| say(&format!("{}, {}", call.name(), figure.line())));
            figures.extend(case);
        }
    }
    Ok(figures)
}

/// Returns Kontiki's rate and, if PostgreSQL has the call, the ratio of the rates round by round.
fn compare(call: Call, callers: u32, ours: &[f64], theirs: &[f64]) -> Vec<Figure> {
    let experiment = call.name();
    let (name, unit) = match call.is_whole_table() {
        true => ("one caller".to_owned(), "rows per second"),
        false => (format!("{callers} callers"), "per second"),
    };

    let Spread { median, least, most } = Spread::of(ours);
    let note = format!("{least:.0} to {most:.0}");
    let rate =
        Figure { experiment, name: name.clone(), value: median, unit, limit: Limit::None, note };
    if theirs.is_empty() {
        return vec![rate];
    }

    let ratios: Vec<_> = ours.iter().zip(theirs).map(|(ours, theirs)| ours / theirs).collect();
    let Spread { median, least, most } = Spread::of(&ratios);
    let note = format!("{least:.2} to {most:.2}; PostgreSQL has {:.0}", Spread::of(theirs).median);
    let limit =
        call.target().filter(|_| callers == TARGET_CALLERS).map_or(Limit::None, Limit::AtLeast);
    vec![rate, Figure { experiment, name, value: median, unit: "times PostgreSQL", limit, note }]
}
