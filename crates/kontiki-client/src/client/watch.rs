//! Watches: every write of a range, once. `docs/watch.md` says what they promise.
//!
//! ```text
//!   options   what is asked
//!   watcher   first rows by a scan; then one follower for each partition, and the mark of all of them
//!   sorter    `in_order`: holds events until all partitions have passed their version
//! ```
//!
//! Nothing runs beside the caller: a watch that is not polled asks for nothing.

mod options;
mod sorter;
mod watcher;

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt as _};
use kontiki_types::Error;
use kontiki_types::watch::{Event, Mark};
use tokio::time::{Instant, timeout};

pub use self::options::WatchOptions;
use self::watcher::{Told, Watcher};
use super::Client;

/// The longest time without an update.
const UPDATE_EVERY: Duration = Duration::from_millis(900);

/// What a watch tells at once.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Update {
    /// The writes; those of one key in their order. May be empty.
    pub events: Vec<Event>,
    /// Says that everything up to here was delivered. Keep it together with what the events have changed.
    pub mark: Mark,
    /// Everything that was acknowledged longer ago than this was delivered. It grows while no replica is heard. `None`
    /// until the watch has caught up.
    pub age: Option<Duration>,
    /// Under `rows_first`: all rows follow, beginning with this update. Forget what was told before.
    pub restarts: bool,
}

/// A stream of updates, at least one each second. It ends only after an error. Dropping it ends the watch.
#[must_use = "a watch begins when it is polled"]
pub struct Watch(BoxStream<'static, Result<Update, Error>>);

impl std::fmt::Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch").finish_non_exhaustive()
    }
}

impl Watch {
    /// The next update. Dropping the future loses nothing.
    pub async fn next(&mut self) -> Option<Result<Update, Error>> {
        self.0.next().await
    }
}

impl Stream for Watch {
    type Item = Result<Update, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(context)
    }
}

/// Watches.
impl Client {
    /// Watches keys. The watch begins when it is first polled, and its first update comes at once: every write that is
    /// sent after that update is told. It outlives the failures of nodes, splits and merges.
    ///
    /// It ends with `ErrorKind::Version` if the history behind its mark is gone, with `HistoryChanged` if the mark is
    /// from another cluster or namespace, with `NoNamespace` if the namespace is deleted or replaced, with `Denied`
    /// if the right to read is revoked, and with `Unavailable` only if it cannot begin.
    ///
    /// ```no_run
    /// # async fn example(client: kontiki_client::Client) -> Result<(), kontiki_types::Error> {
    /// use kontiki_client::WatchOptions;
    ///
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
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn watch(&self, options: WatchOptions) -> Watch {
        let told = stream::try_unfold(Watcher::new(self.clone(), options), |mut watcher| async {
            watcher.next().await.map(|told| Some((told, watcher)))
        });
        // While the watcher waits for an answer, its last mark is repeated.
        let updates = stream::unfold((told.boxed(), None::<(Mark, Option<Instant>)>), |(mut told, mut last)| async {
            let next = match &last {
                None => told.next().await?,
                Some((mark, complete_at)) => match timeout(UPDATE_EVERY, told.next()).await {
                    Ok(next) => next?,
                    Err(_) => Ok(Told { events: Vec::new(), mark: mark.clone(), complete_at: *complete_at, restarts: false }),
                },
            };
            let update = next.map(|Told { events, mark, complete_at, restarts }| {
                last = Some((mark.clone(), complete_at));
                Update { events, mark, age: complete_at.map(|at| at.elapsed()), restarts }
            });
            Some((update, (told, last)))
        });
        Watch(updates.fuse().boxed())
    }
}
