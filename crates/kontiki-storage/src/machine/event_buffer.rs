//! The event buffer: the newest rows of a replica, kept in memory while the replica is watched. All
//! watchers share it.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use kontiki_types::Version;
use kontiki_types::watch::Event;

use crate::engine::{Batch, Change};
use crate::mvcc::{self, Flags, Kind};
use crate::schema;

/// The memory overhead of a buffered row, in bytes, in addition to the row size that counts towards
/// limits.
const ROW_BYTES: usize = 192;

#[derive(Debug)]
pub(super) struct EventBuffer {
    /// The rows, grouped by version and sorted by key within each version. Keys include their
    /// namespace prefix.
    rows: BTreeMap<Version, Vec<Event>>,
    /// The buffer holds every row above this version.
    since: Version,
    /// No new row can appear at or below this version.
    pub(super) closed: Version,
    pub(super) bytes: usize,
    pub(super) bytes_max: usize,
}

impl EventBuffer {
    /// Creates an empty buffer for a replica with this clock.
    pub(super) fn new(clock: Version, closed: Version, bytes_max: usize) -> Self {
        Self { rows: BTreeMap::new(), since: clock, closed, bytes: 0, bytes_max }
    }

    /// Adds the rows of a batch. They share one allocation.
    pub(super) fn follow(&mut self, batch: &Batch, closed: Version) {
        let mut bytes = Vec::new();
        let mut ends = Vec::new();
        let records =
            || batch.changes().filter_map(data_of).filter(|(_, version, ..)| *version > self.since);
        bytes.reserve_exact(records().map(|(part, .., record)| part.len() + record.len()).sum());

        for (part, version, on_disk, record) in records() {
            let start = bytes.len();
            // Decoding cannot fail, because this state machine has just encoded these records.
            let (Some(()), Ok(kind)) =
                (schema::put_data_key(&mut bytes, part), mvcc::kind(on_disk, record))
            else {
                continue;
            };
            let key = start..bytes.len();
            bytes.extend_from_slice(mvcc::value(record));
            ends.push((
                version,
                key.clone(),
                (kind == Kind::Put).then_some(key.end..bytes.len()),
                mvcc::flags(record) == Flags::Expired,
            ));
        }

        let bytes = Bytes::from(bytes);
        for of_one in ends.chunk_by(|one, next| one.0 == next.0) {
            let version = of_one[0].0;
            let rows = self.rows.entry(version).or_default();
            self.bytes -= size(rows);
            rows.reserve_exact(of_one.len());

            for (_, key, value, expired) in of_one {
                let mut event = Event::new(
                    bytes.slice(key.clone()),
                    value.clone().map(|value| bytes.slice(value)),
                    version,
                );
                event.expired = *expired;
                rows.push(event);
            }

            // Of two records with the same key and version, the later one wins, as in the engine.
            rows.reverse();
            rows.sort_by(|one, other| one.key.cmp(&other.key));
            rows.dedup_by(|one, other| one.key == other.key);
            self.bytes += size(rows);
        }

        self.closed = closed;
        self.trim();
    }

    /// Drops the oldest versions until the buffer is within its capacity.
    pub(super) fn trim(&mut self) {
        while let Some(oldest) = self.rows.first_entry().filter(|_| self.bytes > self.bytes_max) {
            self.since = *oldest.key();
            self.bytes -= size(&oldest.remove());
        }
    }

    /// Returns the rows above `after` and up to `upto`, by version. Returns `None` if the buffer
    /// does not reach back that far.
    pub(super) fn between(
        &self,
        after: Version,
        upto: Version,
    ) -> Option<impl Iterator<Item = (&Version, &Vec<Event>)>> {
        (after >= self.since)
            .then(|| self.rows.range((Bound::Excluded(after), Bound::Included(upto.max(after)))))
    }
}

/// A row's key prefix, version, engine key and record.
type Record<'a> = (&'a [u8], Version, &'a [u8], &'a [u8]);

fn data_of(change: Change<'_>) -> Option<Record<'_>> {
    let Change::Put { key, value } = change else { return None };
    schema::split_data(key).map(|(part, version)| (part, version, key, value))
}

fn size(rows: &[Event]) -> usize {
    rows.iter().map(|row| row.size_bytes() + ROW_BYTES).sum()
}
