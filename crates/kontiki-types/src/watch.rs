//! Watches: what is asked for, what is told, and how far it has come. `docs/design/watch.md` describes the protocol.

mod frontier;
mod mark;

use bytes::Bytes;

pub use self::frontier::Frontier;
pub use self::mark::Mark;
use crate::{KeyRange, Row, Version};

/// What an event counts for in limits, besides its keys and values.
const EVENT_BYTES: usize = 64;

/// One write of one key. Events share buffers: copy the few that you keep for long.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Event {
    /// The user key.
    pub key: Bytes,
    /// What it was set to, empty under `keys_only`; `None` if it was deleted.
    pub value: Option<Bytes>,
    /// The version of the write.
    pub version: Version,
    /// Whether the store has deleted it, because its time or its lease has ended.
    pub expired: bool,
    /// Under `with_previous`: the row before this write, if there was one.
    pub previous: Option<Row>,
}

impl Event {
    /// A put or a delete by a caller.
    pub fn new(key: Bytes, value: Option<Bytes>, version: Version) -> Self {
        Self { key, value, version, expired: false, previous: None }
    }

    /// What it counts for in limits.
    pub fn size_bytes(&self) -> usize {
        let previous = self.previous.as_ref().map_or(0, |row| row.value.len());
        EVENT_BYTES + self.key.len() + self.value.as_ref().map_or(0, Bytes::len) + previous
    }
}

/// Which events a watcher gets, and how much of each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Filters {
    /// Leaves values out.
    pub keys_only: bool,
    /// Leaves puts out.
    pub without_puts: bool,
    /// Leaves deletions out.
    pub without_deletes: bool,
    /// Adds the row before each write.
    pub with_previous: bool,
    /// Lets a watcher that is behind miss values that were overwritten.
    pub newest_only: bool,
}

impl Filters {
    /// The event as the watcher gets it, if it does.
    pub fn apply(self, mut event: Event) -> Option<Event> {
        let is_wanted = if event.value.is_some() { !self.without_puts } else { !self.without_deletes };
        if self.keys_only {
            event.value = event.value.map(|_| Bytes::new());
        }
        is_wanted.then_some(event)
    }
}

/// A watch of one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subscription {
    /// Internal keys, inside the partition.
    pub range: KeyRange,
    /// What the watcher has already.
    pub after: Frontier,
    /// The watch tells nothing newer; `Version::MAX` for no bound.
    pub until: Version,
    /// What it tells.
    pub filters: Filters,
}
