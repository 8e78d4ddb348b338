//! An in-memory copy of a few rows, kept up to date by a watch.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use kontiki_client::{Client, Update, Watch, WatchOptions};
use kontiki_types::{Error, ErrorKind, Version};
use tokio::time::sleep;

use crate::calls::RETRY_AFTER;

/// The longest delay before a failed watch is started again.
const REWATCH_AFTER_MAX: Duration = Duration::from_secs(5);

/// Values and versions by key.
pub(crate) type Rows = BTreeMap<Bytes, (Bytes, Version)>;

/// A watch, and the rows that it has delivered.
pub(crate) struct Mirror {
    watch: Watch,
    pub(crate) rows: Rows,
    /// Whether the rows have changed since `next` last returned.
    has_changed: bool,
}

impl Mirror {
    pub(crate) fn new(client: &Client, keys: WatchOptions) -> Self {
        Self::of(client.watch(keys.rows_first().newest_only()))
    }

    /// Like [`Mirror::new`], but loads the rows again instead of reading a large backlog.
    pub(crate) fn in_order(client: &Client, keys: WatchOptions) -> Self {
        Self::of(client.watch(keys.in_order_or_reload()))
    }

    fn of(watch: Watch) -> Self {
        Self { watch, rows: Rows::new(), has_changed: true }
    }

    /// Waits for a watch update after which the copy has all rows. Returns the staleness of the
    /// copy, and whether it has changed. This is cancel safe.
    pub(crate) async fn next(&mut self) -> Result<(Duration, bool), Error> {
        loop {
            let update = next_update(&mut self.watch).await?;
            apply(&mut self.rows, &update);
            self.has_changed |= update.restarts || !update.events.is_empty();
            if let Some(age) = update.age {
                return Ok((age, std::mem::take(&mut self.has_changed)));
            }
        }
    }
}

/// Applies an update to a copy of the watched rows.
pub(crate) fn apply(rows: &mut Rows, update: &Update) {
    if update.restarts {
        rows.clear();
    }
    for event in &update.events {
        // Copy the bytes, because an event would keep the buffer of its whole message alive.
        match &event.value {
            Some(value) => {
                rows.insert(event.key.to_vec().into(), (value.to_vec().into(), event.version))
            }
            None => rows.remove(&event.key),
        };
    }
}

/// Waits for the next update of a watch that has not failed yet.
pub(crate) async fn next_update(watch: &mut Watch) -> Result<Update, Error> {
    watch.next().await.unwrap_or_else(|| {
        Err(Error::new(ErrorKind::Internal, "a watch has ended without an error"))
    })
}

/// Waits before a watch is started again, longer after each of its `failures` in a row. No error is
/// final, because a right can be granted again, and a namespace undeleted.
pub(crate) async fn back_off(error: &Error, failures: &mut u32) {
    if *failures == 0 {
        tracing::error!(%error, "a copy in memory is not updated until its watch succeeds again");
    }
    let delay = RETRY_AFTER.saturating_mul(2_u32.saturating_pow(*failures));
    *failures = failures.saturating_add(1);
    sleep(delay.min(REWATCH_AFTER_MAX)).await;
}
