//! A value that a task keeps up to date from a watch.

use std::sync::Arc;
use std::time::Duration;

use kontiki_client::{Client, WatchOptions};
use kontiki_types::{Error, ErrorKind};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::mirror::{Mirror, Rows};

/// The state of the watch.
#[derive(Debug)]
struct Health {
    /// When the last watch update arrived, and how stale it was at that time.
    heard: (Instant, Duration),
    ended: Option<Error>,
}

/// An in-memory value that a watch keeps in sync with the store. During an outage it keeps its last
/// value. It is cheap to clone, and the watch is cancelled when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct Live<T> {
    value: watch::Receiver<T>,
    health: Arc<Mutex<Health>>,
}

impl<T: Clone + PartialEq + Send + Sync + 'static> Live<T> {
    /// Reads the rows and starts watching them. `derive` computes the value from the rows and the
    /// previous value. If the first call of `derive` fails, its error is returned. If a later call
    /// fails, the previous value is kept.
    pub(crate) async fn begin(
        client: &Client,
        keys: WatchOptions,
        derive: impl Fn(&Rows, Option<&T>) -> Result<T, Error> + Send + 'static,
    ) -> Result<Self, Error> {
        let mut mirror = Mirror::new(client, keys);
        let (age, _) = mirror.next().await?;
        let (sender, value) = watch::channel(derive(&mirror.rows, None)?);
        let live = Self {
            value,
            health: Arc::new(Mutex::new(Health { heard: (Instant::now(), age), ended: None })),
        };
        let health = Arc::clone(&live.health);
        tokio::spawn(async move {
            let error = loop {
                let (age, has_changed) = tokio::select! {
                    biased;
                    () = sender.closed() => return,
                    update = mirror.next() => match update {
                        Ok(update) => update,
                        Err(error) => break error,
                    },
                };

                if has_changed {
                    let old = sender.borrow().clone();
                    if let Some(new) =
                        derive(&mirror.rows, Some(&old)).ok().filter(|new| *new != old)
                    {
                        sender.send_replace(new);
                    }
                }
                health.lock().heard = (Instant::now(), age);
            };
            tracing::error!(%error, "a watched value is not kept up to date any more");
            health.lock().ended = Some(error);
        });

        Ok(live)
    }

    /// Returns the current value from memory.
    pub fn now(&self) -> T {
        self.value.borrow().clone()
    }

    /// Waits until the value has changed since this method last returned, and returns the newest
    /// value. Fails if the watch has ended permanently, for example with `ErrorKind::Denied`. This
    /// is cancel safe.
    pub async fn changed(&mut self) -> Result<T, Error> {
        if self.value.changed().await.is_ok() {
            return Ok(self.value.borrow_and_update().clone());
        }
        let stopped = || {
            Error::new(
                ErrorKind::Stopped,
                "the task of the watch has ended with its runtime; start a new watch",
            )
        };
        Err(self.health.lock().ended.clone().unwrap_or_else(stopped))
    }

    /// Returns an upper bound on the staleness of the value: it reflects every write acknowledged
    /// longer ago than this. The age grows while the store is unreachable.
    pub fn age(&self) -> Duration {
        let (at, age) = self.health.lock().heard;
        age + at.elapsed()
    }
}
