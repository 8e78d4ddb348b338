//! The on-disk engine: RocksDB with one column family and no write-ahead log. No other folder
//! refers to RocksDB.
//!
//! - *One column family.* Without a write-ahead log, only a single column family recovers from a
//!   crash to a prefix of its writes. When the applied log position was kept in a separate column
//!   family, it disagreed with the data in 120 of 120 measured recoveries after `kill -9`.
//! - *No write-ahead log.* The Raft log serves that purpose. It may be purged up to the point that
//!   [`RocksEngine::flush`] has made durable.
//! - *A prefix bloom filter.* All versions of a key share one filter entry, so a point read at a
//!   version touches one data block, and a read of an absent key usually none.
//!
//! The `errors` module converts errors to faults. It recognises a full disk, and maps corruption to
//! `Fault::Corrupt`.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this folder is the seam to the disk for the state machine, and no simulation runs it"
)]

mod errors;
mod filter;
mod headroom;
mod health;
mod info_log;
mod iterator_pool;
mod level0;
mod open_tables;
mod options;
mod pace;
mod priority;
mod range_tombstones;
mod reset;
mod stage;
mod throttle;
mod throttled_deletion;
mod tuning;
mod view;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kontiki_types::Fault;
use parking_lot::{Mutex, RwLock};
use rocksdb::{
    BottommostLevelCompaction, CompactOptions, DB, ErrorKind, FlushOptions, WriteBatch,
    WriteOptions,
};

use self::errors::fault;
use self::headroom::Headroom;
use self::info_log::InfoLog;
use self::iterator_pool::IteratorPool;
use self::level0::Level0;
use self::open_tables::OpenTables;
use self::pace::Pace;
use self::priority::Priority;
use self::range_tombstones::RangeTombstones;
use self::stage::RocksStage;
use self::throttle::Throttle;
use self::throttled_deletion::ThrottledDeletion;
use self::view::{ClosedView, RocksView, StoreCursor};
pub use super::RocksOptions;
use super::{
    Batch, CacheBudget, CallAges, Change, Cursor, Engine, EngineStats, Health, Horizons, Part,
    Stage, View, garbage, tombstones,
};

/// How often and how many times to poll for running calls to finish before the database is closed.
/// The total wait is long because a running call may be a manual compaction, which takes seconds.
const POLL_EVERY: Duration = Duration::from_millis(10);
const POLLS_MAX: u32 = 1000;
/// How many times to poll for views and cursors to be dropped. While one exists, the database
/// cannot be opened again.
const VIEW_POLLS_MAX: u32 = 100;

/// An `Engine` backed by RocksDB, with one column family and no write-ahead log.
pub struct RocksEngine {
    path: PathBuf,
    options: RocksOptions,
    /// The open database, or the reason why it is closed.
    store: Arc<RwLock<Result<Arc<Store>, Fault>>>,
    horizons: Arc<Horizons>,
    damage: Damage,
    /// The number of staging areas created so far.
    stages: AtomicU64,
    cache_budget: Arc<CacheBudget>,
    disk_reads: CallAges,
    writes: CallAges,
    /// A second handle on the same database that reads only memtables and the block cache. `None`
    /// within that second handle.
    cached: Option<Box<Self>>,
}

/// The first checksum failure in the database's files. It is kept when the database is reopened.
type Damage = Arc<Mutex<Option<Fault>>>;

/// The open database, shared with its views and staging areas. It is closed when the last reference
/// is dropped.
struct Store {
    /// Gradually deletes the table files that compactions have made obsolete. It is dropped first,
    /// while the database is locked.
    deletion: ThrottledDeletion,
    /// Each pooled iterator keeps the database open.
    iterators: IteratorPool,
    db: Arc<DB>,
    path: PathBuf,
    write_options: WriteOptions,
    /// Options of writes that fail instead of waiting.
    write_now_options: WriteOptions,
    horizons: Arc<Horizons>,
    damage: Damage,
    /// The size of a full memtable, in bytes.
    memtable_bytes: u64,
    /// The number of threads for flushes and compactions.
    background_jobs: u32,
    /// The compaction throttle.
    pace: Arc<Pace>,
    throttle: Throttle,
    info_log: InfoLog,
    level0: Level0,
    priority: Priority,
    headroom: Headroom,
    open_tables: OpenTables,
    range_tombstones: RangeTombstones,
}

impl std::fmt::Debug for RocksEngine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RocksEngine").field("path", &self.path).finish_non_exhaustive()
    }
}

