//! History checkers: pure functions from what clients observed to a verdict. The simulator, the
//! chaos harness and the end-to-end tests share them.
//!
//! ```text
//!   history ── json, edn        the calls, their times and their results; also exported for other checkers
//!      │  └─── timeline         the same as text that people can read and write
//!      ├─ linear ── model       linearizability, one object at a time, by a search over sequential specifications
//!      │    └───── explain      a minimal part of the history that shows the violation
//!      ├─ cut                   whether a snapshot of many keys is a consistent cut by version
//!      ├─ serial                strict serializability of list-append transactions, by dependency cycles
//!      ├─ session               read your writes, monotonic reads, monotonic writes
//!      ├─ causal                whether each write's version exceeds all that its caller has seen
//!      ├─ age                   whether stale reads respect their bounds
//!      └─ availability          the longest outage, and the recovery time after a fault
//!   watch                       whether each watch delivers every write once, with a true age
//!   expiry                      whether leases and keys with a TTL expire on time, and never early
//!   turns                       whether a lock has one holder, and a queue completes each job once
//!                               and in order
//! ```
//!
//! **Invariant:** this crate uses no other Kontiki crate, so that it cannot share a bug with the
//! code that it checks.
//!
//! **Invariant:** it uses no clock, randomness or files, so the same history always gives the same
//! verdict and text.
//!
//! **Invariant:** "undecided" is a separate verdict. A history that a checker gave up on or could
//! not read never passes.

pub mod age;
pub mod availability;
pub mod causal;
pub mod cut;
pub mod expiry;
pub mod explain;
pub mod history;
pub mod linear;
pub mod model;
pub mod serial;
pub mod session;
pub mod timeline;
pub mod turns;
pub mod watch;
