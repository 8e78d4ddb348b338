//! Drives the two-phase commit (`docs/design/transactions.md`).
//!
//! ```text
//!   coordinator   on the anchor's leader, one task for each commit: Prepare, Commit or Abort, Resolve
//!   keeper        one loop on each node: finishes what coordinators have left, and forgets decisions
//!   steps         sends steps to the leaders of partitions
//! ```
//!
//! **Invariant:** a lock is released only with what the anchor has answered.

pub(crate) mod coordinator;
pub(crate) mod keeper;
mod steps;
