//! The storage engine: an ordered map of byte strings with atomic write batches. A node has one
//! engine, which holds the state of all its replicas.
//!
//! ```text
//!   machine ──Batch──► Engine::write      atomic, visible at once, NOT durable
//!   node ────────────► Engine::flush      the barrier: everything written before it survives a later power failure
//!   reader ◄── newest, cursor ── Engine   ordered reads; a cursor sees one consistent state
//!   sender ◄── view ── Engine             a snapshot, readable for as long as it is held
//!   receiver ─► stage ─► install          replaces whole ranges, atomically and durably
//! ```
//!
//! The engine has no write-ahead log. The Raft log serves that purpose, and a restart replays
//! whatever the engine had not flushed. A crash may therefore lose the newest batches, but only
//! whole batches: the surviving state reflects some prefix of the writes. Both engines guarantee
//! this, and `tests/crash.rs` checks it.
//!
//! **Invariant:** this trait knows nothing about partitions. All it knows about versions is which
//! of them may be dropped (`horizons`) and that they increase (`newest`). Only the `rocks` module
//! refers to RocksDB.

mod batch;
mod cache_budget;
mod deletes;
mod garbage;
mod horizons;
pub mod memory;
mod options;
mod replaced;
#[cfg(feature = "rocksdb")]
pub mod rocks;
pub(crate) mod sampler;
mod stage;
mod tombstones;

use std::sync::Arc;

use bytes::Bytes;
use kontiki_types::Fault;

pub use crate::disk::{CallAges, CallSlot};
pub use batch::{Batch, Change};
pub use cache_budget::{Cache, CacheBudget};
pub use garbage::{Garbage, Part};
pub use horizons::Horizons;
pub use memory::MemoryEngine;
pub use options::RocksOptions;
#[cfg(feature = "rocksdb")]
pub use rocks::RocksEngine;
pub use tombstones::Sweep;
pub(crate) use tombstones::Tally;

