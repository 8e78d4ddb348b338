//! Chaos testing in the style of Jepsen (Kingsbury, jepsen.io). A run injects real faults into a
//! cluster of `kontiki server` processes while clients record their calls, then checks the history
//! and writes a report. The simulator (`tests/sim`) checks the same guarantees of the same code,
//! but without RocksDB, the kernel, fsync or sockets. `docs/internals/chaos.md` describes how
//! faults are injected and what they cover.
//!
//! ```text
//!   room         a sandbox of kernel namespaces around the whole run: nothing created inside
//!                outlives it
//!   cluster      machines (network namespaces) on a virtual network; nodes (processes) with disks
//!                (ext4 in a file)
//!   links        network faults, applied by the virtual network (wire) or, without namespaces, by
//!                a proxy for each node
//!   nemesis      draw: derives faults from a seed ── act, operator: inject and heal them
//!   reshaper     splits and merges partitions, concurrently with all faults
//!   workload     callers that use the public client ── record ── history
//!   scenarios    the simulator's clients of watches, leases, locks, queues, namespaces and etcd's
//!                API, and a backup job
//!   judge        the checkers of kontiki-checker, and counts of lost writes, duplicate writes and
//!                stale reads
//!   report       one HTML file, next to history.jsonl, history.edn, run.json and the nodes' logs
//! ```
//!
//! A seed determines the plan: the faults, their times, sizes and possible targets, and the
//! callers' choices. The kernel and the machine determine the rest, so a run can be repeated but
//! not replayed exactly.
//!
//! **Invariant:** the verdict depends only on what clients observed, on whether a process exited
//! unexpectedly or panicked, and on the metric that counts follower reads. It never depends on a
//! node's internal state or data files.
#![cfg(target_os = "linux")]
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test program: it starts processes, reads files and uses clocks; it is the outside \
              world of the product"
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
pub mod scenarios;
pub mod starvation;
pub mod wire;
pub mod workload;
