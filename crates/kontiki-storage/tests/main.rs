//! The tests of the state machine, the engines and the Raft log through their public interfaces, as
//! one program.

mod adoption;
mod checks;
mod common;
mod compaction_model;
mod crash;
mod engine_suite;
mod expiry;
mod horizons;
mod log_crash;
mod log_model;
#[path = "log/model.rs"]
mod log_reference;
mod log_scripts;
mod machine_model;
mod moves;
mod pinned_model;
mod pins;
mod reshape_model;
mod scripts;
mod shapes;
mod txn_walks;
