//! What a replica is on disk and how a command changes it; synchronous and deterministic.
//!
//! ```text
//!   machine ─ sessions ─ system      a log entry becomes records, replies, effects; reads at a version
//!   locks                            what transactions hold between their steps
//!   ends                             led time, leases, timed keys
//!   size ─ mvcc                      the live bytes of a range; versions of keys
//!   engine (RocksDB | memory)        an ordered map with atomic batches and a flush barrier
//!   record ─ schema                  one version of a key; every key on disk
//!   log ─ disk                       one raft log for all groups of a node, in recycled segments; the files under it
//! ```
//!
//! **Invariant:** no tokio, clock, randomness, thread or network in this crate.

pub mod disk;
pub mod ends;
pub mod engine;
pub mod locks;
pub mod log;
pub mod machine;
pub mod mvcc;
pub mod open_files;
mod pinned;
mod record;
pub mod schema;
pub mod sessions;
pub mod size;
pub mod system;
