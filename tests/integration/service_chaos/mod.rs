//! Chaos tests as an application writes them. `KONTIKI_CHAOS_SEEDS=200` runs the corrected services
//! for longer.

mod bugs;
mod calls;
mod processes;
mod recipes;
mod reports;
mod services;
mod verdicts;

use kontiki::testing::{Chaos, Cluster};

/// The cheapest chaos test.
fn on_one_node() -> Chaos {
    Chaos::new().cluster(Cluster::builder().nodes(1)).seeds(1)
}
