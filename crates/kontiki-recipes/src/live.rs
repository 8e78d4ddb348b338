//! A value that a task keeps up to date from a watch.

use std::sync::Arc;
use std::time::Duration;

use kontiki_client::{Client, WatchOptions};
use kontiki_types::{Error, ErrorKind};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::mirror::{Mirror, Rows};

/// How the watch fares.
#[derive(Debug)]
struct Health {
    /// When the last update came, and its age then.
    heard: (Instant, Duration),
    ended: Option<Error>,
}

/// A value in memory that follows the store, and stays as it is through an outage. Cheap to clone; the watch ends with the
/// last clone.
#[derive(Clone, Debug)]
pub struct Live<T> {
    value: watch::Receiver<T>,
    health: Arc<Mutex<Health>>,
}

impl<T: Clone + PartialEq + Send + Sync + 'static> Live<T> {
    /// Reads the rows, and follows them. `derive` gets them with the value so far; only its first error is returned, and after a
    /// later one the value stays.
    pub(crate) async fn begin(
        client: &Client,
        keys: WatchOptions,
        derive: impl Fn(&Rows, Option<&T>) -> Result<T, Error> + Send + 'static,
    ) -> Result<Self, Error> {
        let mut mirror = Mirror::new(client, keys);
        let (age, _) = mirror.next().await?;
        let (sender, value) = watch::channel(derive(&mirror.rows, None)?);
        let live = Self { value, health: Arc::new(Mutex::new(Health { heard: (Instant::now(), age), ended: None })) };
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
                    if let Some(new) = derive(&mirror.rows, Some(&old)).ok().filter(|new| *new != old) {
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

    /// The value, from memory.
    pub fn now(&self) -> T {
        self.value.borrow().clone()
    }

    /// Waits for a change since this method last returned, and returns the newest value. Fails when the watch has ended for
    /// good, as with `ErrorKind::Denied`. Dropping the future loses nothing.
    pub async fn changed(&mut self) -> Result<T, Error> {
        if self.value.changed().await.is_ok() {
            return Ok(self.value.borrow_and_update().clone());
        }
        let stopped = || Error::new(ErrorKind::Stopped, "the task of the watch has ended with its runtime; begin anew");
        Err(self.health.lock().ended.clone().unwrap_or_else(stopped))
    }

    /// Every write that was acknowledged longer ago than this has arrived. It grows while the store is not heard.
    pub fn age(&self) -> Duration {
        let (at, age) = self.health.lock().heard;
        age + at.elapsed()
    }
}
