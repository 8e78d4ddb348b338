//! Chaos tests for your own service. You write one operation and a final check, and [`Chaos`] runs them under drawn faults, shrinks
//! a failure, and prints the command that replays it. See `docs/develop/chaos.md` for a guide.
//!
//! ```text
//!   settings     what the test's author says
//!   search       tries seeds ── shrinking ── report, page: what a person reads
//!   child        starts the test's program again for each run
//!   simulation   one run: set-up, warm-up, faults, healing, check
//!     workload   the service and its callers, in each node's process ── history: what the check sees
//!     nemesis    injects the faults of the plan
//!     endpoint   stands between the service's client and the nodes ── traps: the faults that wait for a call
//!     plan       the faults of a seed                                  timeline: what happened
//! ```
//!
//! **Invariant:** all trials of a seed are identical until the warm-up ends, so they draw the same plan.

mod child;
mod endpoint;
mod fault;
mod history;
mod nemesis;
mod page;
mod plan;
mod report;
mod search;
mod settings;
mod shrinking;
mod simulation;
mod timeline;
mod traps;
mod workload;

pub use fault::Fault;
pub use history::{Record, Run};
pub use report::{Report, Summary};
pub use settings::{Chaos, ChaosTest};
pub use workload::Operation;
