//! Ends leases and timed keys in the partitions that this node leads (`docs/design/leases.md`).
//!
//! **Invariant:** nothing here decides that something is over. Apply does, by the led time of the entry.

mod jobs;
pub(crate) mod keeper;
