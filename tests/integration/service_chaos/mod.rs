//! Chaos tests as an application writes them. `KONTIKI_CHAOS_SEEDS=200` runs the corrected services for longer.

mod bugs;
mod processes;
mod reports;
mod services;