/// An ordered map of non-empty byte keys to byte values.
pub trait Engine: Send + Sync + 'static {
    /// Applies a batch atomically and in order, so the last change to a key wins. The batch is
    /// visible to every read that starts after this returns, but is not durable before
    /// [`Engine::flush`]. Blocks during a write stall, which can last as long as the disk is slow.
    fn write(&self, batch: &Batch) -> Result<(), Fault>;

    /// Like [`Engine::write`], for a thread that must not block. During a write stall it writes
    /// nothing and returns `false`.
    fn write_now(&self, batch: &Batch) -> Result<bool, Fault> {
        self.write(batch).map(|()| true)
    }

    /// Makes everything written before the call durable. Blocks; call it where blocking is allowed.
    fn flush(&self) -> Result<(), Fault>;

    /// Reports whether the engine accepts writes. Call it after a write has failed. Blocks.
    fn health(&self) -> Health {
        Health::Well
    }

    /// Closes the database and reopens it. Like a power failure, this loses exactly the unflushed
    /// writes. Everything that may have seen those writes must be dropped first: state machines,
    /// readers, views and stages. If reopening fails, every other call fails until a later
    /// reopening succeeds. Blocks.
    fn reopen(&self) -> Result<(), Fault> {
        Ok(())
    }

    /// Returns whether a fault of this engine means that its files are damaged, so that only
    /// [`Engine::reset`] helps.
    fn is_damage(&self, _fault: &Fault) -> bool {
        false
    }

    /// Returns the first such fault that any read or write has met since the engine was created or
    /// reset. Does not block.
    fn damage(&self) -> Option<Fault> {
        None
    }

    /// Replaces all files, atomically and durably, with new ones that hold only `records`. The
    /// conditions of [`Engine::reopen`] apply. Blocks.
    fn reset(&self, _records: &[(Bytes, Bytes)], damage: &Fault) -> Result<(), Fault> {
        Err(damage.clone())
    }

    /// Frees part of the disk space of the table files that compactions have made obsolete, and
    /// returns whether more can be freed now. Call it periodically, with pauses that leave disk
    /// bandwidth to the Raft log. Blocks.
    fn free_obsolete(&self) -> Result<bool, Fault> {
        Ok(false)
    }

    /// Returns a read-only handle on the same data for threads that must not block. On that handle,
    /// a read that would need the disk fails instead. Returns `None` if the engine cannot guarantee
    /// that.
    fn cached(&self) -> Option<&dyn Engine> {
        None
    }

    /// Returns the reads in progress that may wait for the disk, if the engine tracks them.
    fn disk_reads(&self) -> Option<&CallAges> {
        None
    }

    /// Returns the calls to [`Engine::write_now`] in progress, if the engine tracks them.
    fn writes(&self) -> Option<&CallAges> {
        None
    }

    /// Returns a number that changes whenever the engine has written more to disk. Returns `None`
    /// unless the engine is flushing, or is stalling writes for a compaction or for the ingestion
    /// of staged tables. Blocks.
    fn flush_progress(&self) -> Option<u64> {
        None
    }

    /// Returns how many table files the engine may keep open, if it has more than that. Does not
    /// block.
    fn exceeded_open_tables(&self) -> Option<u32> {
        None
    }

    /// Writes, syncs and reads a small file next to the data. Returns once the disk has responded,
    /// even with an error.
    fn probe_disk(&self) {}

    /// The value of a key.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fault>;

    /// The MVCC point read, which finds a key's newest version at or below a given version. `from`
    /// is the key of a data record. Returns the first record at or after `from` with the same key
    /// prefix (`schema::data_prefix`). The engine may assume that later writes to a key have higher
    /// versions.
    fn newest(&self, from: &[u8]) -> Result<Option<(Bytes, Bytes)>, Fault>;

    /// Returns a cursor over `[from, to)` that sees the current state and no later writes. An empty
    /// `to` means no upper bound.
    fn cursor<'a>(&'a self, from: &[u8], to: &[u8]) -> Result<Box<dyn Cursor + 'a>, Fault>;

    /// Returns a snapshot of the current state, unaffected by later writes, installations of staged
    /// rows, and compactions. While it is held, overwritten data stays on disk, so drop it as soon
    /// as possible.
    fn view(&self) -> Arc<dyn View>;

    /// Creates an empty staging area for rows that will replace whole ranges. It occupies space on
    /// the same disk, separate from the data, until it is installed or dropped.
    fn stage(&self) -> Result<Box<dyn Stage>, Fault>;

    /// Like [`Engine::stage`], for filling empty ranges while the node is stopped. The rows are
    /// stored in their final form, at the full speed of the disk. Rows that a range already holds
    /// may or may not be removed.
    fn stage_for_load(&self) -> Result<Box<dyn Stage>, Fault> {
        self.stage()
    }

    /// Returns the garbage collection (GC) horizons, which determine the versions that a compaction
    /// may drop.
    fn horizons(&self) -> &Horizons;

    /// Returns the memory budget that the row caches of all replicas in this engine share.
    fn cache_budget(&self) -> &Arc<CacheBudget>;

    /// Divides `[from, to)` into consecutive parts of about `part_bytes` on disk each, for work
    /// that must proceed incrementally. Returns at least one part. Sizes are estimated from
    /// metadata, without reading the data.
    fn parts(&self, from: &[u8], to: &[u8], part_bytes: u64) -> Result<Vec<Part>, Fault>;

    /// Returns the bytes that `[from, to)` occupies in table (SST) files, accurate to one block per
    /// table. Reads only the tables' indexes. An empty `to` does not mean unbounded here. Returns 0
    /// for an in-memory engine.
    fn table_bytes(&self, _from: &[u8], _to: &[u8]) -> Result<u64, Fault> {
        Ok(0)
    }

    /// Returns the approximate bytes that `[from, to)` occupies on disk, including old versions. An
    /// empty `to` does not mean unbounded here.
    fn stored_bytes(&self, from: &[u8], to: &[u8]) -> Result<u64, Fault> {
        Ok(self.parts(from, to, u64::MAX)?.iter().map(|part| part.bytes).sum())
    }

    /// Like [`Engine::cursor`], but sees only the records that are held in memory, which
    /// [`Engine::table_bytes`] does not count.
    fn memory_cursor<'a>(&'a self, from: &[u8], to: &[u8]) -> Result<Box<dyn Cursor + 'a>, Fault> {
        self.cursor(from, to)
    }

    /// Flushes, then compacts `[from, to)` to reclaim the space of overwritten and deleted records,
    /// as far as the GC horizons allow. Reads at or above the horizons are unaffected. Blocks for
    /// as long as it takes to rewrite the range, while other calls proceed concurrently. An empty
    /// bound means unbounded.
    ///
    /// Tables that an automatic compaction writes meanwhile are skipped, and may keep some garbage.
    fn compact(&self, from: &[u8], to: &[u8]) -> Result<(), Fault>;

    /// Returns the engine's statistics. Cheap enough to call every second, but may block while the
    /// disk hangs.
    fn stats(&self) -> EngineStats;
}