impl RocksEngine {
    /// Opens the engine in a dedicated directory, and creates the database if the directory is
    /// empty or missing. Returns a fault if the directory is in use by another process, unreadable
    /// or corrupt.
    pub fn open(path: &Path, options: RocksOptions) -> Result<Arc<Self>, Fault> {
        let horizons = Arc::default();
        let damage = Damage::new(Mutex::new(reset::remembered(path)));
        let store = Arc::new(RwLock::new(Ok(Store::open(path, &options, &horizons, &damage)?)));
        let cache_budget = Arc::default();
        let handle = |cached| Self {
            path: path.to_owned(),
            options: options.clone(),
            store: Arc::clone(&store),
            horizons: Arc::clone(&horizons),
            damage: Arc::clone(&damage),
            stages: AtomicU64::new(0),
            cache_budget: Arc::clone(&cache_budget),
            disk_reads: CallAges::default(),
            writes: CallAges::default(),
            cached,
        };
        Ok(Arc::new(handle(Some(Box::new(handle(None))))))
    }

    fn may_read_disk(&self) -> bool {
        self.cached.is_some()
    }

    /// Runs `work` on the open database, or returns the reason why it is closed.
    fn with<T>(&self, work: impl FnOnce(&Arc<Store>) -> Result<T, Fault>) -> Result<T, Fault> {
        self.store.read().as_ref().map_err(Clone::clone).and_then(work)
    }

    /// Waits until no call uses the database, then replaces it with another one or with the reason
    /// why it is closed.
    fn replace(&self, by: Result<Arc<Store>, Fault>) -> Result<(), Fault> {
        // Waiting for the lock would hold up calls that begin meanwhile.
        for _ in 0..POLLS_MAX {
            if let Some(mut store) = self.store.try_write() {
                let before = std::mem::replace(&mut *store, by);
                drop(store);
                for _ in (0..VIEW_POLLS_MAX)
                    .take_while(|_| before.as_ref().is_ok_and(|old| Arc::strong_count(old) > 1))
                {
                    std::thread::sleep(POLL_EVERY);
                }
                // Close the old database after releasing the lock, because closing can take
                // arbitrarily long on a slow disk.
                drop(before);
                return Ok(());
            }
            std::thread::sleep(POLL_EVERY);
        }
        Err(Fault::io(
            format!("closing the data in {}", self.path.display()),
            io::Error::other("it is still in use"),
        ))
    }

    #[cfg(test)]
    fn store(&self) -> Arc<Store> {
        self.with(|store| Ok(Arc::clone(store))).expect("it is open")
    }
}

impl Store {
    fn open(
        path: &Path,
        options: &RocksOptions,
        horizons: &Arc<Horizons>,
        damage: &Damage,
    ) -> Result<Arc<Self>, Fault> {
        let action = || format!("opening the data in {}", path.display());
        let memtable_bytes = options.memtable_bytes as u64;
        let throttle = Throttle::new(options::compaction_threads(options));
        let background_jobs = options.background_jobs_max;
        let open_tables = OpenTables::new(open_tables::limit(options));
        let mut options =
            options::database_in(path, options).map_err(|error| fault(action(), path, error))?;
        if reset::complete(path, &options)? {
            *damage.lock() = None;
        }

        // A compaction that meets the damage stops all writes, and the node's replicas may be
        // needed for a majority until they have been replaced.
        options.set_disable_auto_compactions(damage.lock().is_some());
        refuse_headless(path)?;
        let horizons = Arc::clone(horizons);
        let pace = Arc::new(Pace::in_process());
        options.set_compaction_filter_factory(filter::Filters {
            horizons: Arc::clone(&horizons),
            pace: Arc::clone(&pace),
        });

        let info_log = InfoLog::attach(path, &mut options);
        let db = DB::open(&options, path).map_err(|error| fault(action(), path, error))?;
        stage::clear(path)?;

        let deletion = ThrottledDeletion::open(path)?;
        let mut write_options = WriteOptions::default();
        let mut write_now_options = WriteOptions::default();
        write_options.disable_wal(true);
        write_now_options.disable_wal(true);
        write_now_options.set_no_slowdown(true);

        let iterators = IteratorPool::default();
        let level0 = Level0::of(&db);
        let store = Arc::new(Self {
            iterators,
            db: Arc::new(db),
            path: path.to_owned(),
            write_options,
            write_now_options,
            horizons,
            damage: Arc::clone(damage),
            memtable_bytes,
            pace,
            throttle,
            deletion,
            info_log,
            level0,
            priority: Priority::default(),
            headroom: Headroom::default(),
            background_jobs,
            open_tables,
            range_tombstones: RangeTombstones::default(),
        });

        store.measure_headroom();
        store.set_pace();
        Ok(store)
    }

