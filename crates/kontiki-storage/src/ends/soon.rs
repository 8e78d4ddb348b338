//! The leader's index of TTL deadlines, in memory. It is not part of the replicated state.
//!
//! Keys that expire soon are held one by one. The others are summarised in *chunks* of consecutive
//! keys, each with a lower bound on its deadlines. A chunk's records are read only when that bound
//! comes near, so expiry costs at most one chunk for each key.
//!
//! **Invariant:** each deadline record is held by key, or is no earlier than its chunk's bound, or
//! its chunk is being read.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};

use bytes::Bytes;
use kontiki_types::KeyRange;

/// The maximum size of one partition's in-memory set of keys that expire soon, in bytes. Keys that
/// do not fit are found by a later scan, once there is room.
const SOON_BYTES_MAX: usize = 32 * 1024 * 1024;
/// The memory overhead of each key in the set of keys that expire soon, in bytes.
const SOON_KEY_BYTES: usize = 128;
/// The number of keys in a new chunk. It doubles whenever the chunks outgrow [`CHUNKS_BYTES_MAX`].
const CHUNK_KEYS: usize = 64;
const CHUNKS_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The memory overhead of each chunk, in bytes.
const CHUNK_BYTES: usize = 80;

/// The keys whose deadlines are at or before `until`, and a summary of the others.
#[derive(Debug)]
pub(super) struct Soon {
    pub(super) until: u64,
    by_key: BTreeMap<Bytes, u64>,
    pub(super) by_deadline: BTreeSet<(u64, Bytes)>,
    bytes: usize,
    /// The start of each chunk, and the bound on its deadlines. The first chunk starts at the empty
    /// key.
    chunks: BTreeMap<Bytes, u64>,
    chunks_bytes: usize,
    pub(super) chunk_keys: usize,
}

impl Default for Soon {
    fn default() -> Self {
        Self {
            until: 0,
            by_key: BTreeMap::new(),
            by_deadline: BTreeSet::new(),
            bytes: 0,
            chunks: BTreeMap::from([(Bytes::new(), 0)]),
            chunks_bytes: CHUNK_BYTES,
            chunk_keys: CHUNK_KEYS,
        }
    }
}

impl Soon {
    pub(super) fn has_room(&self) -> bool {
        self.bytes <= SOON_BYTES_MAX / 2
    }

    pub(super) fn set(&mut self, key: &[u8], deadline: u64) {
        self.remove(key);
        if deadline > self.until {
            return self.lower_bound(key, deadline);
        }

        let key = Bytes::copy_from_slice(key);
        self.bytes += key.len() + SOON_KEY_BYTES;
        self.by_key.insert(key.clone(), deadline);
        self.by_deadline.insert((deadline, key));
        while let Some((deadline, key)) =
            self.by_deadline.last().filter(|_| self.bytes > SOON_BYTES_MAX).cloned()
        {
            self.until = self.until.min(deadline.saturating_sub(1));
            self.remove(&key);
            self.lower_bound(&key, deadline);
        }
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        if let Some((key, deadline)) = self.by_key.remove_entry(key) {
            self.bytes -= key.len() + SOON_KEY_BYTES;
            self.by_deadline.remove(&(deadline, key));
        }
    }

    /// Returns the first chunk that must be read, beginning with the one that contains `from`. Its
    /// bound is reset to `unwritten`, the earliest deadline that a cursor may not see yet. The
    /// caller must pass its records to [`Soon::load`].
    pub(super) fn take_due(&mut self, from: &Bytes, unwritten: u64) -> Option<KeyRange> {
        let first = self.chunks.range::<Bytes, _>(..=from).next_back()?.0.clone();
        let (start, bound) =
            self.chunks.range_mut(first..).find(|(_, bound)| **bound <= self.until)?;
        *bound = unwritten;

        let start = start.clone();
        let end = self
            .chunks
            .range::<Bytes, _>((Excluded(&start), Unbounded))
            .next()
            .map(|(end, _)| end.clone());
        Some(KeyRange::new(start, end.unwrap_or_default()))
    }

    /// Takes the keys and deadlines of the chunk at `start`, and divides it if it has grown.
    /// `unread` is its first key that was not read, if any.
    pub(super) fn load(&mut self, start: &Bytes, records: &[(Bytes, u64)], unread: Option<&Bytes>) {
        // Writes may have lowered the bound while the chunk was read.
        let bound = self.chunks.get(start).copied().unwrap_or(0);
        if let Some(unread) = unread {
            self.add_chunk(unread, 0);
        }
        for chunk in records.chunks(self.chunk_keys).skip(1) {
            self.add_chunk(&chunk[0].0, bound);
        }

        for (key, deadline) in records {
            // A key that is already held was put there by a write, which may be newer than this
            // record.
            if !self.by_key.contains_key(key) {
                self.set(key, *deadline);
            }
        }
    }

    /// Drops the chunks that summarise nothing. Call it when no chunk is being read.
    pub(super) fn prune(&mut self) {
        self.chunks.retain(|start, bound| start.is_empty() || *bound < u64::MAX);
        self.chunks_bytes = self.chunks.keys().map(|start| start.len() + CHUNK_BYTES).sum();
    }

    /// Joins the chunks in pairs, if they take too much memory. The boundary at `resume` stays, so
    /// that a scan never goes back.
    pub(super) fn shrink(&mut self, resume: &Bytes) {
        if self.chunks_bytes <= CHUNKS_BYTES_MAX {
            return;
        }
        let seconds = self.chunks.iter().skip(1).step_by(2).filter(|(start, _)| *start != resume);
        let seconds: Vec<_> = seconds.map(|(start, bound)| (start.clone(), *bound)).collect();
        for (start, bound) in seconds {
            self.chunks.remove(&start);
            self.chunks_bytes -= start.len() + CHUNK_BYTES;
            self.lower_bound(&start, bound);
        }
        self.chunk_keys *= 2;
    }

    fn add_chunk(&mut self, start: &[u8], bound: u64) {
        self.chunks_bytes += start.len() + CHUNK_BYTES;
        self.chunks.insert(Bytes::copy_from_slice(start), bound);
    }

    fn lower_bound(&mut self, key: &[u8], deadline: u64) {
        if let Some((_, bound)) =
            self.chunks.range_mut::<[u8], _>((Unbounded, Included(key))).next_back()
        {
            *bound = deadline.min(*bound);
        }
    }
}
