//! Reads old events in version order, although the engine stores them by key.
//!
//! ```text
//!   collect   one pass over the range puts each changed key into a heap, under its first new
//!             version
//!   merge     pop the lowest version, read that record, and push the key back under its next
//!             version
//! ```
//!
//! The heap holds no values, and one entry for a key however often it has changed. The pass also
//! delivers the one version that follows the watcher's position. So each of its pages advances that
//! position, and the client sees that the replica is working.
//!
//! **Invariant:** a heap is only a cache. If memory runs short, it gives up its newest versions,
//! and another pass collects them. That pass reads only the `zones` that have such versions, so a
//! log or a queue of any length takes linear time.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use kontiki_types::limits::SCAN_KEYS_LOOKED_AT_MAX;
use kontiki_types::{Fault, KeyRange, Version};
use parking_lot::Mutex;

use super::hints::Hints;
use super::history::{Between, Events, Filling};
use super::scan::{Forward, at, key_of, version_here};
use super::zones::Zones;
use crate::engine::Engine;
use crate::{schema, simulation};

/// The bytes of records after which a page ends even without events. A client abandons a replica
/// that is silent for seconds.
const PAGE_READ_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The least that a record counts towards `PAGE_READ_BYTES_MAX`.
const RECORD_BYTES_MIN: usize = PAGE_READ_BYTES_MAX / SCAN_KEYS_LOOKED_AT_MAX;

/// The memory that the backlogs of a node's ordered watches share. When it is exceeded, the largest
/// backlog shrinks.
#[derive(Debug)]
pub struct BacklogBudget {
    bytes_max: usize,
    backlogs: Mutex<Vec<Weak<Backlog>>>,
}

impl BacklogBudget {
    /// Creates a budget of `bytes_max`, or of 1 GiB if that is less.
    pub fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Self { bytes_max: bytes_max.min(1 << 30), backlogs: Mutex::default() })
    }

    /// Returns an empty backlog for a watch of `range`.
    pub fn backlog(self: &Arc<Self>, range: KeyRange) -> Arc<Backlog> {
        Arc::new(Backlog {
            budget: Arc::clone(self),
            range,
            heap: Mutex::default(),
            bytes: AtomicUsize::new(0),
        })
    }

    /// Counts a backlog that has grown, and shrinks backlogs until all fit. The caller must not
    /// hold the lock of any.
    fn make_room(&self, grown: &Arc<Backlog>) {
        let mut known = self.backlogs.lock();
        let mut backlogs: Vec<_> = known.iter().filter_map(Weak::upgrade).collect();
        backlogs.retain(|backlog| backlog.size_bytes() > 0 && !Arc::ptr_eq(backlog, grown));
        backlogs.push(Arc::clone(grown));
        *known = backlogs.iter().map(Arc::downgrade).collect();

        let bytes_max = simulation::threshold("backlog-bytes", self.bytes_max, 512);
        while backlogs.iter().map(|backlog| backlog.size_bytes()).sum::<usize>() > bytes_max
            && let Some(largest) = backlogs.iter().max_by_key(|backlog| backlog.size_bytes())
        {
            largest.change(|heap| heap.as_mut().map(Heap::shrink));
        }
    }
}

/// What a replica keeps between the pages of one ordered watch that is catching up.
#[derive(Debug)]
pub struct Backlog {
    budget: Arc<BacklogBudget>,
    range: KeyRange,
    heap: Mutex<Option<Heap>>,
    /// The size of the heap, which can be read while its lock is held for a read of the disk.
    bytes: AtomicUsize,
}

impl Backlog {
    pub(crate) fn size_bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Begins a pass, and returns its first page. Returns `None` for a single version or a part of
    /// the watched range, which are read in key order.
    pub(crate) fn begin(
        self: &Arc<Self>,
        engine: &dyn Engine,
        hints: &Hints,
        asked: &Between,
    ) -> Result<Option<Events>, Fault> {
        if asked.range != self.range || asked.upto <= following(asked.after) {
            return Ok(None);
        }
        simulation::probe("watch-sorts-its-backlog", true);
        self.change(|heap| *heap = Some(Heap::new(asked)));
        self.resume(engine, hints, asked)
    }

