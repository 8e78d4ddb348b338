//! The rows of a replica that were read lately, as of now: in order, without their older versions.
//!
//! Old versions are kept for an hour, and a read of the newest versions of a hundred keys passes all others on the way:
//! of a scan over keys that are written often, that is four fifths. (etcd keeps every key in a tree in memory for this;
//! TiKV has an engine in memory for the ranges that are read most.) So the rows that a scan had to find among old
//! versions are kept here, those that gets ask for often, and short pages while there is room.
//!
//! ```text
//!   apply ── batch is in the engine ──► follow(clock, batch) and publish, in one step
//!   scan  ──► look(range, at) ── as far as the range is known ──► rows
//!                  └── the rest: watch ── read it in the engine ── keep it, up to the first key that was written meanwhile
//!   get   ──► get(key, at) ── not known ── read it in the engine ── keep one in four, if nothing was applied meanwhile
//! ```
//!
//! **Invariant:** the rows are those of exactly one version, the clock of the last apply that was followed, and only a
//! read at that version uses them. So it does not matter to any answer whether there is a cache.
//!
//! **Invariant:** between two versions only batches of this replica change what lies in its range. Whatever gives a
//! partition more keys (nothing does yet) must raise its clock above all versions that lie there, in the same batch
//! that sets the range.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use kontiki_types::read::Scan;
use kontiki_types::{KeyRange, Row, Version};
use parking_lot::RwLock;

use crate::engine::{Batch, Cache, CacheBudget, Change};
use crate::mvcc::{self, Kind, Page};
use crate::schema;

/// A page is kept if it took more steps than this for each row.
const STEPS_FOR_ROW_MIN: usize = 3;
/// While the budget is ample, a page of up to so many rows is kept whatever it took. Longer ones belong to exports,
/// which read each row once.
const ROWS_OF_SHORT_PAGE_MAX: usize = 128;
/// Rows of one page that are kept; apply waits meanwhile. The next scan goes on from there.
const ROWS_OF_PAGE_MAX: usize = 1024;
/// Of the rows that gets did not find, one in this many is kept: a row that is read often is soon here, and one that is
/// read once costs little.
const MISSES_FOR_ROW: u64 = 4;
/// After this many changes without a read, following them is not worth it.
const UNREAD_MAX: usize = 64 * 1024;
/// Beside its keys and value, a row or a range takes about this: its place in the tree, and what the allocator needs.
const ENTRY_BYTES: usize = 220;

/// The cache of one replica. See the module.
pub(super) struct RowCache {
    known: RwLock<Known>,
    budget: Arc<CacheBudget>,
    /// When it was last of use, as the budget counts.
    last_use: AtomicU64,
    /// Whether it was of use since the last apply.
    used: AtomicBool,
    misses: AtomicU64,
}

#[derive(Default)]
struct Known {
    /// The version at which all this holds.
    clock: Version,
    rows: BTreeMap<Bytes, Newest>,
    /// Ranges of which every row is in `rows`: start and end. They neither overlap nor touch.
    whole: BTreeMap<Bytes, Bytes>,
    /// What all of it takes, and what of that the budget knows.
    bytes: usize,
    bytes_noted: usize,
    /// The page that a reader reads in the engine at this moment, to add it.
    watched: Option<Watched>,
    watches: u64,
    /// Changes since it was last of use.
    unread: usize,
}

struct Newest {
    version: Version,
    value: Bytes,
}

struct Watched {
    number: u64,
    range: KeyRange,
    /// The first key of the range that was written since.
    written: Option<Bytes>,
}

/// What is known of a page.
pub(super) struct Looked {
    /// Its first rows.
    pub(super) rows: Vec<Row>,
    /// What is to be read in the engine, if the page is not complete.
    pub(super) rest: Option<Scan>,
    /// As in `ReadData::Page`, if it is.
    pub(super) resume: Option<Bytes>,
}

