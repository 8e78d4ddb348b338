//! Keeps this node's replicas in line with the map, and looks after their disk and their data.

pub(crate) mod checks;
pub(crate) mod disk_recovery;
pub(crate) mod disk_space;
mod diverged;
pub(crate) mod membership;
mod open_tables;
pub(crate) mod progress;
pub(crate) mod reconcile;
pub(crate) mod replica;
pub(crate) mod unfit;
