//! Expires leases and keys with a TTL in the partitions that this node leads
//! (`docs/internals/design/leases.md`).
//!
//! **Invariant:** nothing here decides that something has expired. The state machine decides that
//! when it applies the log entry, from the lease clock's timestamp in the entry.

pub(crate) mod expiry_loop;
mod jobs;
