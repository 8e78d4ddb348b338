//! Building blocks for the end-to-end tests and the demo: real `kontiki server` processes on
//! loopback, clients that write while the servers are killed, the history of the clients' calls,
//! and checkers that compare it with the store's final state.
//!
//! ```text
//!   processes ── program ── ports        real processes: start, SIGKILL, SIGTERM, restart, wait until ready
//!        │
//!   callers ──── checks                  clients run `kontiki-workload`; `kontiki-checker` checks their history
//!      load                              the standard workload of most tests: three partitions,
//!                                        checked at the end
//!      bulk ── installation              large values, and the steps by which a snapshot of them is installed
//!   progress ── catalogue                leaders and replication progress; real documents to store
//!   small_disk ── skip                   a file system that can be filled; tests that this machine cannot run
//! ```
//!
//! **Invariant:** every check is a function from data to a list of violations, and its own tests
//! feed it bad histories to show that it can fail. A check that cannot fail proves nothing.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests start processes, read files and use clocks: they are the outside world of the \
              product"
)]

pub mod abandoned;
pub mod bulk;
pub mod callers;
pub mod catalogue;
pub mod checks;
#[cfg(doctest)]
mod documents;
pub mod installation;
pub mod load;
pub mod processes;
pub mod program;
pub mod progress;
pub mod skip;
pub mod small_disk;

pub use kontiki_launcher::ports;
