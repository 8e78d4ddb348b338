//! What watches and the keeper of ends read of a replica. Tail and history answer the same question: what lies above this
//! version, up to that closed one?

use bytes::Bytes;
use kontiki_types::lease::Lifetimes;
use kontiki_types::limits::{SCAN_KEYS_LOOKED_AT_MAX, UPDATE_BYTES_MAX};
use kontiki_types::read::Changes;
use kontiki_types::watch::Event;
use kontiki_types::{CallError, Fault, KeyRange, Read, Reject, Version};

use super::{MachineReader, View, check_horizon};
use crate::ends::Ends;
use crate::engine::Engine;
use crate::machine::tail::Tail;
use crate::mvcc::{self, Between, Events};

impl MachineReader {
    /// Keeps so many bytes of the newest rows in memory from now on; none with 0.
    pub fn keep_tail(&self, bytes_max: usize) {
        let mut kept = self.published.tail.write();
        if bytes_max == 0 {
            *kept = None;
            return;
        }
        let View { clock, locks, .. } = self.published.view();
        let tail = kept.get_or_insert_with(|| Tail::new(clock, locks.closed(clock), bytes_max));
        tail.bytes_max = bytes_max;
        tail.trim();
    }

    /// The bytes of the tail.
    pub fn tail_bytes(&self) -> usize {
        self.published.tail.read().as_ref().map_or(0, |tail| tail.bytes)
    }

    /// The closed version: no row comes at or below it any more. While a transaction is prepared it is below the clock.
    pub fn closed(&self) -> Version {
        let of_tail = self.published.tail.read().as_ref().map(|tail| tail.closed);
        of_tail.unwrap_or_else(|| {
            let view = self.published.view.read();
            view.locks.closed(view.clock)
        })
    }

    /// Shows `each` the internal key and the version of every row above one version up to a closed one, oldest first.
    /// Returns `false`, and shows none, if the tail does not reach back so far.
    pub fn tail_keys(&self, after: Version, upto: Version, mut each: impl FnMut(&[u8], Version)) -> bool {
        let tail = self.published.tail.read();
        let Some(versions) = tail.as_ref().and_then(|tail| tail.between(after, upto)) else { return false };
        versions.flat_map(|(_, rows)| rows).for_each(|row| each(&row.key, row.version));
        true
    }

    /// One page of events, if that needs no look at the engine.
    pub fn events_in_memory(&self, asked: &Between) -> Result<Option<Events>, CallError> {
        self.published.view.read().check_holds(&read_of(&asked.range))?;
        let rows = if asked.filters.with_previous { None } else { self.tail_rows(asked) };
        Ok(rows.map(|(rows, upto)| mvcc::page_of_rows(None, asked, rows, upto)).transpose()?)
    }

    /// One page of events. Blocks. Rejects as [`MachineReader::read`] does; `VersionInFuture` if `upto` is not closed.
    pub fn events(&self, asked: &Between) -> Result<Events, CallError> {
        let closed = self.closed();
        if asked.upto > closed {
            return Err(Reject::VersionInFuture { version: asked.upto, newest: closed }.into());
        }
        if asked.after >= asked.upto {
            return Ok(Events { events: Vec::new(), reached: kontiki_types::watch::Frontier::even(asked.after) });
        }
        self.read_kept(&asked.range, asked.after, |engine| match self.tail_rows(asked) {
            Some((rows, upto)) => mvcc::page_of_rows(Some(engine), asked, rows, upto),
            None => mvcc::history(engine, asked),
        })
    }

    /// Whole versions from the tail, about a page of them, and the version up to which that is all.
    fn tail_rows(&self, asked: &Between) -> Option<(Vec<Event>, Version)> {
        let tail = self.published.tail.read();
        let tail = tail.as_ref().filter(|tail| asked.upto <= tail.closed)?;
        let (mut found, mut bytes, mut looked_at) = (Vec::new(), 0, 0);
        for (version, rows) in tail.between(asked.after, asked.upto)? {
            let inside = rows[rows.partition_point(|row| row.key < asked.range.start)..].iter();
            for row in inside.take_while(|row| asked.range.contains(&row.key)) {
                (bytes, looked_at) = (bytes + row.size_bytes(), looked_at + 1);
                found.push(row.clone());
            }
            looked_at += 1;
            if bytes >= UPDATE_BYTES_MAX || looked_at >= SCAN_KEYS_LOOKED_AT_MAX {
                return Some((found, *version));
            }
        }
        Some((found, asked.upto.max(asked.after)))
    }

    /// One page of the rows that end, at a version that a scan has read. Blocks.
    pub fn lifetimes(&self, range: &KeyRange, at: Version) -> Result<Lifetimes, CallError> {
        let View { clock, has_ends, .. } = self.published.view();
        if at > clock {
            return Err(Reject::VersionInFuture { version: at, newest: clock }.into());
        }
        self.read_kept(range, at, |engine| {
            if has_ends && !range.is_empty() { mvcc::lifetimes(engine, range, at) } else { Ok((Vec::new(), None)) }
        })
    }

    /// Whether anything was ever to end in this partition.
    pub fn has_ends(&self) -> bool {
        self.published.view.read().has_ends
    }

    /// The led time, the leases and the timed keys that end soon.
    pub fn ends(&self) -> Ends {
        self.published.ends.read().clone()
    }

    /// Reads one page of the records of timed keys, from a key on, and keeps those in [`MachineReader::ends`] that end soon.
    /// Returns where the next page starts. Blocks.
    pub fn walk_timed(&self, from: &Bytes) -> Result<Option<Bytes>, CallError> {
        let gate = self.open()?;
        Ok(self.ends().walk_timed(gate.as_ref(), from)?)
    }

    /// The first keys of a range that have a deadline recorded, whether or not they still exist. Blocks.
    pub fn timed_keys(&self, range: &KeyRange) -> Result<Vec<Bytes>, CallError> {
        let gate = self.open()?;
        Ok(Ends::timed_keys(gate.as_ref(), range)?)
    }

    /// Reads a range, and checks before and after that it lies here and has its history since a version.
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
