//! Keys with a TTL. Each has a deadline record `(version, deadline)` in the engine. A plain put does not remove that
//! record, because a put reads nothing. At its deadline the record is deleted, and so is the key if it still has the
//! recorded version.
//!
//! Once a minute, the leader scans the records and keeps the keys that expire soon in memory (`Soon`). Apply adds newly
//! written keys to that set.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kontiki_types::limits::{ENTRY_BYTES_MAX, LEASE_KEYS_MAX, SCAN_ROWS_MAX};
use kontiki_types::{Fault, KeyRange, Version, encoding};
use serde::{Deserialize, Serialize};

use super::{Ends, Table, decode, walk};
use crate::engine::{Batch, Engine};
use crate::schema::{self, Key};

/// The maximum size of one partition's in-memory set of keys that expire soon, in bytes. Keys that do not fit are found by a
/// later scan, once there is room.
const SOON_BYTES_MAX: usize = 32 * 1024 * 1024;
/// The memory overhead of each key in the set of keys that expire soon, in bytes.
const SOON_KEY_BYTES: usize = 128;
/// How long a `Shift` is kept after the last deadline that it affects, in milliseconds. All the affected keys are gone by then.
const SHIFT_KEPT_MS: u64 = 24 * 60 * 60 * 1000;

/// An offset that converts the deadlines of an absorbed partition to this partition's lease clock, so that a merge need not
/// rewrite any deadline record.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Shift {
    pub(super) range: KeyRange,
    /// The offset applies only to deadline records with a version at or below this one.
    pub(super) upto: Version,
    pub(super) by_ms: i64,
    /// An upper bound on the shifted deadlines.
    pub(super) latest: u64,
}

/// The keys with a TTL whose deadlines are at or before `until`. Not part of the replicated state.
#[derive(Debug, Default)]
pub(super) struct Soon {
    until: u64,
    by_key: BTreeMap<Bytes, u64>,
    by_deadline: BTreeSet<(u64, Bytes)>,
    bytes: usize,
}

impl Soon {
    fn set(&mut self, key: &[u8], deadline: u64) {
        self.remove(key);
        if deadline <= self.until {
            let key = Bytes::copy_from_slice(key);
            self.bytes += key.len() + SOON_KEY_BYTES;
            self.by_key.insert(key.clone(), deadline);
            self.by_deadline.insert((deadline, key));
        }
        while let Some((deadline, key)) = self.by_deadline.last().filter(|_| self.bytes > SOON_BYTES_MAX).cloned() {
            self.until = deadline.saturating_sub(1);
            self.remove(&key);
        }
    }

    fn remove(&mut self, key: &[u8]) {
        if let Some((key, deadline)) = self.by_key.remove_entry(key) {
            self.bytes -= key.len() + SOON_KEY_BYTES;
            self.by_deadline.remove(&(deadline, key));
        }
    }
}

impl Table {
    /// Returns whether the leader must scan the deadline records: some keys that expire by `upto_ms` may not be in memory,
    /// and there is room for more.
    pub fn needs_walk(&self, upto_ms: u64) -> bool {
        self.lease_clock.is_some_and(|state| state.latest > 0)
            && self.soon.as_ref().is_none_or(|soon| soon.until < upto_ms && soon.bytes <= SOON_BYTES_MAX / 2)
    }

    /// From now on, keeps in memory each written key that expires by `until_ms`. The caller must scan for keys that were written
    /// earlier.
    pub fn keep_soon(&mut self, until_ms: u64) {
        self.soon.get_or_insert_default().until = until_ms;
    }

    /// Drops the in-memory set of keys that expire soon, and stops maintaining it.
    pub fn forget_soon(&mut self) {
        self.soon = None;
    }

    /// Returns the keys of the in-memory set that have expired as of the lease clock timestamp `led_ms`, with their deadlines,
    /// earliest first.
    pub fn timed_over(&self, led_ms: u64) -> impl Iterator<Item = &(u64, Bytes)> {
        self.soon.iter().flat_map(|soon| &soon.by_deadline).take_while(move |(deadline, _)| *deadline <= led_ms)
    }

    /// Gives a key a deadline, and returns its deadline record.
    pub(crate) fn set_ttl(&mut self, key: &[u8], version: Version, ttl_ms: u64, batch: &mut Batch) -> (Version, u64) {
        let deadline = self.led_ms().saturating_add(ttl_ms);
        if self.lease_clock.is_none_or(|state| state.latest < deadline) {
            self.update_lease_clock(batch, |state| state.latest = deadline);
        }
        batch.put(&Key::Timed { key }.encode(), &encoding::encode(&(version, deadline)));
        self.note_soon(key, Some(deadline));
        (version, deadline)
    }

