//! `sim`: runs simulated clusters from seeds. Each run needs its own process, because libraries
//! keep counters in statics. `sweep` and `meta` therefore start child processes of this program.
//!
//! ```text
//!   sim run --seed 7              the event log of one seed, and its verdict
//!   sim sweep --seeds 200         many seeds in parallel, up to the first that fails
//!   sim meta --seeds 10           each seed twice: the complete traces must be equal
//!   sim shrink --seed 7           a smaller run that fails in the same way
//!   sim large --nodes 64          the traffic and the recovery times of a large cluster
//!   sim deploy --seeds 300        a scheduler that rolls out good and bad releases
//!   sim found --seeds 300         a new cluster that loses a founder
//!   sim kinds                     the kinds of fault
//! ```
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test program: it reads its command line and starts itself"
)]

mod args;
mod coverage;
mod deploy;
mod large;
mod meta;
mod shrink;
mod single;
mod sweep;

use std::process::ExitCode;

use args::{Args, Command};
use clap::Parser as _;
use deploy::Scenario;

kontiki_testing::deterministic!();

/// The same allocator as the server's. It also makes the simulation faster.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    let failed = match Args::parse().command {
        Command::Run(run) => single::run(&run),
        Command::Sweep(sweep) => sweep::run(&sweep),
        Command::Meta(meta) => meta::run(&meta),
        Command::Shrink(shrink) => shrink::run(&shrink),
        Command::Large(large) => large::run(&large),
        Command::Deploy(seeds) => deploy::run(Scenario::Deploy, &seeds),
        Command::Found(seeds) => deploy::run(Scenario::Found, &seeds),
        Command::Kinds => {
            for (_, name, what) in kontiki_sim::faults::Kind::LIST {
                println!("{name:<14} {what}");
            }
            Ok(true)
        }
    };
    match failed {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("sim: {error}");
            ExitCode::from(2)
        }
    }
}