    fn flush(&self) -> Result<(), Fault> {
        let mut options = FlushOptions::default();
        options.set_wait(true);
        let announced = self.horizons.flushing();
        if !self.is_flushed() {
            // Do not attempt a flush after a background error, because that would delay the
            // recovery. RocksDB recovers only while no flush is in progress, and a rejected flush
            // counts as in progress for a second.
            if let Some(fault) = self.refusal() {
                return Err(fault);
            }
            // Update the compaction throttle first, because the flush waits for a compaction if
            // level 0 has many tables.
            self.set_pace();
            self.db
                .flush_opt(&options)
                .map_err(|error| self.fault("flushing the memtables", error))?;
        }
        self.reach_medium()?;
        self.horizons.flushed(announced);
        Ok(())
    }

    /// Ensures that the data RocksDB has synced is on stable storage, before the Raft log is
    /// trimmed. On macOS, RocksDB does this itself only if compiled with `HAVE_FULLFSYNC`, which
    /// depends on the application's build.
    fn reach_medium(&self) -> Result<(), Fault> {
        let flushed = crate::disk::flush_drive_cache(&self.path);
        flushed.map_err(|error| Fault::io(format!("syncing {}", self.path.display()), error))
    }

    /// Returns whether all writes are in table files. RocksDB makes even an empty flush wait until
    /// compaction has caught up, which can take ten seconds on a node that restarts right after
    /// ingesting gigabytes.
    fn is_flushed(&self) -> bool {
        // Check the active memtable first. If it becomes immutable in between, the second check
        // counts it.
        ["rocksdb.num-entries-active-mem-table", "rocksdb.num-immutable-mem-table"]
            .into_iter()
            .all(|name| matches!(self.db.property_int_value(name), Ok(Some(0))))
    }

    fn write(&self, batch: &Batch, options: &WriteOptions) -> Result<(), rocksdb::Error> {
        // Reserve room for RocksDB's framing of each change, so that the buffer is allocated only
        // once.
        let mut rocks = WriteBatch::with_capacity_bytes(batch.size_bytes() + 16 * batch.len() + 16);
        for change in batch.changes() {
            match change {
                Change::Put { key, value } => rocks.put(key, value),
                Change::Delete { key } => rocks.delete(key),
            }
        }
        self.db.write_opt(rocks, options)?;
        if self.pace.wrote(batch.size_bytes()) {
            self.set_pace();
        }
        Ok(())
    }

    /// Converts an error. All errors of an open database pass through here, so no caller can
    /// overlook damage.
    fn fault(&self, action: &str, error: rocksdb::Error) -> Fault {
        let fault = match fault(format!("{action} in {}", self.path.display()), &self.path, error) {
            Fault::Corrupt { place, detail } => {
                Fault::corrupt(place, format!("{detail}; {}", Fault::DAMAGE_ADVICE))
            }
            other => return other,
        };
        if self.damage.lock().is_none() {
            reset::remember(&self.path, &fault);
            self.damage.lock().get_or_insert_with(|| fault.clone());
        }
        fault
    }

    fn property(&self, name: &str) -> u64 {
        self.db.property_int_value(name).ok().flatten().unwrap_or(0)
    }
}

/// Rejects a directory that has table files but no `CURRENT` file. RocksDB would create a new,
/// empty database there, and silently lose the data.
fn refuse_headless(path: &Path) -> Result<(), Fault> {
    let entries = match std::fs::read_dir(path) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => {
            return Err(Fault::io(format!("reading the directory {}", path.display()), error));
        }
    };
    let mut tables = false;
    for entry in entries {
        let entry = entry.map_err(|error| {
            Fault::io(format!("reading the directory {}", path.display()), error)
        })?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name == "CURRENT" {
            return Ok(());
        }
        tables |= name.ends_with(".sst") || name.starts_with("MANIFEST-");
    }
    if !tables {
        return Ok(());
    }
    let place = path.join("CURRENT").display().to_string();
    Err(Fault::corrupt(place, "the file is missing beside existing tables"))
}

impl Engine for RocksEngine {
    fn write(&self, batch: &Batch) -> Result<(), Fault> {
        self.with(|store| {
            store.throttle.admit(batch.size_bytes());
            store
                .write(batch, &store.write_options)
                .map_err(|error| store.fault("writing a batch", error))
        })
    }

