//! `sim large`: one large cluster in this process.

use crate::args;
use crate::single::{log_to, simulate};

/// Runs the scenario, and returns whether it passed.
pub(crate) fn run(large: &args::Large) -> Result<bool, String> {
    if let Some(filter) = &large.log {
        log_to(filter, std::io::stderr)?;
    }
    let seed = large.seed;
    let nodes = large.nodes;
    let partitions = large.partitions.unwrap_or(nodes * 1000 / 64);
    let ended = simulate(Some(seed), move || kontiki_sim::large::run(seed, nodes, partitions))?;
    Ok(ended.inspect_err(|why| println!("FAILED: {why}")).is_ok())
}
