//! The deterministic simulator. It runs a whole cluster of production code on one thread, from one
//! seed, over simulated network, disks and clocks. Faults are drawn from the seed, clients record
//! histories for the checkers, and invariants inspect the nodes' internal state.
//! `docs/internals/simulation.md` is the guide.
//!
//! # How a run is put together
//!
//! ```text
//!   seed ── Plan            size, tuning, kinds of fault, each fault with its time           plan, faults/draw
//!            │
//!   run ─────┼── Cluster    the machines of nodes, clients and the operator                  cluster
//!            │     └─ Machines, Host, Env: turmoil's hosts, the state that survives a crash,
//!            │                 and the production node's seams on top of them                kontiki-testing
//!            ├── Faults     started and ended on schedule: links, machines, disks, clocks    faults
//!            ├── Pressure   imposes small budgets, and counts how often they are reached     budgets
//!            ├── Workload   production clients and their recorded history                    workload
//!            ├── Watch      checks the invariants inside the nodes every few steps           watch, shapes, invariants
//!            └── checkers   kontiki-checker on the history                                   judge
//!   Report   event log, named situations, failures                                           run, situations
//! ```
//!
//! A run has these phases:
//!
//! 1. The cluster *starts* without faults.
//! 2. In the *safety* phase, clients work while faults are injected.
//! 3. At the *heal*, all faults end, and every partition must serve again within
//!    [`plan::SERVE_WITHIN_MS`].
//! 4. The clients stop, and the operator *reads* every key.
//! 5. The replicas must *converge* within [`plan::CONVERGE_WITHIN_MS`], and the checkers give the
//!    verdict.
//! 6. The idle cluster may then suffer an [`outage`] that is never healed.
//!
//! # What makes it deterministic
//!
//! Each run has one process and one thread. turmoil drives the hosts. Storage runs inline on the
//! host's tasks and sleeps for the simulated duration of its work ([`mod@env`]). All randomness
//! derives from the seed. That includes the entropy and clocks of libraries, because the binary
//! replaces libc's `getrandom`, `getentropy` and `clock_gettime` for the simulation thread
//! ([`kontiki_testing::interpose`]). Use the binary, since a run inside a test harness is not
//! exactly reproducible.
//!
//! # To plant a bug
//!
//! Change production code, build, and run `sim sweep --seeds 200`. It stops at the first seed that
//! fails, and prints the command that replays it. Keep the bug as a patch in `tests/sim/planted`,
//! where `tests/sim/planted/run` tests it.
//!
//! **Invariant:** nothing here depends on a real clock, real entropy, the iteration order of a hash
//! map, or a memory address.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "test code: the other half of the seams, and a program that reads its command line \
              and starts itself"
)]

pub mod budgets;
pub mod cluster;
mod converge;
pub mod deploy;
pub mod faults;
pub mod founding;
pub mod invariants;
pub mod judge;
pub mod large;
pub mod network;
pub mod outage;
pub mod plan;
pub mod run;
pub mod shapes;
pub mod situations;
pub mod watch;
pub mod workload;

pub use kontiki_testing::{clock, dice, env, host, story};
