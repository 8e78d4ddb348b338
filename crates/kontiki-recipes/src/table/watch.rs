//! The updates of a watch, with typed keys and values.

use std::time::Duration;

use kontiki_client::Update;
use kontiki_types::watch::{Event, Mark};
use kontiki_types::{Error, Version};

use super::codec::Typed;

/// A batch of changes to a table, and the position after them.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TableUpdate<K, V> {
    /// The changes, which may be none. A row that does not decode is an error here, and the watch
    /// continues.
    pub events: Vec<Result<TableEvent<K, V>, Error>>,
    /// The resume token, which covers all events delivered so far.
    pub mark: Mark,
    /// An upper bound on the lag of the watch, or `None` until it has caught up.
    pub age: Option<Duration>,
    /// Whether this update starts a snapshot of all rows. Discard all state derived from earlier
    /// updates.
    pub restarts: bool,
}

/// One write to one row.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TableEvent<K, V> {
    /// The key of the row.
    pub key: K,
    /// The new value, or `None` if the row was deleted.
    pub value: Option<V>,
    /// With `WatchOptions::with_previous`, the value before this write, or the reason why it does
    /// not decode.
    pub previous: Option<Result<V, Error>>,
    /// The version of the write.
    pub version: Version,
    /// Whether the row was deleted because its TTL passed.
    pub expired: bool,
}

impl<K, V: 'static> TableUpdate<K, V> {
    pub(super) fn decode(
        table: &Typed<K, V>,
        Update { events, mark, age, restarts, .. }: Update,
    ) -> Self {
        let decode = |Event { key, value, previous, version, expired, .. }| {
            let value = value.map(|value| table.value(&key, &value)).transpose()?;
            let previous = previous.map(|row| table.value(&key, &row.value));
            Ok(TableEvent { key: table.key(&key)?, value, previous, version, expired })
        };
        Self { events: events.into_iter().map(decode).collect(), mark, age, restarts }
    }
}