impl RowCache {
    /// An empty cache, for a replica whose clock is at `clock`.
    pub(super) fn new(clock: Version, budget: Arc<CacheBudget>) -> Arc<Self> {
        let known = RwLock::new(Known { clock, ..Known::default() });
        let (last_use, used, misses) = (AtomicU64::new(budget.now()), AtomicBool::new(false), AtomicU64::new(0));
        let cache = Arc::new(Self { known, budget, last_use, used, misses });
        let weak = Arc::downgrade(&cache);
        cache.budget.join(weak);
        cache
    }

    /// Takes in what was applied, and lets `publish` make it visible in the same step.
    pub(super) fn follow(&self, clock: Version, batch: &Batch, publish: impl FnOnce()) {
        let mut known = self.known.write();
        known.unread = if self.used.swap(false, Ordering::Relaxed) { 0 } else { known.unread + batch.len() };
        if known.unread > UNREAD_MAX {
            self.forget(&mut known);
        }
        if known.is_at_work() && known.follow(batch).is_none() {
            // This program cannot decode it. The next reader gets the fault.
            self.forget(&mut known);
            known.watched = None;
        }
        known.clock = clock;
        publish();
        self.note(&mut known);
        drop(known);
        self.budget.keep();
    }

    /// Forgets everything, because the data is replaced or the replica's range is another: outside of it nothing is
    /// followed.
    pub(super) fn reset(&self, clock: Version, publish: impl FnOnce()) {
        let mut known = self.known.write();
        self.forget(&mut known);
        (known.clock, known.watched) = (clock, None);
        publish();
    }

    /// The row of a key at a version, or that there is none; `None` if that is not known.
    pub(super) fn get(&self, key: &Bytes, at: Version) -> Option<Option<Row>> {
        // To look in the engine takes less time than to wait.
        let known = self.known.try_read().filter(|known| known.clock == at)?;
        let row = known.rows.get(key);
        if row.is_none() {
            known.end_of_whole(key)?;
        }
        self.note_use();
        Some(row.map(|Newest { version, value }| Row { key: key.clone(), value: value.clone(), version: *version }))
    }

    /// Takes note of a row that was not known, and was read in the engine at a version.
    pub(super) fn missed(&self, row: &Row, at: Version) {
        if !self.misses.fetch_add(1, Ordering::Relaxed).is_multiple_of(MISSES_FOR_ROW) {
            return;
        }
        let Some(mut known) = self.known.try_write().filter(|known| known.clock == at) else { return };
        // The key may be part of a large message, which would stay.
        known.insert(Bytes::copy_from_slice(&row.key), Newest { version: row.version, value: row.value.clone() });
        self.note(&mut known);
        drop(known);
        self.budget.keep();
    }

    /// The first rows of a page at a version.
    pub(super) fn look(&self, scan: &Scan, at: Version) -> Looked {
        let known = self.known.read();
        let end = (known.clock == at && !scan.reverse).then(|| known.end_of_whole(&scan.range.start)).flatten();
        let Some(end) = end else { return Looked { rows: Vec::new(), rest: Some(scan.clone()), resume: None } };
        self.note_use();
        known.look(scan, &scan.range.intersect(&KeyRange::new(scan.range.start.clone(), end.clone())))
    }

    /// To be called before a page is read in the engine at a version, so that it may be kept: then [`RowCache::keep`]
    /// must follow. `None` if it may not. A reader does not wait for another: the next page may be kept.
    pub(super) fn watch(&self, scan: &Scan, at: Version) -> Option<u64> {
        if scan.reverse || scan.keys_only {
            return None;
        }
        let mut known = self.known.try_write().filter(|known| known.watched.is_none() && known.clock == at)?;
        known.watches += 1;
        let number = known.watches;
        known.watched = Some(Watched { number, range: scan.range.clone(), written: None });
        Some(number)
    }

