//! Turns, by which the transactions that compete for a key run one after the other. They are hints
//! in the memory of the key's leader: a commit is checked in the same way with or without them.

use std::time::Duration;

use bytes::Bytes;

use crate::Read;

/// The maximum number of turns that one read takes or ends.
pub const TURNS_MAX: usize = 16;

/// Accompanies a read of a transaction, which first waits for its turn on those keys that are busy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TurnRequest {
    /// A random number that all runs of the transaction share.
    pub transaction: u64,
    /// The number of its earlier runs. A later run may keep a turn for longer.
    pub run: u32,
    /// The time since its first run began. The oldest transaction goes first.
    pub age: Duration,
    /// The positions of the [keys](turn_keys) on which an earlier run has had a conflict. These
    /// keys become busy.
    pub contended: Vec<u32>,
    /// Whether the run may hold other turns while it waits, and so be part of a cycle.
    pub holds_others: bool,
}

/// Returns the keys whose turns a read may take. The start of a scan stands for its range.
pub fn turn_keys(read: &Read) -> &[Bytes] {
    match read {
        Read::Get { keys } => keys,
        Read::Scan(scan) => std::slice::from_ref(&scan.range.start),
        Read::Clock | Read::Changes(_) | Read::Count(_) => &[],
    }
}
