//! The reads that watches and the expiry loop make on a replica. The `EventBuffer` and the engine's
//! history answer the same question: which rows were written after a given version and up to a
//! *closed* version, at or below which no new row can appear?

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kontiki_types::lease::{Lifetime, Lifetimes, Ttl};
use kontiki_types::limits::{SCAN_KEYS_LOOKED_AT_MAX, UPDATE_BYTES_MAX};
use kontiki_types::read::Changes;
use kontiki_types::txn::Spans;
use kontiki_types::watch::Event;
use kontiki_types::{CallError, Fault, KeyRange, Read, Reject, Version};

use super::{MachineReader, View, check_horizon};
use crate::ends::Ends;
use crate::engine::Engine;
use crate::machine::event_buffer::EventBuffer;
use crate::mvcc::{self, Backlog, Between, Events, Flags};
use crate::schema::Key;

impl MachineReader {
    /// Sets the capacity of the event buffer, which keeps the newest rows in memory from now on. 0
    /// disables the buffer.
    pub fn keep_tail(&self, bytes_max: usize) {
        let mut kept = self.published.event_buffer.write();
        if bytes_max == 0 {
            *kept = None;
            return;
        }
        let View { clock, locks, .. } = self.published.view();
        let buffer =
            kept.get_or_insert_with(|| EventBuffer::new(clock, locks.closed(clock), bytes_max));
        buffer.bytes_max = bytes_max;
        buffer.trim();
    }

    /// Returns the size of the event buffer, in bytes.
    pub fn tail_bytes(&self) -> usize {
        self.published.event_buffer.read().as_ref().map_or(0, |buffer| buffer.bytes)
    }

    /// Returns the closed version: no new row can appear at or below it. It can lag behind the
    /// clock while a transaction is prepared.
    pub fn closed(&self) -> Version {
        let of_buffer = self.published.event_buffer.read().as_ref().map(|buffer| buffer.closed);
        of_buffer.unwrap_or_else(|| {
            let view = self.published.view.read();
            view.locks.closed(view.clock)
        })
    }

    /// Calls `each` with the internal key and version of every row above `after` and up to `upto`,
    /// oldest first. `upto` must be closed: no new row can appear at or below it. Returns `false`,
    /// without calling `each`, if the event buffer does not reach back to `after`.
    pub fn tail_keys(
        &self,
        after: Version,
        upto: Version,
        mut each: impl FnMut(&[u8], Version),
    ) -> bool {
        let buffer = self.published.event_buffer.read();
        let Some(versions) = buffer.as_ref().and_then(|buffer| buffer.between(after, upto)) else {
            return false;
        };
        versions.flat_map(|(_, rows)| rows).for_each(|row| each(&row.key, row.version));
        true
    }

    /// Returns one page of events from memory, or `None` if they would have to be read from the
    /// engine.
    pub fn events_in_memory(&self, asked: &Between) -> Result<Option<Events>, CallError> {
        self.published.view.read().check_holds(&read_of(&asked.range))?;
        let rows = if asked.filters.with_previous { None } else { self.buffered_rows(asked) };
        Ok(rows.map(|(rows, upto)| mvcc::page_of_rows(None, asked, rows, upto)).transpose()?)
    }

    /// Returns one page of events. Blocks. Fails as [`MachineReader::read`] does, and with
    /// `VersionInFuture` if `upto` is above the closed version.
    pub fn events(&self, asked: &Between) -> Result<Events, CallError> {
        self.events_with(asked, None)
    }

    /// Like [`MachineReader::events`]. If the same `backlog` is passed for all pages of a watch,
    /// they are in version order.
    pub fn events_with(
        &self,
        asked: &Between,
        backlog: Option<&Arc<Backlog>>,
    ) -> Result<Events, CallError> {
        let closed = self.closed();
        if asked.upto > closed {
            return Err(Reject::VersionInFuture { version: asked.upto, newest: closed }.into());
        }
        if asked.after >= asked.upto {
            return Ok(Events {
                events: Vec::new(),
                reached: kontiki_types::watch::Frontier::even(asked.after),
            });
        }
        self.read_kept(&asked.range, asked.after, |engine| match self.buffered_rows(asked) {
            Some((rows, upto)) => mvcc::page_of_rows(Some(engine), asked, rows, upto),
            None => self.stored_events(engine, asked, backlog),
        })
    }

