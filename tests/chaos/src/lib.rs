//! Chaos: a cluster of real `kontiki server` processes, clients that record their calls, real faults, judges, and a
//! report for people, in the manner of Jepsen (Kingsbury, jepsen.io). The simulator (`tests/sim`) checks the same
//! promises of the same code, but has no RocksDB, kernel, fsync or sockets. `docs/contributing/chaos.md` says how
//! faults are made, and what they cover.
//!
//! ```text
//!   room         kernel namespaces around the whole run: nothing made inside outlives it
//!   cluster      machines (a network namespace each) on one wire; nodes (processes) with disks (ext4 in a file)
//!   links        faults between machines: applied by the wire or, without namespaces, by a proxy before each node
//!   nemesis      draw: from a seed to faults ── act, operator: begin and end them
//!   reshaper     splits and merges partitions, beside all faults
//!   workload     callers with the public client ── record ── history
//!   witness      watchers, holders of leases and of a lock, tenants, clients of etcd and a backup job, which judge as they go
//!   judge        the checkers of kontiki-checker, and counts of lost, doubled and stale answers
//!   report       one HTML file; history.jsonl, history.edn, run.json and the nodes' logs beside it
//! ```
//!
//! A seed decides the plan: faults, their times, sizes and possible targets, and the callers' choices. Kernel and
//! machine decide the rest. So a run can be repeated, not replayed.
//!
//! **Invariant:** the verdict uses only what clients saw, and whether a process ended by itself or panicked. The
//! harness never looks into a node or its files to judge it.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test program: it starts processes, reads files and uses clocks; it is the outside world of the product"
)]

pub mod cluster;
pub mod dice;
pub mod disk;
pub mod judge;
pub mod kernel;
pub mod links;
pub mod machine;
pub mod nemesis;
pub mod node;
pub mod operator;
pub mod preload;
pub mod proxy;
pub mod record;
pub mod report;
pub mod reshaper;
pub mod room;
pub mod run;
pub mod wire;
pub mod witness;
pub mod workload;