    fn write_now(&self, batch: &Batch) -> Result<bool, Fault> {
        // Track the call, because even this non-blocking write blocks while staged tables are being
        // ingested.
        let _writing = self.writes.begin();
        self.with(|store| {
            if !store.throttle.try_admit(batch.size_bytes()) {
                return Ok(false);
            }
            match store.write(batch, &store.write_now_options) {
                Ok(()) => Ok(true),
                // RocksDB also returns `Incomplete` when a background error has stopped writes. The
                // caller's fallback to the blocking write then returns that error.
                Err(error) if error.kind() == ErrorKind::Incomplete => Ok(false),
                Err(error) => Err(store.fault("writing a batch", error)),
            }
        })
    }

    fn flush(&self) -> Result<(), Fault> {
        self.with(|store| store.flush())
    }

    fn health(&self) -> Health {
        self.with(|store| Ok(store.health())).unwrap_or_else(Health::Stuck)
    }

    fn reopen(&self) -> Result<(), Fault> {
        let closed = Fault::io(
            format!("using the data in {}", self.path.display()),
            io::Error::other("it is being opened again"),
        );
        self.replace(Err(closed))?;
        // Some GC horizons may have been lost with the unflushed writes. Each replica announces its
        // horizon again when it is opened.
        self.horizons.clear();
        // If an engine snapshot or a staging area still holds the old database open, opening it a
        // second time fails.
        let opened = Store::open(&self.path, &self.options, &self.horizons, &self.damage);
        let failed = opened.as_ref().err().cloned();
        self.replace(opened)?;
        failed.map_or(Ok(()), Err)
    }

    fn is_damage(&self, fault: &Fault) -> bool {
        matches!(fault, Fault::Corrupt { place, .. } if *place == self.path.display().to_string())
    }

    fn damage(&self) -> Option<Fault> {
        self.damage.lock().clone()
    }

    fn reset(&self, records: &[(Bytes, Bytes)], damage: &Fault) -> Result<(), Fault> {
        reset::request(&self.path, records, damage)?;
        self.reopen()
    }

    fn free_obsolete(&self) -> Result<bool, Fault> {
        self.cache_budget.free_discarded();
        self.with(|store| {
            store.measure_headroom();
            // Update the throttles here too, because compactions also start and finish while
            // nothing is being written.
            store.set_pace();
            store.info_log.write();
            store.open_tables.count(&store.db);
            // Obsolete tables stay on disk while an iterator pins them.
            let are_held = || {
                store.property("rocksdb.total-sst-files-size")
                    > store.property("rocksdb.live-sst-files-size")
            };
            let has_more = store
                .deletion
                .step(store.property("rocksdb.num-running-compactions") > 0 || are_held());
            // Clear the iterators only after `deletion.step`. RocksDB asynchronously deletes the
            // tables that they pinned, and the extra hard links that throttle the deletion must
            // exist until then.
            store.iterators.clear();
            store.set_thresholds();
            store.range_tombstones.narrow(&store.db, &store.horizons);
            has_more
        })
    }

    fn cached(&self) -> Option<&dyn Engine> {
        Some(self.cached.as_deref().unwrap_or(self))
    }

    fn disk_reads(&self) -> Option<&CallAges> {
        Some(&self.disk_reads)
    }

    fn writes(&self) -> Option<&CallAges> {
        Some(&self.writes)
    }

    fn flush_progress(&self) -> Option<u64> {
        self.with(|store| Ok(store.flush_progress())).ok().flatten()
    }

    fn exceeded_open_tables(&self) -> Option<u32> {
        self.with(|store| Ok(store.open_tables.exceeded())).ok().flatten()
    }

    fn probe_disk(&self) {
        health::probe(&self.path);
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        // Treat every cache-only `get` as a cache miss. When restricted to the cache, RocksDB's
        // `Get` may report "this key may exist" as a success, so its result cannot be trusted.
        if !self.may_read_disk() {
            return Err(Fault::io(
                "reading a key from the cache",
                io::ErrorKind::WouldBlock.into(),
            ));
        }
        let _reading = self.disk_reads.begin();
        self.with(|store| {
            let value =
                store.db.get_pinned(key).map_err(|error| store.fault("reading a key", error))?;
            Ok(value.map(|value| Bytes::copy_from_slice(&value)))
        })
    }

    fn newest(&self, from: &[u8]) -> Result<Option<(Bytes, Bytes)>, Fault> {
        let reading = self.may_read_disk().then(|| self.disk_reads.begin());
        self.with(|store| {
            store
                .iterators
                .newest(&store.db, from, reading.is_some())
                .map_err(|error| store.fault("seeking a record", error))
        })
    }

