//! Watches deliver each write to a range exactly once. `docs/develop/watch.md` describes the
//! guarantees.
//!
//! ```text
//!   options   what to watch
//!   start     finds the version after which a watch of new writes starts
//!   watcher   scans the initial snapshot, then runs one stream per partition and builds a resume
//!             token for all of them
//!   sorter    buffers events until all partitions have reached their version, unless the watch is
//!             unordered
//!   demand    decides when to advance the clock of a partition that holds events back
//! ```
//!
//! A watch is driven by its caller's task. While it is not polled, it requests nothing but its
//! start version.

mod demand;
pub(crate) mod options;
mod sorter;
mod start;
mod watcher;

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt as _};
use kontiki_types::Error;
use kontiki_types::watch::{Event, Mark};
use parking_lot::Mutex;
use tokio::time::timeout;

pub use self::options::WatchOptions;
use self::watcher::{RawUpdate, Watcher};
use super::Client;

/// The maximum interval between two updates.
const UPDATE_EVERY: Duration = Duration::from_millis(900);

/// One item of a watch stream: a batch of events, and the position after them.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[doc(alias = "WatchResponse")]
pub struct Update {
    /// The writes, in version order, and with all writes of a transaction together. May be empty.
    /// An initial snapshot is in key order, and with `WatchOptions::unordered` only the events of
    /// the same key are in order.
    pub events: Vec<Event>,
    /// The resume token, which covers all events delivered so far. Store it together with the state
    /// that you derive from the events, and pass it to `WatchOptions::after` to resume.
    #[doc(alias = "resume_token")]
    pub mark: Mark,
    /// An upper bound on the lag of the watch: every write acknowledged longer ago than this has
    /// been delivered. The bound grows while no replica is reachable, and is `None` until the watch
    /// has caught up.
    pub age: Option<Duration>,
    /// Whether this update starts an initial snapshot, which happens only with `rows_first`.
    /// Discard all state derived from earlier updates.
    pub restarts: bool,
}

/// The stream of updates from [`Client::watch`]. It yields at least one per second, and ends only
/// after an error. Dropping it cancels the watch.
#[must_use = "a watch delivers nothing unless it is polled"]
pub struct Watch {
    /// The mutex is never locked. It only makes the watch `Sync`.
    updates: Mutex<BoxStream<'static, Result<Update, Error>>>,
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch").finish_non_exhaustive()
    }
}

impl Watch {
    /// Waits for the next update. This is cancel safe: dropping the future loses no update.
    pub async fn next(&mut self) -> Option<Result<Update, Error>> {
        self.updates.get_mut().next().await
    }
}

impl Stream for Watch {
    type Item = Result<Update, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.updates.get_mut().poll_next_unpin(context)
    }
}

/// Watches.
impl Client {
    /// Watches a key, prefix or range. Every write that this client or a clone sends after this
    /// call is delivered. So are those of other clients once the watch has reached the cluster,
    /// which its first update confirms. That update arrives immediately. The watch survives node
    /// failures, splits and merges.
    ///
    /// Each update has whole transactions, in version order, however the keys are partitioned.
    /// While one partition of the range is unavailable, the events of the others therefore wait
    /// too. `WatchOptions::unordered` gives that up for the lowest delay.
    ///
    /// It ends with one of these errors:
    ///
    /// - `ErrorKind::Version` if the history after its resume token is no longer retained.
    /// - `HistoryChanged` if the resume token is from another cluster or namespace.
    /// - `NoNamespace` if the namespace is deleted or replaced.
    /// - `Denied` if the read permission is revoked.
    /// - `Invalid` if the options contradict each other or exceed a limit.
    /// - `Stopped` if the client's embedded node has stopped.
    /// - `Unavailable`, only if the watch cannot start.
    ///
    /// ```
    /// # use kontiki_client::*;
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// # client.put("orders/1", "paid").await?;
    /// let mut copy = std::collections::BTreeMap::new();
    /// let mut watch = client.watch(WatchOptions::prefix("orders/").rows_first());
    /// while let Some(update) = watch.next().await.transpose()? {
    ///     if update.restarts {
    ///         copy.clear();
    ///     }
    ///     for event in update.events {
    ///         match event.value {
    ///             Some(value) => copy.insert(event.key, value),
    ///             None => copy.remove(&event.key),
    ///         };
    ///     }
    /// #   if !copy.is_empty() { break; }
    /// }
    /// # assert_eq!(copy.len(), 1);
    /// # Ok(()) }
    /// ```
    #[doc(alias = "subscribe", alias = "change_feed")]
    pub fn watch(&self, options: WatchOptions) -> Watch {
        let raw = stream::try_unfold(Watcher::new(self.clone(), options), |mut watcher| async {
            watcher.next().await.map(|raw| Some((raw, watcher)))
        });

        // If the watcher produces nothing for `UPDATE_EVERY`, yield an empty update that repeats
        // the last resume token.
        let updates = stream::unfold((raw.boxed(), None::<RawUpdate>), |(mut raw, idle)| async {
            let next = match idle {
                None => raw.next().await?,
                Some(idle) => timeout(UPDATE_EVERY, raw.next()).await.unwrap_or(Some(Ok(idle)))?,
            };
            let idle = next.as_ref().ok().map(|last| RawUpdate {
                events: Vec::new(),
                resume_token: last.resume_token.clone(),
                complete_at: last.complete_at,
                restarts: false,
            });
            let update = next.map(|RawUpdate { events, resume_token, complete_at, restarts }| {
                let age = complete_at.map(|at| at.elapsed());
                Update { events, mark: resume_token, age, restarts }
            });
            Some((update, (raw, idle)))
        });
        Watch { updates: Mutex::new(updates.fuse().boxed()) }
    }
}