    /// Reads one page from the engine, in the cheapest way that is open to it.
    fn stored_events(
        &self,
        engine: &dyn Engine,
        asked: &Between,
        backlog: Option<&Arc<Backlog>>,
    ) -> Result<Events, Fault> {
        let hints = &self.published.hints;
        if let Some(backlog) = backlog
            && let Some(page) = backlog.resume(engine, hints, asked)?
        {
            return Ok(page);
        }
        if let Some(page) = mvcc::recent_events(engine, hints, asked)? {
            return Ok(page);
        }
        if let Some(backlog) = backlog
            && let Some(page) = backlog.begin(engine, hints, asked)?
        {
            return Ok(page);
        }
        mvcc::history_with(engine, Some(hints), asked)
    }

    /// Returns about one page of events from the event buffer, and the version up to which they are
    /// complete. The events of one version are never split.
    fn buffered_rows(&self, asked: &Between) -> Option<(Vec<Event>, Version)> {
        let buffer = self.published.event_buffer.read();
        let buffer = buffer.as_ref().filter(|buffer| asked.upto <= buffer.closed)?;
        let mut found = Vec::new();
        let mut bytes = 0;
        let mut looked_at = 0;
        for (version, rows) in buffer.between(asked.after, asked.upto)? {
            let inside = rows[rows.partition_point(|row| row.key < asked.range.start)..].iter();
            for row in inside.take_while(|row| asked.range.contains(&row.key)) {
                bytes += row.size_bytes();
                looked_at += 1;
                found.push(row.clone());
            }
            looked_at += 1;
            if bytes >= UPDATE_BYTES_MAX || looked_at >= SCAN_KEYS_LOOKED_AT_MAX {
                return Some((found, *version));
            }
        }
        Some((found, asked.upto.max(asked.after)))
    }

    /// Returns one page of the keys that have a TTL or a lease at version `at`. The caller has
    /// already scanned the range at that version. `lease_clock_ms` is the leader's lease clock
    /// timestamp, or 0 on any other replica. Blocks.
    pub fn lifetimes(
        &self,
        range: &KeyRange,
        at: Version,
        lease_clock_ms: u64,
    ) -> Result<Lifetimes, CallError> {
        let View { clock, has_expiry, .. } = self.published.view();
        if at > clock {
            return Err(Reject::VersionInFuture { version: at, newest: clock }.into());
        }
        self.read_kept(range, at, |engine| {
            if has_expiry && !range.is_empty() {
                mvcc::lifetimes_with(
                    engine,
                    Some(&self.published.hints),
                    range,
                    at,
                    |key, version, lifetime| {
                        self.left_of_row(engine, key, version, lifetime, lease_clock_ms)
                    },
                )
            } else {
                Ok((Vec::new(), None))
            }
        })
    }

    /// Returns the time that the row with this version and TTL has left, or `None` if a later write
    /// has lost its deadline.
    fn left_of_row(
        &self,
        engine: &dyn Engine,
        key: &[u8],
        version: Version,
        lifetime: Lifetime,
        lease_clock_ms: u64,
    ) -> Result<Option<u64>, Fault> {
        let flags_at = |version| {
            Ok::<_, Fault>(
                mvcc::value_and_flags(engine.newest(&Key::Data { key, version }.encode())?)?.1,
            )
        };
        let Some(record) = Ends::deadline_record(engine, key)? else {
            return Ok((flags_at(Version::MAX)? == Flags::Expired).then_some(0));
        };
        // A later write with the same TTL has kept the deadline, or has postponed it.
        let (recorded_at, _) = record;
        let applies = recorded_at == version
            || (recorded_at > version && flags_at(recorded_at)? == Flags::Ends(lifetime));
        Ok(applies.then(|| self.left_until(key, record, lease_clock_ms)))
    }

