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

use std::path::Path;
use std::time::Duration;

use clap::Args;

use self::bank::{Bank, Method, Turn};
use crate::Failure;
use crate::figure::{Figure, Limit, Spread};
use crate::postgres::{HOW_TO_INSTALL, Postgres, PostgresServers, Transfers};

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

/// The results of all rounds with one number of callers.
#[derive(Default)]
struct Rounds {
    postgres: Vec<Transfers>,
    transactions: Vec<Turn>,
    counters: Vec<Turn>,
}

/// Runs the benchmark, with its data below `directory`.
pub async fn run(
    plan: &Plan,
    postgres: Option<&Postgres>,
    directory: &Path,
    say: &dyn Fn(&str),
) -> Result<Vec<Figure>, Failure> {
    let mut servers = None;
    match postgres {
        Some(postgres) => {
            say(&format!("loading PostgreSQL {}", postgres.version));
            servers = Some(postgres.start(directory, Some(plan.scale)).await?);
        }
        None => say(HOW_TO_INSTALL),
    }

    say("loading Kontiki");
    let bank = Bank::start(directory, plan.scale)
        .await
        .map_err(Failure::doing("starting three embedded nodes"))?;
    let figures = measure(plan, &bank, servers.as_ref(), say).await;
    bank.stop().await;
    figures
}

async fn measure(
    plan: &Plan,
    bank: &Bank,
    postgres: Option<&PostgresServers>,
    say: &dyn Fn(&str),
) -> Result<Vec<Figure>, Failure> {
    // Sync now, or the kernel would write back the loaded rows during the first turns.
    tokio::task::spawn_blocking(nix::unistd::sync)
        .await
        .map_err(Failure::doing("waiting for the disk"))?;

    let window = Duration::from_secs(plan.seconds);
    let mut figures = Vec::new();
    for &callers in &plan.callers {
        let mut rounds = Rounds::default();
        for round in 1..=plan.rounds {
            say(&format!("{callers} callers, round {round}"));
            if let Some(postgres) = postgres {
                rounds.postgres.push(postgres.transfer(callers, plan.seconds).await?);
            }
            for (method, turns) in [
                (Method::Transaction, &mut rounds.transactions),
                (Method::Counters, &mut rounds.counters),
            ] {
                turns.push(
                    bank.turn(method, callers, window)
                        .await
                        .map_err(Failure::doing("transferring"))?,
                );
            }
        }
        figures.extend(rounds.figures(callers));
    }
    Ok(figures)
}

fn percentile_99(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times.get(times.len() * 99 / 100).copied().unwrap_or_default()
}

impl Rounds {
    fn figures(&self, callers: u32) -> Vec<Figure> {
        let mut figures = Vec::new();
        let mut add = |experiment, name: &str, values: Vec<f64>, unit| {
            let Spread { median, least, most } = Spread::of(&values);
            let name = format!("{callers} callers: {name}");
            let note = format!("{least:.0} to {most:.0}");
            figures.push(Figure {
                experiment,
                name,
                value: median,
                unit,
                limit: Limit::None,
                note,
            });
        };

        if !self.postgres.is_empty() {
            add(
                "PostgreSQL",
                "transfers",
                self.postgres.iter().map(|run| run.per_second).collect(),
                "per second",
            );
            let tails = self
                .postgres
                .iter()
                .map(|run| percentile_99(run.times.clone()).as_secs_f64() * 1000.0);
            add("PostgreSQL", "99th percentile", tails.collect(), "ms");
        }
        for (method, turns) in [("transaction", &self.transactions), ("counters", &self.counters)] {
            add(
                method,
                "transfers",
                turns.iter().map(|turn| turn.per_second).collect(),
                "per second",
            );
            add(method, "99th percentile", turns.iter().map(|turn| turn.p99_ms).collect(), "ms");
            for (at, instance) in
                ["the leader's instance", "a follower's instance", "the other follower's"]
                    .iter()
                    .enumerate()
            {
                add(
                    method,
                    &format!("share of {instance}"),
                    turns.iter().map(|turn| turn.percent[at]).collect(),
                    "%",
                );
            }
            add(
                method,
                "conflicted until the timeout",
                turns.iter().map(|turn| f64::from(turn.starved)).collect(),
                "transfers",
            );
        }
        figures
    }
}
