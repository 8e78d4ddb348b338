//! What the end-to-end tests and the demo are made of: real `kontiki server` processes on loopback, clients that write while those
//! are killed, the record of what the clients saw, and the checks that hold the record against what the store has in the end.
//!
//! ```text
//!   processes ── program ── ports        real processes: start, SIGKILL, SIGTERM, restart, wait until ready
//!        │
//!   workload ─── history ─── checks      clients write; every call is recorded; pure functions judge the record
//!      load                              the same for most tests: three partitions, judged at the end
//!      bulk ── installation              large values, and the steps by which a snapshot of them is installed
//!   progress ── catalogue                who leads and how far each node is; real documents to store
//!   small_disk ── skip                   a file system that can be filled; tests that this machine cannot run
//! ```
//!
//! **Invariant:** a check is a function from data to a list of violations, and has been seen to find one (its own tests feed it
//! bad records): a check that cannot fail proves nothing.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests start processes, read files and use clocks: they are the outside world of the product"
)]

pub mod abandoned;
pub mod bulk;
pub mod catalogue;
pub mod checks;
#[cfg(doctest)]
mod documents;
pub mod history;
pub mod installation;
pub mod load;
pub mod ports;
pub mod processes;
pub mod program;
pub mod progress;
pub mod skip;
pub mod small_disk;
pub mod workload;