    /// Carries the deadline of a key's `old` record over to a new version, and returns the new record. The new record stores the
    /// deadline already converted to this partition's lease clock, because `deadline_of` adds a merge's offset (`Shift`) only to
    /// records that were written before that merge.
    pub(crate) fn keep_deadline(&self, key: &[u8], old: (Version, u64), version: Version, batch: &mut Batch) -> (Version, u64) {
        let record = (version, self.deadline_of(key, old));
        batch.put(&Key::Timed { key }.encode(), &encoding::encode(&record));
        record
    }

    /// Updates the set of keys that expire soon with a key's deadline, or removes the key if it has none.
    pub(crate) fn note_soon(&mut self, key: &[u8], deadline: Option<u64>) {
        match (&mut self.soon, deadline) {
            (Some(soon), Some(deadline)) => soon.set(key, deadline),
            (Some(soon), None) => soon.remove(key),
            (None, _) => {}
        }
    }

    /// Converts a record's deadline to this partition's lease clock, by adding the offsets from earlier merges.
    pub(crate) fn deadline_of(&self, key: &[u8], (version, deadline): (Version, u64)) -> u64 {
        let shifts = self.shifts.iter().filter(|shift| version <= shift.upto && shift.range.contains(key));
        deadline.saturating_add_signed(shifts.fold(0, |sum, shift| shift.by_ms.saturating_add(sum)))
    }

    pub(super) fn drop_old_shifts(&mut self, batch: &mut Batch) {
        let (before, now) = (self.shifts.len(), self.led_ms());
        self.shifts.retain(|shift| now <= shift.latest.saturating_add(SHIFT_KEPT_MS));
        if self.shifts.len() < before {
            self.store_shifts(batch);
        }
    }

    pub(super) fn store_shifts(&self, batch: &mut Batch) {
        let key = Key::<&[u8]>::Shifts { partition: self.partition }.encode();
        if self.shifts.is_empty() { batch.delete(&key) } else { batch.put(&key, &encoding::encode(&self.shifts)) }
    }
}

impl Ends {
    /// Reads the deadline record of a key.
    pub(crate) fn deadline_record(engine: &dyn Engine, key: &[u8]) -> Result<Option<(Version, u64)>, Fault> {
        let key = Key::Timed { key }.encode();
        engine.get(&key)?.map(|record| decode(&key, &record)).transpose()
    }

    /// Returns the first keys of a range that have a deadline record, as many as fit in one log entry.
    pub(crate) fn timed_keys(engine: &dyn Engine, range: &KeyRange) -> Result<Vec<Bytes>, Fault> {
        let (mut keys, mut bytes) = (Vec::new(), 0);
        walk(engine, schema::timed(range), |key, _, _| {
            if let Key::Timed { key } = key {
                bytes += key.len();
                keys.push(key);
            }
            Ok(keys.len() < LEASE_KEYS_MAX && bytes < ENTRY_BYTES_MAX / 2)
        })?;
        Ok(keys)
    }

    /// Reads one page of deadline records starting at `from`, and adds the keys that expire soon to the in-memory set. Returns
    /// the start of the next page.
    pub(crate) fn walk_timed(&self, engine: &dyn Engine, from: &Bytes) -> Result<Option<Bytes>, Fault> {
        let range = self.lock().range.intersect(&KeyRange::new(from.clone(), Bytes::new()));
        let (mut left, mut resume) = (SCAN_ROWS_MAX, None);
        walk(engine, schema::timed(&range), |key, on_disk, record| {
            let Key::Timed { key } = key else { return Ok(true) };
            if left == 0 {
                resume = Some(key);
                return Ok(false);
            }
            let (record, mut table) = (decode(on_disk, record)?, self.lock());
            // Skip a key that is already in memory. An applied write put it there, with a newer deadline than this cursor sees.
            if table.range.contains(&key) && table.soon.as_ref().is_some_and(|soon| !soon.by_key.contains_key(&key)) {
                let deadline = table.deadline_of(&key, record);
                table.note_soon(&key, Some(deadline));
            }
            left -= 1;
            Ok(true)
        })?;
        Ok(resume)
    }
}
