//! The journal: the engine keys of a replica's latest data records, in the order in which they were
//! applied. It says which keys have changed recently, which the engine could only find out by
//! reading all of them.
//!
//! Every put pays for the journal, so a key is only appended to a buffer. Readers decode, filter
//! and sort.

use std::collections::VecDeque;
use std::iter;
use std::sync::{Arc, Weak};

use kontiki_types::Version;

use crate::engine::{Batch, CacheBudget};
use crate::{schema, simulation};

/// The size at which a chunk is full. The keys of one batch are never divided.
const CHUNK_BYTES: usize = 4096;
/// Records that appear without a batch count as more bytes than any partition holds.
const UNKNOWN_BYTES: u64 = 1 << 44;

/// The number of bytes that had been appended to a journal at some moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position(u64);

/// The keys of consecutive batches, each after its length.
pub(super) struct Chunk<Keys = Arc<Vec<u8>>> {
    keys: Keys,
    /// The journal's position after this chunk.
    end: u64,
    /// No key of this chunk or of an earlier one has a higher version.
    clock: Version,
    /// All keys of later chunks have higher versions.
    pub(super) closed: Version,
}

impl Chunk {
    /// Returns the key prefix and the version of each record.
    pub(super) fn records(&self) -> impl Iterator<Item = (&[u8], Version)> {
        decode(&self.keys)
    }
}

#[derive(Default)]
pub(super) struct Journal {
    /// The node's budget owns the keys of full chunks, and drops the oldest.
    full: VecDeque<Chunk<Weak<Vec<u8>>>>,
    open: Vec<u8>,
    /// The position at which `open` begins.
    open_at: u64,
    /// The position at which the first chunk begins.
    start: u64,
    /// Every record above this version is in one of the chunks.
    since: Version,
    /// The bytes of all records so far, with their values. It wraps around.
    pub(super) written_bytes: u64,
}

impl Journal {
    pub(super) fn new(clock: Version) -> Self {
        Self { since: clock, ..Self::default() }
    }

    /// Empties the journal, because records have appeared without a batch. Earlier positions become
    /// invalid.
    pub(super) fn reset(&mut self, clock: Version) {
        let start = self.position().0 + 1;
        let written_bytes = self.written_bytes.wrapping_add(UNKNOWN_BYTES);
        *self = Self { open_at: start, start, written_bytes, ..Self::new(clock) };
    }

    pub(super) fn position(&self) -> Position {
        Position(self.open_at + self.open.len() as u64)
    }

    /// Appends the keys of a batch. `clock` and `closed` are the replica's versions after the
    /// batch.
    pub(super) fn append(
        &mut self,
        batch: &Batch,
        clock: Version,
        closed: impl FnOnce() -> Version,
        budget: &CacheBudget,
    ) {
        for (key, bytes) in batch.keys_and_sizes().filter(|(key, _)| schema::is_data(key)) {
            self.written_bytes = self.written_bytes.wrapping_add(bytes as u64);
            self.open.extend_from_slice(&(key.len() as u32).to_le_bytes());
            self.open.extend_from_slice(key);
        }
        if self.open.len() >= simulation::threshold("journal-bytes", CHUNK_BYTES, 64) {
            self.end_chunk(clock, closed(), budget);
        }
    }

    #[cold]
    fn end_chunk(&mut self, clock: Version, closed: Version, budget: &CacheBudget) {
        let keys = budget.keep_journal_chunk(self.open.clone());
        self.open_at = self.position().0;
        self.full.push_back(Chunk { keys, end: self.open_at, clock, closed });
        self.open.clear();
        self.open.shrink_to(2 * CHUNK_BYTES);

        while let Some(dropped) = self.full.front().filter(|chunk| chunk.keys.strong_count() == 0) {
            self.start = dropped.end;
            self.since = dropped.clock;
            self.full.pop_front();
        }
    }

    /// Calls `each` with the key prefix of every record appended after `position`. Returns `false`
    /// if some are forgotten.
    pub(super) fn replay(&self, Position(position): Position, mut each: impl FnMut(&[u8])) -> bool {
        if position < self.start {
            return false;
        }
        let mut replay_chunk = |keys: &[u8], end: u64| {
            let older_bytes = keys.len().saturating_sub((end - position) as usize);
            decode(&keys[older_bytes..]).for_each(|(part, _)| each(part));
        };

        for chunk in self.full.range(self.full.partition_point(|chunk| chunk.end <= position)..) {
            let Some(keys) = chunk.keys.upgrade() else { return false };
            replay_chunk(&keys, chunk.end);
        }
        replay_chunk(&self.open, self.position().0);
        true
    }

    /// Returns the chunks that hold all records above `after` and up to `upto`, or `None` if some
    /// are forgotten.
    pub(super) fn between(&self, after: Version, upto: Version) -> Option<Vec<Chunk>> {
        if after < self.since {
            return None;
        }

        let mut chunks = Vec::new();
        for chunk in self.full.range(self.full.partition_point(|chunk| chunk.clock <= after)..) {
            chunks.push(Chunk {
                keys: chunk.keys.upgrade()?,
                end: chunk.end,
                clock: chunk.clock,
                closed: chunk.closed,
            });
            if chunk.closed >= upto {
                return Some(chunks);
            }
        }
        chunks.push(Chunk {
            keys: Arc::new(self.open.clone()),
            end: self.position().0,
            clock: Version::MAX,
            closed: upto,
        });
        Some(chunks)
    }
}

fn decode(mut keys: &[u8]) -> impl Iterator<Item = (&[u8], Version)> {
    let next_key = move || {
        let (length, rest) = keys.split_first_chunk()?;
        keys = rest;
        keys.split_off(..u32::from_le_bytes(*length) as usize)
    };
    iter::from_fn(next_key).filter_map(schema::split_data)
}
