//! Measures Kontiki from outside, with real server processes, sockets and disks, and only through
//! the public API.
//!
//! ```text
//!   compare      three servers against etcd, ZooKeeper or another build, alternately; with targets
//!   in_process   one embedded node against RocksDB, SQLite, redb and fjall
//!   size         millions of keys against etcd, and gigabytes under a memory budget
//!   txn          transactions against etcd
//!   ledger       pgbench's transfer on three embedded nodes, against PostgreSQL
//!   everyday     calls on keys, tables, locks and queues, against PostgreSQL
//!   page         one request at a time, such as a page of 81 small reads, against PostgreSQL
//!   watch        watchers, leases and locks against etcd
//!     │
//!     ├── harness                        the programs, the directory and the progress of a run
//!     ├── rounds                         the loop over rounds and turns; medians and ratios
//!     ├── load                           callers in closed and open loops: latency, throughput
//!     │     operation, keys, workload    their calls, keys and values
//!     │     connection                   the called system: client library, plain gRPC, etcd
//!     ├── cluster                        three nodes on loopback, and their leader
//!     │     processes, etcd, zookeeper   how each system is started (children)
//!     ├── postgres                       a primary and two standbys, called by pgbench
//!     ├── floor                          the minimum cost of a replicated put on this machine
//!     ├── usage, disk, machine           /proc/PID of every server; the time of an fdatasync on the data's disk
//!     ├── slow_sync                      a slower disk, for all systems alike
//!     └── figure                         a figure and its limit
//! ```
//!
//! **Invariant:** no figure is asserted, because people learn to ignore a benchmark that fails on a
//! busy machine.
//!
//! **Invariant:** every wait has a time limit, and every child is killed through its own handle,
//! however the run ends.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a program that starts servers, reads /proc and measures the machine; no library code \
              lives here"
)]

pub mod children;
pub mod cluster;
pub mod compare;
pub mod connection;
pub mod disk;
mod distribution;
pub mod etcd;
pub mod everyday;
pub mod failure;
pub mod figure;
pub mod floor;
pub mod harness;
pub mod in_process;
pub mod keys;
pub mod leaders;
pub mod ledger;
pub mod load;
pub mod machine;
pub mod operation;
pub mod page;
pub mod postgres;
pub mod processes;
pub mod rounds;
pub mod size;
pub mod slow_sync;
pub mod txn;
pub mod usage;
pub mod watch;
pub mod workload;
pub mod zookeeper;

pub use failure::Failure;
pub use harness::Harness;

/// The result of a step that meets errors of many types.
type Outcome<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;
