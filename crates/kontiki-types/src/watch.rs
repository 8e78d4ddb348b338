//! Watch types: subscriptions, events and delivery progress. `docs/internals/design/watch.md`
//! describes the protocol.

mod frontier;
mod resume_token;

use bytes::Bytes;

pub use self::frontier::Frontier;
pub use self::resume_token::Mark;
use crate::read::{key_text, value_text};
use crate::{Error, KeyRange, Row, Version};

/// The fixed overhead per event that counts towards size limits, in addition to the event's key and
/// values.
const EVENT_BYTES: usize = 64;

/// One write to one key. Events share buffers, so copy any events that you keep for long.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Event {
    /// The user key.
    pub key: Bytes,
    /// The new value, which is empty with `keys_only`. `None` if the key was deleted.
    pub value: Option<Bytes>,
    /// The version of the write.
    pub version: Version,
    /// Whether the store deleted the key because its TTL passed or its lease expired or was
    /// revoked.
    pub expired: bool,
    /// With `with_previous`, the row before this write, if there was one.
    pub previous: Option<Row>,
}

impl Event {
    /// Creates the event for a caller's put or delete.
    pub fn new(key: Bytes, value: Option<Bytes>, version: Version) -> Self {
        Self { key, value, version, expired: false, previous: None }
    }

    /// Returns the key as text. Fails with `ErrorKind::Invalid` if it is not UTF-8.
    pub fn key_str(&self) -> Result<&str, Error> {
        key_text(&self.key)
    }

    /// Returns the new value as text, or `None` if the key was deleted. Fails with
    /// `ErrorKind::Invalid` if it is not UTF-8.
    pub fn value_str(&self) -> Result<Option<&str>, Error> {
        self.value.as_ref().map(|value| value_text(&self.key, value)).transpose()
    }

    /// Returns the size that counts towards limits.
    pub fn size_bytes(&self) -> usize {
        let previous = self.previous.as_ref().map_or(0, |row| row.value.len());
        EVENT_BYTES + self.key.len() + self.value.as_ref().map_or(0, Bytes::len) + previous
    }
}

/// Selects which events a watcher gets, and which fields they include.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Filters {
    /// Omits values.
    pub keys_only: bool,
    /// Omits puts.
    pub without_puts: bool,
    /// Omits deletions.
    pub without_deletes: bool,
    /// Includes the row as it was before each write.
    pub with_previous: bool,
    /// Allows a lagging watcher to skip values that have since been overwritten.
    pub newest_only: bool,
}

impl Filters {
    /// Returns the event as it is delivered to the watcher, or `None` if it is filtered out.
    pub fn apply(self, mut event: Event) -> Option<Event> {
        let is_wanted =
            if event.value.is_some() { !self.without_puts } else { !self.without_deletes };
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
    /// The versions up to which the watcher has already received events.
    pub after: Frontier,
    /// The newest version to deliver, or `Version::MAX` for no bound. With a bound, a replica sends
    /// stored history in version order where it can.
    pub until: Version,
    /// The filters for the events.
    pub filters: Filters,
    /// Whether the replica reports each advance of its closed version promptly, even without
    /// events. An ordered watch of several partitions needs that, because each of them holds back
    /// the events of the others.
    pub reports_progress: bool,
}