    /// Keeps a page that was watched, if it was costly to find or is short; `None` if it could not be read.
    pub(super) fn keep(&self, watch: u64, page: Option<&Page>) {
        let is_short = |page: &Page| page.rows.len() <= ROWS_OF_SHORT_PAGE_MAX && self.budget.is_ample();
        let page = page.filter(|page| is_short(page) || page.steps > STEPS_FOR_ROW_MIN * page.rows.len());
        // Copies: a page's rows share one buffer, which would stay for each of them. And before the lock.
        let copy = |row: &Row| {
            let newest = Newest { version: row.version, value: Bytes::copy_from_slice(&row.value) };
            (Bytes::copy_from_slice(&row.key), newest)
        };
        let rows: Vec<_> = page.iter().flat_map(|page| &page.rows).take(ROWS_OF_PAGE_MAX).map(copy).collect();
        let mut known = self.known.write();
        let Some(Watched { mut range, written, .. }) = known.watched.take_if(|watched| watched.number == watch) else { return };
        let Some(page) = page else { return };
        // It was read up to where the next page starts, and holds up to the first key that was written since.
        let beyond = page.rows.get(ROWS_OF_PAGE_MAX).map(|row| Bytes::copy_from_slice(&row.key));
        range.end = [written, page.resume.clone(), beyond].into_iter().flatten().min().unwrap_or(range.end);
        known.add(range, rows);
        self.note_use();
        self.note(&mut known);
        drop(known);
        self.budget.keep();
    }

    fn note_use(&self) {
        // Written only where it changes something: all readers share these.
        if !self.used.load(Ordering::Relaxed) {
            self.used.store(true, Ordering::Relaxed);
        }
        let now = self.budget.now();
        if self.last_use.load(Ordering::Relaxed) != now {
            self.last_use.store(now, Ordering::Relaxed);
        }
    }

    /// Tells the budget what it takes.
    fn note(&self, known: &mut Known) {
        // All replicas of the node share that number.
        if known.bytes != known.bytes_noted {
            self.budget.note(known.bytes_noted, known.bytes);
            known.bytes_noted = known.bytes;
        }
    }

    /// Lets go of all rows. They are freed later.
    fn forget(&self, known: &mut Known) {
        let old = (std::mem::take(&mut known.rows), std::mem::take(&mut known.whole));
        if !old.0.is_empty() || !old.1.is_empty() {
            self.budget.discard(Box::new(old), known.bytes);
        }
        (known.bytes, known.unread) = (0, 0);
        self.note(known);
    }
}

impl Cache for RowCache {
    fn last_use(&self) -> u64 {
        self.last_use.load(Ordering::Relaxed)
    }

    fn clear(&self) {
        self.forget(&mut self.known.write());
    }
}

impl Drop for RowCache {
    fn drop(&mut self) {
        let mut known = std::mem::take(self.known.get_mut());
        self.forget(&mut known);
    }
}

impl Known {
    /// Whether changes matter to it.
    fn is_at_work(&self) -> bool {
        !self.rows.is_empty() || !self.whole.is_empty() || self.watched.is_some()
    }

    /// `None` if a record does not parse.
    fn follow(&mut self, batch: &Batch) -> Option<()> {
        let mut key = Vec::new();
        for change in batch.changes() {
            let Change::Put { key: on_disk, value: record } = change else { continue };
            let Some((part, version)) = schema::split_data(on_disk) else { continue };
            key.clear();
            schema::put_data_key(&mut key, part)?;
            match mvcc::kind(on_disk, record).ok()? {
                Kind::Put => self.put(&key, version, mvcc::value(record)),
                Kind::Delete => self.remove(&key),
            }
            if let Some(watched) = &mut self.watched
                && watched.range.contains(&key)
                && watched.written.as_ref().is_none_or(|first| key < *first)
            {
                watched.written = Some(Bytes::copy_from_slice(&key));
            }
        }
        Some(())
    }

    fn put(&mut self, key: &[u8], version: Version, value: &[u8]) {
        if let Some(row) = self.rows.get_mut(key) {
            self.bytes = self.bytes + value.len() - row.value.len();
            *row = Newest { version, value: Bytes::copy_from_slice(value) };
        } else if self.end_of_whole(key).is_some() {
            self.insert(Bytes::copy_from_slice(key), Newest { version, value: Bytes::copy_from_slice(value) });
        }
    }

