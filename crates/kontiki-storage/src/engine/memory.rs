//! The in-memory engine: an ordered map that implements `Engine`, for tests and large-scale
//! simulation. Its model of a power failure is harsher than a real disk: [`MemoryEngine::crash`]
//! keeps an arbitrary prefix of the unflushed batches, chosen by a random number from the caller.
//!
//! ```text
//!   write ─► live map + list of unflushed batches        crash(coin): durable map + the first coin % (n + 1) batches
//!   flush ─► durable map, list emptied
//!   stage ─► rows of its own; install: flush, then ranges replaced in both maps under both locks
//! ```
//!
//! As in RocksDB, the records that an installation replaces stay until a compaction finds no older
//! view, and the compaction filter sees them.

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use kontiki_types::Fault;
use parking_lot::{Mutex, RwLock};

use super::horizons::Pin;
use super::replaced::Spans;
use super::stage::Ranges;
use super::{
    Batch, CacheBudget, Change, Cursor, Engine, EngineStats, Horizons, Part, Stage, View, garbage,
    tombstones,
};
use crate::schema;
use crate::simulation;

type Map = BTreeMap<Bytes, Bytes>;

/// Above this many unflushed bytes, the oldest batches become durable automatically, as when a
/// memtable fills up. This bounds the list of unflushed batches.
const UNFLUSHED_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Stands for the value of a record that fails its checksum. It is recognised by its address, so no
/// real value can equal it.
static ROTTEN: [u8; 1] = [0];
/// The place that faults of such records name.
const PLACE: &str = "the engine in memory";

/// The first fault that a read of a rotten record has returned.
#[derive(Clone, Debug, Default)]
struct Damage(Arc<Mutex<Option<Fault>>>);

impl Damage {
    fn check(&self, value: Option<&Bytes>) -> Result<(), Fault> {
        match value {
            Some(value) if value.len() == 1 && value.as_ptr() == ROTTEN.as_ptr() => Err(self
                .0
                .lock()
                .get_or_insert_with(|| Fault::corrupt(PLACE, "a block fails its checksum"))
                .clone()),
            _ => Ok(()),
        }
    }

    fn get(&self, map: &Map, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        let value = map.get(key);
        self.check(value).map(|()| value.cloned())
    }
}

/// An in-memory `Engine` that can simulate power failures and I/O errors.
#[derive(Debug, Default)]
pub struct MemoryEngine {
    shared: Arc<Shared>,
    cache_budget: Arc<CacheBudget>,
    is_cold: AtomicBool,
}

/// The state that the engine shares with its staging areas.
#[derive(Debug, Default)]
struct Shared {
    /// The state that reads see. It is copy-on-write: a write copies it only while a cursor holds
    /// it.
    live: RwLock<Arc<Map>>,
    /// The state that survives a crash. Always locked before `live`.
    disk: Mutex<Disk>,
    horizons: Arc<Horizons>,
    damage: Damage,
}

#[derive(Debug, Default)]
struct Disk {
    durable: Map,
    /// The data records that installations have replaced, each with the number of the first view
    /// that does not see it.
    replaced: BTreeMap<Bytes, (Bytes, u64)>,
    unflushed: std::collections::VecDeque<Batch>,
    unflushed_bytes: usize,
    /// The error with which the next write or flush fails.
    fail_next: Option<io::ErrorKind>,
}

impl Shared {
    /// Lets compactions drop old versions again where no replaced record is left.
    fn narrow_replaced(&self) {
        let _no_installation = self.horizons.replacing();
        let remain: Spans = self
            .disk
            .lock()
            .replaced
            .keys()
            .map(|key| (key.to_vec(), [key.as_ref(), &[0]].concat()))
            .collect();
        self.horizons.replaced().narrow(&self.horizons.replaced().spans(), &remain);
    }

    /// Runs the compaction filter over `[from, to)`, and removes the replaced records there that no
    /// view needs.
    fn compact(&self, from: &[u8], to: &[u8]) {
        let mut disk = self.disk.lock();
        while disk.settle_one() {}
        let Disk { durable, replaced, .. } = &mut *disk;
        let inside = |key: &[u8]| key >= from && (to.is_empty() || key < to);

        let mut filter = self.horizons.filter();
        let mut hidden = replaced
            .iter()
            .filter(|(key, _)| inside(key) && !durable.contains_key(*key))
            .collect::<Vec<_>>();
        hidden.reverse();
        durable.retain(|key, record| {
            while let Some((key, (record, _))) = hidden.pop_if(|(earlier, _)| *earlier < key) {
                filter.drops(key, record);
            }
            !(inside(key) && filter.drops(key, record))
        });

        let oldest_view = self.horizons.view_numbers().start;
        replaced.retain(|key, (_, first_view)| !inside(key) || oldest_view < *first_view);
        *self.live.write() = Arc::new(durable.clone());
    }
}

