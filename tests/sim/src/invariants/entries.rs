//! Log entries in the form in which the invariants compare them.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use kontiki_storage::engine::MemoryEngine;
use kontiki_storage::log::LogReader;
use kontiki_storage::machine::Machine;
use kontiki_types::{Command, PartitionId, encoding};

/// The positions of the term and the leader in a stored entry, after the format and kind bytes (see
/// `kontiki-raft`'s codec).
const TERM: std::ops::Range<usize> = 2..10;
const LEADER: std::ops::Range<usize> = 10..18;
/// The kind byte of an entry whose header is followed by a command.
const COMMAND: u8 = 1;

/// A leader's term and replica id, which openraft uses in place of Raft's term.
pub(crate) type LeaderId = (u64, u64);

/// The fingerprint by which entries are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mark {
    pub(crate) leader: LeaderId,
    /// A hash of all bytes of the entry.
    pub(crate) hash: u64,
}

impl Mark {
    fn of(bytes: &[u8]) -> Self {
        let number = |range| {
            bytes
                .get(range)
                .and_then(|number: &[u8]| number.try_into().ok())
                .map_or(0, u64::from_be_bytes)
        };
        let mut hash = DefaultHasher::new();
        bytes.hash(&mut hash);
        Self { leader: (number(TERM), number(LEADER)), hash: hash.finish() }
    }
}

/// The command in a stored entry, if it holds one.
pub(crate) fn command(bytes: &[u8]) -> Option<Command<&[u8]>> {
    let (head, body) = bytes.split_at_checked(LEADER.end)?;
    if head[1] == COMMAND { encoding::decode(body).ok() } else { None }
}

/// Returns the entries of `[from, to)` that are in the log. Returns no entries on a disk error,
/// since other invariants detect such errors.
pub(crate) fn read(log: &LogReader, group: PartitionId, from: u64, to: u64) -> Vec<(u64, Mark)> {
    let found = log.read(group, from..to, usize::MAX).unwrap_or_default();
    found.iter().map(|(index, bytes)| (*index, Mark::of(bytes))).collect()
}

/// Returns whether a replica reached `index` by installing a snapshot. If so, its log may briefly
/// hold a different entry at that index, until the log is purged.
pub(crate) fn came_by_snapshot(engine: &Arc<MemoryEngine>, group: PartitionId, index: u64) -> bool {
    snapshot_floor(engine, group).is_some_and(|floor| index <= floor)
}

/// Returns the last index covered by a snapshot that the replica installed.
pub(crate) fn snapshot_floor(engine: &Arc<MemoryEngine>, group: PartitionId) -> Option<u64> {
    Machine::open(Arc::clone(engine) as Arc<_>, group).ok().flatten()?.floor()
}
