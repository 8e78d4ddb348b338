//! `micro`: measures the cost of one operation on each hot path, as counts for the regression guard
//! and as times for developers.
//!
//! ```text
//!   paths   the hot paths, with their data from one seed
//!     ├── guard      each under callgrind ──► figures.txt, or a comparison with it     make bench ARGS='micro guard'
//!     │     meter    where counting begins and ends
//!     └── time       each under criterion                                              make bench ARGS='micro time'
//! ```
//!
//! The program is not in `benches/`, where each benchmark would be another executable that
//! `make test-all` links with RocksDB.
//!
//! **Invariant:** counts are reproducible, because no real clock, thread or random number affects
//! how much work is done.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a program that starts itself under valgrind, writes files and measures time"
)]

mod guard;
mod meter;
mod paths;
mod time;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};
use kontiki_bench::Failure;
use kontiki_micro::{Figures, compare};

// The simulated nodes need the hooks that this macro installs. Outside a simulation, the hooks pass
// all calls through.
kontiki_testing::deterministic!();

/// Measures the cost of one operation on each hot path.
#[derive(Debug, Parser)]
#[command(name = "micro", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Count instructions, allocations and atomic operations, and compare with the recorded
    /// figures: fails if a path costs over 3 % more
    Guard(Guard),
    /// Time the hot paths that need no simulated cluster, with criterion
    Time {
        /// Only paths whose names contain one of these
        only: Vec<String>,
    },
    /// List the hot paths
    List,
    /// Run one hot path a fixed number of times and print its allocations; `guard` runs this
    /// command under callgrind
    Count {
        /// The name of the hot path
        name: String,
    },
}

#[derive(Debug, Args)]
struct Guard {
    /// Only paths whose names contain one of these
    #[arg(conflicts_with = "record")]
    only: Vec<String>,
    /// Write the figures instead of comparing with them
    #[arg(long)]
    record: bool,
    /// The file with the recorded figures
    #[arg(long, value_name = "FILE", default_value = "bench/micro/figures.txt")]
    figures: PathBuf,
}

fn main() -> ExitCode {
    let ended = match Cli::parse().command {
        Command::Guard(guard) => run(&guard),
        Command::Time { only } => time::run(&only).map(|()| true),
        Command::List => {
            paths::ALL.iter().for_each(|path| println!("{:<22}{}", path.name, path.operation));
            Ok(true)
        }
        Command::Count { name } => {
            let path = paths::ALL.iter().find(|path| path.name == name);
            let counted = path
                .ok_or_else(|| Failure::new(format!("no path is called {name}")))
                .and_then(guard::count);
            counted.map(|counted| println!("{counted}")).map(|()| true)
        }
    };
    match ended {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(failure) => {
            eprintln!("micro: {failure}");
            ExitCode::from(2)
        }
    }
}

/// Measures the hot paths, and records their costs or compares them with the recorded ones. Returns
/// whether the check passed.
fn run(asked: &Guard) -> Result<bool, Failure> {
    let file = asked.figures.display();
    let own = std::env::current_exe().map_err(Failure::doing("finding this program's own path"))?;
    let profiles = own.with_file_name("micro-profiles");
    let now = guard::figures(&asked.only, &profiles)?;
    if asked.record {
        std::fs::write(&asked.figures, now.to_string())
            .map_err(Failure::doing(format!("writing {file}")))?;
        print!("{now}");
        println!("written to {file}");
        return Ok(true);
    }

    let recorded = std::fs::read_to_string(&asked.figures)
        .map_err(Failure::doing(format!("reading {file}")))?;
    let recorded = Figures::parse(&recorded).map_err(Failure::doing(&file))?;
    let comparison = compare(&recorded, &now);
    print!("{}", comparison.table);

    for otherwise in &comparison.counted_otherwise {
        println!("note: {otherwise}: a change may come from that");
    }

    if !comparison.better.is_empty() {
        println!(
            "better: {}; record that (`make bench ARGS='micro guard --record'`), or it may be lost \
             again unseen",
            comparison.better.join(", ")
        );
    }

    if comparison.worse.is_empty() {
        println!("no path costs over {} % more than recorded", kontiki_micro::WORSE_PERCENT);
        return Ok(true);
    }

    for worse in &comparison.worse {
        println!("TOO MUCH  {worse}");
    }

    println!(
        "Where it goes: callgrind_annotate --threshold=100 {}\n\
         If it is worth it, record it: make bench ARGS='micro guard --record'",
        profiles.join("PATH.callgrind.1").display()
    );
    Ok(false)
}