impl Disk {
    fn fail(&mut self, action: &str) -> Result<(), Fault> {
        match self.fail_next.take() {
            Some(kind) => Err(Fault::io(action, io::Error::from(kind))),
            None => Ok(()),
        }
    }

    /// Makes the oldest unflushed batch durable. Returns whether there was one.
    fn settle_one(&mut self) -> bool {
        let Some(batch) = self.unflushed.pop_front() else { return false };
        self.unflushed_bytes -= batch.size_bytes();
        apply(&mut self.durable, &batch);
        true
    }
}

fn apply(map: &mut Map, batch: &Batch) {
    for change in batch.changes() {
        match change {
            Change::Put { key, value } => {
                map.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))
            }
            Change::Delete { key } => map.remove(key),
        };
    }
}

impl MemoryEngine {
    /// An empty engine.
    pub fn new() -> Arc<Self> {
        Arc::new(Self::default())
    }

    /// Simulates a power failure that keeps only the first `coin % (n + 1)` of the `n` unflushed
    /// batches. Returns the number of batches lost. All users of the engine must have been dropped
    /// first.
    pub fn crash(&self, coin: u64) -> usize {
        let mut disk = self.shared.disk.lock();
        let kept = (coin % (disk.unflushed.len() as u64 + 1)) as usize;
        for _ in 0..kept {
            disk.settle_one();
        }
        let lost = disk.unflushed.len();
        disk.unflushed.clear();
        disk.unflushed_bytes = 0;
        disk.fail_next = None;
        *self.shared.live.write() = Arc::new(disk.durable.clone());
        lost
    }

    /// Returns the engine as a new process would find it: with the durable data, but without
    /// in-memory state such as announced horizons.
    pub fn reopened(&self) -> Arc<Self> {
        let old = self.shared.disk.lock();
        let durable = old.durable.clone();
        let replaced = old
            .replaced
            .iter()
            .map(|(key, (record, _))| (key.clone(), (record.clone(), 0)))
            .collect();
        drop(old);

        let live = RwLock::new(Arc::new(durable.clone()));
        let disk = Mutex::new(Disk { durable, replaced, ..Disk::default() });
        let damage = Damage(Arc::new(Mutex::new(self.damage())));
        Arc::new(Self {
            shared: Arc::new(Shared { live, disk, damage, ..Shared::default() }),
            ..Self::default()
        })
    }

    /// Flushes, and then makes every read of the records that end with `tail` fail as a checksum
    /// would. Returns their number.
    pub fn rot(&self, tail: &[u8]) -> usize {
        let mut disk = self.shared.disk.lock();
        while disk.settle_one() {}
        let mut rotten: Vec<_> =
            disk.durable.values_mut().filter(|value| value.ends_with(tail)).collect();
        rotten.iter_mut().for_each(|value| **value = Bytes::from_static(&ROTTEN));
        let count = rotten.len();
        *self.shared.live.write() = Arc::new(disk.durable.clone());
        count
    }

    /// Makes the next write or flush fail with an I/O error of this kind, without changing
    /// anything.
    pub fn fail_next(&self, kind: io::ErrorKind) {
        self.shared.disk.lock().fail_next = Some(kind);
    }

    /// Cancels an injected failure that has not occurred yet.
    pub fn fail_no_more(&self) {
        self.shared.disk.lock().fail_next = None;
    }

    /// Sets whether the engine pretends that nothing is cached, so that every read counts as a read
    /// of the disk.
    pub fn set_cold(&self, is_cold: bool) {
        self.is_cold.store(is_cold, Ordering::Relaxed);
    }

    /// Returns the number of unflushed batches.
    pub fn unflushed(&self) -> usize {
        self.shared.disk.lock().unflushed.len()
    }
}

impl Engine for MemoryEngine {
    fn cached(&self) -> Option<&dyn Engine> {
        if self.is_cold.load(Ordering::Relaxed) { None } else { Some(self) }
    }

    fn write(&self, batch: &Batch) -> Result<(), Fault> {
        let mut disk = self.shared.disk.lock();
        disk.fail("writing a batch to memory")?;
        disk.unflushed_bytes += batch.size_bytes();
        disk.unflushed.push_back(batch.clone());
        while disk.unflushed_bytes > UNFLUSHED_BYTES_MAX && disk.settle_one() {}
        apply(Arc::make_mut(&mut *self.shared.live.write()), batch);
        Ok(())
    }

