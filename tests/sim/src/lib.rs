//! The simulator: a whole cluster of production code on one thread, from one seed, over simulated network, disks and
//! clocks. Faults are drawn from the seed, clients record histories for the judges, and invariants check the nodes from
//! inside. `docs/contributing/simulation.md` is the guide.
//!
//! # How a run is put together
//!
//! ```text
//!   seed ── Plan            size, tuning, kinds of fault, each fault with its time           plan, faults/draw
//!            │
//!   run ─────┼── Cluster    machines with nodes, with clients, and the operator's            cluster
//!            │     └─ Machines, Host, Env: hosts of turmoil, what a machine keeps when its process
//!            │                 dies, the production node's seams over all that                kontiki-testing
//!            ├── Faults     begun and ended on time; links, machines, disks, clocks          faults
//!            ├── Workload   clients (the production client) and their record                 workload
//!            ├── Watch      the invariants, every few steps, from inside the nodes           watch, shapes, invariants
//!            └── judges     kontiki-checker on the history                                   judge
//!   Report   story, figures, failures                                                        run
//! ```
//!
//! A run has these phases: the cluster *starts* undisturbed; in the *safety* phase clients work while faults come and
//! go; at the *heal* everything is repaired, and every partition must serve again within [`plan::SERVE_WITHIN_MS`];
//! then the clients stop, the operator *reads* every key, the replicas must *converge* within
//! [`plan::CONVERGE_WITHIN_MS`], and the judges give the verdict.
//!
//! # What makes it deterministic
//!
//! Each run has one process and one thread. turmoil drives the hosts; storage runs inline on the host's tasks and
//! sleeps for the time of its work ([`mod@env`]). Everything random derives from the seed. That includes the entropy
//! and clocks of libraries: the binary replaces libc's `getrandom`, `getentropy` and `clock_gettime` for the thread of
//! the simulation ([`kontiki_testing::interpose`]). So use the binary: a run inside a test harness does not repeat
//! exactly.
//!
//! # To plant a bug
//!
//! Change production code, build, and run `sim sweep --seeds 200`: it stops at the first seed that fails, and prints
//! the command that replays it. Keep the bug as a patch in `tests/planted`, which `make planted` tries.
//!
//! **Invariant:** nothing here decides by a real clock, by entropy, by the order of a hash map or by an address in
//! memory.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "test code: the other half of the seams, and a program that reads its command line and starts itself"
)]

pub mod cluster;
mod converge;
pub mod faults;
pub mod invariants;
pub mod judge;
pub mod plan;
pub mod run;
pub mod shapes;
pub mod watch;
pub mod workload;

pub use kontiki_testing::{clock, dice, env, host, story};