    fn cursor<'a>(&'a self, from: &[u8], to: &[u8]) -> Result<Box<dyn Cursor + 'a>, Fault> {
        let cursor = self.with(|store| match self.may_read_disk() {
            true => Ok(StoreCursor::watched(store, from, to, self.disk_reads.slot())),
            false => Ok(StoreCursor::in_cache(store, from, to)),
        })?;
        Ok(Box::new(cursor))
    }

    fn view(&self) -> Arc<dyn View> {
        match &*self.store.read() {
            Ok(store) => Arc::new(RocksView::new(Arc::clone(store))),
            Err(closed) => Arc::new(ClosedView(closed.clone())),
        }
    }

    fn stage(&self) -> Result<Box<dyn Stage>, Fault> {
        let number = self.stages.fetch_add(1, Ordering::Relaxed);
        self.with(|store| {
            Ok(Box::new(RocksStage::new(Arc::clone(store), number)?) as Box<dyn Stage>)
        })
    }

    fn stage_for_load(&self) -> Result<Box<dyn Stage>, Fault> {
        let number = self.stages.fetch_add(1, Ordering::Relaxed);
        self.with(|store| {
            Ok(Box::new(RocksStage::new(Arc::clone(store), number)?.for_load()) as Box<dyn Stage>)
        })
    }

    fn horizons(&self) -> &Horizons {
        &self.horizons
    }

    fn cache_budget(&self) -> &Arc<CacheBudget> {
        &self.cache_budget
    }

    fn parts(&self, from: &[u8], to: &[u8], part_bytes: u64) -> Result<Vec<Part>, Fault> {
        let files = self.with(|store| {
            store.db.live_files().map_err(|error| store.fault("listing the tables", error))
        })?;
        let inside = |start: &Vec<u8>, end: &Vec<u8>| {
            end.as_slice() >= from && (to.is_empty() || start.as_slice() < to)
        };
        let bounds = files
            .into_iter()
            .filter_map(|file| Some((file.start_key?, file.end_key?, file.size as u64)));
        let mut files: Vec<_> = bounds
            .filter(|(start, end, _)| inside(start, end))
            .map(|(start, _, bytes)| (start, bytes))
            .collect();
        files.sort_unstable();
        Ok(garbage::divide(from, to, &files, part_bytes))
    }

    fn table_bytes(&self, from: &[u8], to: &[u8]) -> Result<u64, Fault> {
        self.with(|store| {
            Ok(store.db.get_approximate_sizes(&[rocksdb::Range::new(from, to)]).into_iter().sum())
        })
    }

    fn stored_bytes(&self, from: &[u8], to: &[u8]) -> Result<u64, Fault> {
        self.table_bytes(from, to)
    }

    fn memory_cursor<'a>(&'a self, from: &[u8], to: &[u8]) -> Result<Box<dyn Cursor + 'a>, Fault> {
        self.with(|store| {
            Ok(Box::new(StoreCursor::in_memtables(store, from, to)) as Box<dyn Cursor>)
        })
    }

    fn compact(&self, from: &[u8], to: &[u8]) -> Result<(), Fault> {
        if let Some(damage) = self.damage() {
            return Err(damage);
        }
        let mut options = CompactOptions::default();
        // Include the last level, which holds most of the overwritten data, except for the tables
        // that this call has just written there. Never block the automatic compactions that writers
        // wait for.
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        options.set_exclusive_manual_compaction(false);
        let bound = |key: &[u8]| (!key.is_empty()).then(|| key.to_vec());
        self.flush()?;
        // Deleting MVCC tombstones leaves RocksDB's own tombstones, which slow scans just as much
        // until a compaction drops them.
        if tombstones::sweep(self, from, to)? {
            self.flush()?;
        }
        self.with(|store| {
            let _urgent = store.pace.urgent();
            let narrow = || store.range_tombstones.narrow(&store.db, &store.horizons);
            store.horizons.replaced().compact(from, to, narrow, || {
                store.db.compact_range_opt(bound(from), bound(to), &options);
                // Idle iterators must not pin the obsolete files.
                store.iterators.clear();
            });
            Ok(())
        })
    }

    fn stats(&self) -> EngineStats {
        let stats = |store: &Arc<Store>| EngineStats {
            records_estimate: store.property("rocksdb.estimate-num-keys"),
            data_bytes: store.property("rocksdb.total-sst-files-size"),
            unflushed_bytes: store.property("rocksdb.cur-size-all-mem-tables"),
            compaction_debt_bytes: store.property("rocksdb.estimate-pending-compaction-bytes"),
            stalled: store.throttle.is_delaying()
                || store.property("rocksdb.is-write-stopped") > 0
                || store.property("rocksdb.actual-delayed-write-rate") > 0,
        };
        self.with(|store| Ok(stats(store))).unwrap_or_default()
    }
}

#[cfg(test)]
pub(crate) mod tests;
