//! Drives the two-phase commit (`docs/internals/design/transactions.md`).
//!
//! ```text
//!   coordinator   on the anchor's leader, one task for each commit: Prepare, Commit or Abort,
//!                 Resolve
//!   resolver      one loop on each node: finishes abandoned transactions, and deletes decisions
//!   steps         sends steps to the leaders of partitions
//! ```
//!
//! **Invariant:** a lock is released only according to the decision of the anchor's partition. The
//! anchor is the smallest key that the transaction writes or, if it has no operations, the smallest
//! key that it reads.

pub(crate) mod coordinator;
pub(crate) mod resolver;
mod steps;