    /// Returns the milliseconds until the deadline in a key's deadline record.
    fn left_until(&self, key: &[u8], record: (Version, u64), lease_clock_ms: u64) -> u64 {
        let expiry = self.ends();
        let table = expiry.lock();
        table.deadline_of(key, record).saturating_sub(lease_clock_ms.max(table.led_ms()))
    }

    /// Returns when a key expires, or `None` if the key is absent at version `at`. `at` is the
    /// clock returned by a read that has just finished, and `lease_clock_ms` is the leader's lease
    /// clock timestamp. Blocks.
    pub fn ttl(
        &self,
        key: &[u8],
        at: Version,
        lease_clock_ms: u64,
    ) -> Result<Option<Ttl>, CallError> {
        self.read_kept(&KeyRange::of_key(key), at, |engine| {
            Ok(
                match mvcc::value_and_flags(
                    engine.newest(&Key::Data { key, version: at }.encode())?,
                )? {
                    (None, _) => None,
                    (_, Flags::Ends(Lifetime::Leased(lease))) => Some(Ttl::Leased(lease)),
                    (_, Flags::Ends(Lifetime::Timed { .. })) => {
                        let record = Ends::deadline_record(engine, key)?;
                        // The deadline record is missing if the key has expired since the read.
                        let left_ms =
                            record.map_or(0, |record| self.left_until(key, record, lease_clock_ms));
                        Some(Ttl::Remaining(Duration::from_millis(left_ms)))
                    }
                    _ => Some(Ttl::Unlimited),
                },
            )
        })
    }

    /// Returns whether this partition has ever had a lease or a key with a TTL.
    pub fn has_ends(&self) -> bool {
        self.published.view.read().has_expiry
    }

    /// Returns the expiry table: the lease clock, the leases, and the keys with a TTL that expire
    /// soon.
    pub fn ends(&self) -> Ends {
        self.published.expiry.read().clone()
    }

    /// Reads one page of deadline records starting at `from`, and adds the keys that expire soon to
    /// [`MachineReader::ends`]. Returns where the next page starts. Blocks.
    pub fn walk_timed(&self, from: &Bytes) -> Result<Option<Bytes>, CallError> {
        let gate = self.open()?;
        Ok(self.ends().walk_timed(gate.as_ref(), from)?)
    }

    /// Returns the keys that are past their deadlines in one page of the deadline records of
    /// `keys`, and where the next page starts. Blocks.
    pub fn overdue_keys(&self, keys: &Spans) -> Result<(Vec<Bytes>, Option<Bytes>), CallError> {
        let gate = self.open()?;
        Ok(self.ends().overdue_keys(gate.as_ref(), keys)?)
    }

    /// The first keys of a range that have a deadline recorded, whether or not they still exist.
    /// Blocks.
    pub fn timed_keys(&self, range: &KeyRange) -> Result<Vec<Bytes>, CallError> {
        let gate = self.open()?;
        Ok(Ends::timed_keys(gate.as_ref(), range)?)
    }

    /// Runs a read of a range. Both before and after the read, checks that this replica serves the
    /// range and still has the range's history from version `since` on.
    fn read_kept<T>(
        &self,
        range: &KeyRange,
        since: Version,
        read: impl FnOnce(&dyn Engine) -> Result<T, Fault>,
    ) -> Result<T, CallError> {
        let check = || {
            let view = self.published.view.read();
            view.check_holds(&read_of(range)).and_then(|()| check_horizon(since, view.horizon))
        };
        let gate = self.open()?;
        check()?;
        let found = read(gate.as_ref())?;
        check()?;
        Ok(found)
    }
}

fn read_of(range: &KeyRange) -> Read {
    Read::Changes(Changes { range: range.clone(), after: Version::ZERO, rows_max: 1, bytes_max: 1 })
}