    fn write_now(&self, batch: &Batch) -> Result<bool, Fault> {
        // In a simulation, a write may stall whenever a small memtable would have filled up.
        let memtable_batches = simulation::threshold("memtable-batches", usize::MAX, 8);
        if (self.unflushed() + 1).is_multiple_of(memtable_batches) {
            return Ok(false);
        }
        self.write(batch).map(|()| true)
    }

    fn flush(&self) -> Result<(), Fault> {
        let announced = self.shared.horizons.flushing();
        let mut disk = self.shared.disk.lock();
        disk.fail("flushing memory")?;
        while disk.settle_one() {}
        self.shared.horizons.flushed(announced);
        Ok(())
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        self.shared.damage.get(&self.shared.live.read(), key)
    }

    fn is_damage(&self, fault: &Fault) -> bool {
        matches!(fault, Fault::Corrupt { place, .. } if place == PLACE)
    }

    fn damage(&self) -> Option<Fault> {
        self.shared.damage.0.lock().clone()
    }

    fn reset(&self, records: &[(Bytes, Bytes)], _damage: &Fault) -> Result<(), Fault> {
        self.shared.horizons.clear();
        let mut disk = self.shared.disk.lock();
        *disk = Disk { durable: records.iter().cloned().collect(), ..Disk::default() };
        *self.shared.live.write() = Arc::new(disk.durable.clone());
        *self.shared.damage.0.lock() = None;
        Ok(())
    }

    fn newest(&self, from: &[u8]) -> Result<Option<(Bytes, Bytes)>, Fault> {
        let map = self.shared.live.read();
        let found = map.range::<[u8], _>((Bound::Included(from), Bound::Unbounded)).next();
        let of_the_key = |key: &Bytes| schema::data_prefix(key) == schema::data_prefix(from);
        let found = found.filter(|(key, _)| of_the_key(key));
        self.shared.damage.check(found.map(|(_, value)| value))?;
        Ok(found.map(|(key, value)| (key.clone(), value.clone())))
    }

    fn cursor<'a>(&'a self, from: &[u8], to: &[u8]) -> Result<Box<dyn Cursor + 'a>, Fault> {
        Ok(Box::new(MemoryCursor::new(
            Arc::clone(&self.shared.live.read()),
            &self.shared.damage,
            from,
            to,
        )))
    }

    fn view(&self) -> Arc<dyn View> {
        let (map, pin) = self.shared.horizons.pin(|| Arc::clone(&self.shared.live.read()));
        Arc::new(MemoryView { map, damage: self.shared.damage.clone(), _horizons: pin })
    }

    fn stage(&self) -> Result<Box<dyn Stage>, Fault> {
        let shared = Arc::clone(&self.shared);
        Ok(Box::new(MemoryStage { shared, ranges: Ranges::default(), rows: Map::new() }))
    }

    fn free_obsolete(&self) -> Result<bool, Fault> {
        self.cache_budget.free_discarded();
        Ok(false)
    }

    fn horizons(&self) -> &Horizons {
        &self.shared.horizons
    }

    fn cache_budget(&self) -> &Arc<CacheBudget> {
        &self.cache_budget
    }

    fn parts(&self, from: &[u8], to: &[u8], part_bytes: u64) -> Result<Vec<Part>, Fault> {
        let disk = self.shared.disk.lock();
        let inside = disk.durable.range::<[u8], _>((Bound::Included(from), Bound::Unbounded));
        let inside = inside.take_while(|(key, _)| to.is_empty() || key.as_ref() < to);
        let records: Vec<_> =
            inside.map(|(key, value)| (key.to_vec(), (key.len() + value.len()) as u64)).collect();
        Ok(garbage::divide(from, to, &records, part_bytes))
    }

    fn compact(&self, from: &[u8], to: &[u8]) -> Result<(), Fault> {
        self.flush()?;
        tombstones::sweep(self, from, to)?;
        self.shared.horizons.replaced().compact(
            from,
            to,
            || self.shared.narrow_replaced(),
            || self.shared.compact(from, to),
        );
        Ok(())
    }

    fn stats(&self) -> EngineStats {
        let disk = self.shared.disk.lock();
        let live = Arc::clone(&self.shared.live.read());
        let data_bytes = live.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum();
        EngineStats {
            records_estimate: live.len() as u64,
            data_bytes,
            unflushed_bytes: disk.unflushed_bytes as u64,
            compaction_debt_bytes: 0,
            stalled: false,
        }
    }
}