    /// Returns the next page, or `None` if no pass has begun that covers it.
    pub(crate) fn resume(
        self: &Arc<Self>,
        engine: &dyn Engine,
        hints: &Hints,
        asked: &Between,
    ) -> Result<Option<Events>, Fault> {
        let is_rest_of_version =
            asked.upto == following(asked.after) && asked.range.end == self.range.end;
        let is_in_order = asked.range == self.range
            || (is_rest_of_version && self.range.contains_range(&asked.range));

        let before = self.size_bytes();
        let page = self.change(|kept| {
            if let Some(heap) = kept.as_mut().filter(|_| asked.range == self.range) {
                heap.restart_if_used_up(asked);
            }
            let Some(mut heap) = kept.take().filter(|heap| is_in_order && heap.covers(asked))
            else {
                return Ok(None);
            };
            let page = if heap.is_collected {
                heap.merge(engine, asked)?
            } else {
                heap.collect(engine, hints, asked)?
            };
            *kept = (page.reached.lowest() < heap.goal).then_some(heap);
            Ok(Some(page))
        });
        if self.size_bytes() > before {
            self.budget.make_room(self);
        }
        page
    }

    fn change<T>(&self, change: impl FnOnce(&mut Option<Heap>) -> T) -> T {
        let mut heap = self.heap.lock();
        let result = change(&mut heap);
        self.bytes.store(heap.as_ref().map_or(0, Heap::size_bytes), Ordering::Relaxed);
        result
    }
}

/// A key, as a span of `Heap::parts`, with its next version. Entries sort by version and then by
/// key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    version: Version,
    start: u32,
    end: u32,
}

impl Entry {
    fn part(self, parts: &[u8]) -> &[u8] {
        &parts[self.start as usize..self.end as usize]
    }
}

/// The keys that have records from `next` on, and up to version `upto`.
#[derive(Debug)]
struct Heap {
    entries: BinaryHeap<Reverse<Entry>>,
    /// The key prefixes, in key order.
    parts: Vec<u8>,
    /// The version and the key at which the next page begins.
    next: (Version, Bytes),
    upto: Version,
    /// Whether the pass over the range is complete.
    is_collected: bool,
    /// The version up to which the first pass has looked, and so up to which the zones are valid.
    goal: Version,
    zones: Zones,
}

impl Heap {
    fn new(asked: &Between) -> Self {
        Self {
            entries: BinaryHeap::new(),
            parts: Vec::new(),
            next: start_of(asked),
            upto: asked.upto,
            is_collected: false,
            goal: asked.upto,
            zones: Zones::default(),
        }
    }

    /// Begins a pass for the versions that the heap has given up, once the watcher has reached
    /// them.
    fn restart_if_used_up(&mut self, asked: &Between) {
        if self.is_collected && (self.upto..self.goal).contains(&asked.after) {
            let zones = std::mem::take(&mut self.zones);
            *self = Self { upto: self.goal, goal: self.goal, zones, ..Self::new(asked) };
        }
    }

    fn size_bytes(&self) -> usize {
        self.parts.len() + self.entries.len() * size_of::<Entry>()
    }

    /// Returns whether the heap can serve a page. The watcher may be ahead, if an identical watch
    /// has shared pages with it.
    fn covers(&self, asked: &Between) -> bool {
        if self.is_collected {
            self.next <= start_of(asked) && asked.after < self.upto
        } else {
            self.next == start_of(asked)
        }
    }

    /// Continues the pass. The page has the events of the version that follows `asked.after`.
    fn collect(
        &mut self,
        engine: &dyn Engine,
        hints: &Hints,
        asked: &Between,
    ) -> Result<Events, Fault> {
        let first = following(asked.after);
        let mut page = Filling::new(Some(engine), asked.filters);
        if let Some(zone) = self.zones.first_due(&asked.range, self.upto) {
            let end = self.read_zone(engine, hints, zone, asked.after, &mut page)?;
            if end != asked.range.end {
                self.next = (first, end.clone());
                return Ok(page.end_at(&asked.range, first, &end, asked.after));
            }
        }

        self.next = (following(first), Bytes::new());
        self.is_collected = true;
        Ok(page.end_even(first))
    }