    fn insert(&mut self, key: Bytes, newest: Newest) {
        let bytes = |newest: &Newest| ENTRY_BYTES + key.len() + newest.value.len();
        self.bytes += bytes(&newest);
        if let Some(old) = self.rows.get(&key) {
            self.bytes -= bytes(old);
        }
        self.rows.insert(key, newest);
    }

    fn remove(&mut self, key: &[u8]) {
        if let Some(row) = self.rows.remove(key) {
            self.bytes -= ENTRY_BYTES + key.len() + row.value.len();
        }
    }

    /// The end of the range around `key` of which everything is known.
    fn end_of_whole(&self, key: &[u8]) -> Option<&Bytes> {
        let (_, end) = self.whole.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()?;
        (end.is_empty() || key < end).then_some(end)
    }

    /// Adds all rows of a range. `rows` may go on after it.
    fn add(&mut self, range: KeyRange, rows: Vec<(Bytes, Newest)>) {
        if range.is_empty() {
            return;
        }
        for (key, newest) in rows.into_iter().take_while(|(key, _)| range.contains(key)) {
            self.insert(key, newest);
        }
        // Copies, as of the rows.
        let [mut start, mut end] = [range.start, range.end].map(|bound| Bytes::copy_from_slice(&bound));
        // Ranges that it overlaps or touches become part of it.
        while let Some((other, other_end)) = self.last_up_to(&end)
            && (other_end.is_empty() || other_end >= start)
        {
            self.whole.remove(&other);
            self.bytes -= ENTRY_BYTES + other.len() + other_end.len();
            start = start.min(other);
            end = if end.is_empty() || other_end.is_empty() { Bytes::new() } else { end.max(other_end) };
        }
        self.bytes += ENTRY_BYTES + start.len() + end.len();
        self.whole.insert(start, end);
    }

    /// The last whole range that begins at or before `end`, which is empty for no bound.
    fn last_up_to(&self, end: &Bytes) -> Option<(Bytes, Bytes)> {
        let bound = if end.is_empty() { Bound::Unbounded } else { Bound::Included(end) };
        self.whole.range::<Bytes, _>((Bound::Unbounded, bound)).next_back().map(|(start, end)| (start.clone(), end.clone()))
    }

    /// Looks at `whole`, the first part of the scan's range, of which everything is known.
    fn look(&self, scan: &Scan, whole: &KeyRange) -> Looked {
        let (rows_max, bytes_max) = (scan.rows_max as usize, scan.bytes_max as usize);
        let (mut rows, mut bytes, mut full) = (Vec::new(), 0, false);
        let end = if whole.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(&whole.end) };
        let known = (!whole.is_empty()).then(|| self.rows.range::<Bytes, _>((Bound::Included(&whole.start), end)));
        for (key, Newest { version, value }) in known.into_iter().flatten() {
            if full {
                return Looked { rows, rest: None, resume: Some(key.clone()) };
            }
            let value = if scan.keys_only { Bytes::new() } else { value.clone() };
            bytes += key.len() + value.len();
            rows.push(Row { key: key.clone(), value, version: *version });
            // As in the engine: a page has one row at least.
            full = rows.len() >= rows_max || bytes >= bytes_max;
        }
        if whole.end == scan.range.end {
            return Looked { rows, rest: None, resume: None };
        }
        if full {
            return Looked { rows, rest: None, resume: Some(whole.end.clone()) };
        }
        let range = KeyRange::new(whole.end.clone(), scan.range.end.clone());
        let (rows_max, bytes_max) = (scan.rows_max - rows.len() as u32, scan.bytes_max - bytes as u32);
        Looked { rest: Some(Scan { range, rows_max, bytes_max, ..scan.clone() }), rows, resume: None }
    }
}

#[cfg(test)]
mod tests;