/// A snapshot of the map.
struct MemoryView {
    map: Arc<Map>,
    damage: Damage,
    /// Holds back the GC horizons. This snapshot does not need the protection, because compactions
    /// cannot change its copy of the map. But RocksDB's snapshots do, and both engines must drop
    /// the same records.
    _horizons: Pin,
}

impl View for MemoryView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        self.damage.get(&self.map, key)
    }

    fn cursor<'a>(&'a self, from: &[u8], to: &[u8]) -> Result<Box<dyn Cursor + 'a>, Fault> {
        Ok(Box::new(MemoryCursor::new(Arc::clone(&self.map), &self.damage, from, to)))
    }
}

/// Staged rows that wait to be installed.
struct MemoryStage {
    shared: Arc<Shared>,
    ranges: Ranges,
    rows: Map,
}

impl Stage for MemoryStage {
    fn replace(&mut self, from: &[u8], to: &[u8]) -> Result<(), Fault> {
        self.ranges.begin(from, to).map(drop)
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), Fault> {
        self.ranges.admit(key)?;
        self.rows.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        Ok(())
    }

    fn install(self: Box<Self>) -> Result<(), Fault> {
        let Self { shared, ranges, rows } = *self;
        let ranges = ranges.finish()?;
        let _alone = shared.horizons.replacing();
        let announced = shared.horizons.flushing();
        let mut disk = shared.disk.lock();
        disk.fail("installing rows in memory")?;
        while disk.settle_one() {}
        shared.horizons.replace(&ranges);

        let next_view = shared.horizons.view_numbers().end;
        for (from, to) in &ranges {
            let range = (Bound::Included(from.as_slice()), Bound::Excluded(to.as_slice()));
            let gone: Vec<Bytes> =
                disk.durable.range::<[u8], _>(range).map(|(key, _)| key.clone()).collect();
            for key in gone {
                if let Some(record) = disk.durable.remove(&key).filter(|_| schema::is_data(&key)) {
                    disk.replaced.insert(key, (record, next_view));
                }
            }
        }
        disk.durable.extend(rows);
        *shared.live.write() = Arc::new(disk.durable.clone());
        shared.horizons.flushed(announced);
        Ok(())
    }
}

/// A cursor over a snapshot of the map.
struct MemoryCursor<'a> {
    map: Arc<Map>,
    damage: &'a Damage,
    from: Vec<u8>,
    /// The exclusive upper bound, or empty if there is none.
    to: Vec<u8>,
    at: Option<(Bytes, Bytes)>,
}

impl<'a> MemoryCursor<'a> {
    fn new(map: Arc<Map>, damage: &'a Damage, from: &[u8], to: &[u8]) -> Self {
        Self { map, damage, from: from.to_vec(), to: to.to_vec(), at: None }
    }

    fn check(&self) -> Result<(), Fault> {
        self.damage.check(self.at.as_ref().map(|(_, value)| value))
    }

    fn forward(&mut self, from: Bound<&[u8]>) {
        let found = self.map.range::<[u8], _>((from, Bound::Unbounded)).next();
        self.at = found
            .filter(|(key, _)| self.to.is_empty() || key.as_ref() < self.to.as_slice())
            .map(|(key, value)| (key.clone(), value.clone()));
    }

    fn backward(&mut self, to: Bound<&[u8]>) {
        let found = self.map.range::<[u8], _>((Bound::Unbounded, to)).next_back();
        self.at = found
            .filter(|(key, _)| key.as_ref() >= self.from.as_slice())
            .map(|(key, value)| (key.clone(), value.clone()));
    }
}

impl Cursor for MemoryCursor<'_> {
    fn seek(&mut self, key: &[u8]) -> Result<(), Fault> {
        let from = self.from.clone();
        self.forward(Bound::Included(key.max(&from)));
        self.check()
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> Result<(), Fault> {
        let to = self.to.clone();
        let bound = if to.is_empty() || key < to.as_slice() {
            Bound::Included(key)
        } else {
            Bound::Excluded(to.as_slice())
        };
        self.backward(bound);
        self.check()
    }

    fn next(&mut self) -> Result<(), Fault> {
        if let Some((key, _)) = self.at.take() {
            self.forward(Bound::Excluded(&key));
        }
        self.check()
    }

    fn prev(&mut self) -> Result<(), Fault> {
        if let Some((key, _)) = self.at.take() {
            self.backward(Bound::Excluded(&key));
        }
        self.check()
    }

    fn valid(&self) -> bool {
        self.at.is_some()
    }

    fn key(&self) -> &[u8] {
        self.at.as_ref().map_or(&[], |(key, _)| key.as_ref())
    }

    fn value(&self) -> &[u8] {
        self.at.as_ref().map_or(&[], |(_, value)| value.as_ref())
    }
}