/// A snapshot of an engine. It borrows nothing, so it can be moved and kept. The database is closed
/// only after its last view is dropped.
pub trait View: Send + Sync {
    /// The value of a key.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fault>;

    /// A cursor over `[from, to)`. An empty `to` means no upper bound.
    fn cursor<'a>(&'a self, from: &[u8], to: &[u8]) -> Result<Box<dyn Cursor + 'a>, Fault>;
}

/// A staging area for rows that will replace the entire contents of some ranges. The rows are
/// written separately from the data, so the engine is unaffected until [`Stage::install`] replaces
/// all ranges atomically. A stage that is dropped, or lost in a crash, leaves nothing behind.
///
/// Ranges may be added in any order but must not overlap. Within a range, rows must be added in key
/// order. Breaking these rules is a fault, and after any fault the stage is unusable.
pub trait Stage: Send {
    /// Starts staging the key range `[from, to)`. After installation, the range holds exactly the
    /// rows that were put between this call and the next call of `replace`. Consecutive ranges may
    /// be arbitrarily small.
    fn replace(&mut self, from: &[u8], to: &[u8]) -> Result<(), Fault>;

    /// Adds a row to the current range.
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), Fault>;

    /// Writes out the rows that are still buffered in memory, if any. To continue the current range
    /// afterwards, call [`Stage::replace`] again.
    fn seal(&mut self) -> Result<(), Fault> {
        Ok(())
    }

    /// Replaces all ranges atomically. After an error or a power failure, none is replaced. On
    /// success the result is durable, as are all earlier writes. Existing views and cursors do not
    /// see the change.
    fn install(self: Box<Self>) -> Result<(), Fault>;
}

/// A position in a consistent snapshot. A new cursor is unpositioned, so seek first. A cursor pins
/// the data that it sees, so hold it for one page, not for a whole scan.
pub trait Cursor {
    /// Moves to the first record at or after `key`.
    fn seek(&mut self, key: &[u8]) -> Result<(), Fault>;
    /// Moves to the last record at or before `key`.
    fn seek_for_prev(&mut self, key: &[u8]) -> Result<(), Fault>;
    /// Moves to the next record. Does nothing if the cursor is not on a record.
    fn next(&mut self) -> Result<(), Fault>;
    /// Moves to the previous record. Does nothing if the cursor is not on a record.
    fn prev(&mut self) -> Result<(), Fault>;
    /// Returns whether the cursor is on a record.
    fn valid(&self) -> bool;
    /// Returns the current key, or an empty slice if the cursor is not on a record.
    fn key(&self) -> &[u8];
    /// Returns the current value, or an empty slice if the cursor is not on a record.
    fn value(&self) -> &[u8];
}

/// Whether an engine accepts writes.
#[derive(Clone, Debug)]
pub enum Health {
    /// The engine accepts writes.
    Well,
    /// The engine rejects writes with this fault, because its disk is full or failing.
    Ill(Fault),
    /// The engine rejects writes because of this fault, and will not recover by itself although the
    /// disk works again. See [`Engine::reopen`].
    Stuck(Fault),
}

/// Statistics of an engine, for metrics, admission control and the flush loop.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EngineStats {
    /// The estimated number of records. Every version of a key counts.
    pub records_estimate: u64,
    /// Bytes on disk (in memory, for the memory engine).
    pub data_bytes: u64,
    /// The estimated unflushed bytes, which a restart would have to replay.
    pub unflushed_bytes: u64,
    /// Bytes that compaction still has to rewrite.
    pub compaction_debt_bytes: u64,
    /// Whether the engine is currently stalling or rejecting writes.
    pub stalled: bool,
}