    /// Collects as many keys of a zone as one page may read, and returns where they end.
    fn read_zone(
        &mut self,
        engine: &dyn Engine,
        hints: &Hints,
        zone: KeyRange,
        after: Version,
        page: &mut Filling<'_>,
    ) -> Result<Bytes, Fault> {
        let (from, to) = schema::data(&zone);
        let mut walk = Forward::skipping(engine, Some(hints), &zone, following(after), after)?;
        let mut spare = engine.cursor(&from, &to)?;

        let mut lowest = Version::MAX;
        let mut read_bytes = 0;
        while let Some(bytes) =
            walk.next_record_bytes().filter(|_| read_bytes < read_bytes_max() && !page.is_full())
        {
            read_bytes += RECORD_BYTES_MIN + bytes;
            walk.pass(|cursor, part, version| {
                if version > after {
                    page.push_record(&key_of(part)?, version, cursor)
                } else {
                    Ok(())
                }
            })?;

            let Some((part, version)) = walk.next_version(spare.as_mut())? else { continue };
            lowest = lowest.min(version);
            if version <= self.upto {
                self.push(part, version);
            }
        }

        let end = walk.resume()?.unwrap_or(zone.end);
        self.zones.note(KeyRange::new(zone.start, end.clone()), lowest);
        Ok(end)
    }

    /// Reads the next events, by version and then by key.
    fn merge(&mut self, engine: &dyn Engine, asked: &Between) -> Result<Events, Fault> {
        let upto = asked.upto.min(self.upto);
        let start = start_of(asked);
        let (from, to) = schema::data(&KeyRange::all());
        let mut versions = engine.cursor(&from, &to)?;
        let mut page = Filling::new(Some(engine), asked.filters);

        let mut read_bytes = 0;
        while let Some(&Reverse(entry)) =
            self.entries.peek().filter(|entry| entry.0.version <= upto)
        {
            let part = entry.part(&self.parts);
            let key = key_of(part)?;
            self.next = (entry.version, key.clone());
            if page.is_full() || read_bytes >= read_bytes_max() {
                return Ok(page.end_at(
                    &asked.range,
                    entry.version,
                    &key,
                    Version(entry.version.0 - 1),
                ));
            }

            self.entries.pop();
            versions.seek_for_prev(&at(part, entry.version.max(start.0)))?;
            if version_here(&*versions, part)? == Some(entry.version) {
                if self.next >= start {
                    read_bytes += RECORD_BYTES_MIN + versions.value().len();
                    page.push_record(&key, entry.version, &*versions)?;
                }
                versions.prev()?;
            }
            if let Some(version) =
                version_here(&*versions, part)?.filter(|version| *version <= self.upto)
            {
                self.entries.push(Reverse(Entry { version, ..entry }));
            }
        }
        self.next = (following(upto), Bytes::new());
        Ok(page.end_even(upto))
    }

    /// Adds a key that sorts after all others.
    fn push(&mut self, part: &[u8], version: Version) {
        let start = self.parts.len() as u32;
        self.parts.extend_from_slice(part);
        self.entries.push(Reverse(Entry { version, start, end: self.parts.len() as u32 }));
    }

    /// Lowers `upto` so that at least a quarter of the keys are dropped.
    fn shrink(&mut self) {
        let parts = std::mem::take(&mut self.parts);
        let mut entries = std::mem::take(&mut self.entries).into_vec();
        if entries.is_empty() {
            return;
        }

        let quarter = entries.len() / 4;
        let (_, Reverse(dropped), _) = entries.select_nth_unstable(quarter);
        self.upto = Version(dropped.version.0 - 1);
        entries.retain(|entry| entry.0.version <= self.upto);

        entries.sort_unstable_by_key(|entry| entry.0.start);
        entries.into_iter().for_each(|Reverse(entry)| self.push(entry.part(&parts), entry.version));
    }
}

fn read_bytes_max() -> usize {
    simulation::threshold("watch-page-records", PAGE_READ_BYTES_MAX, 1024)
}

fn following(version: Version) -> Version {
    Version(version.0.saturating_add(1))
}

fn start_of(asked: &Between) -> (Version, Bytes) {
    (following(asked.after), asked.range.start.clone())
}
