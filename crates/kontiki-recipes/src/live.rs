//! A value that a task keeps up to date from a watch.

use std::time::Duration;

use kontiki_client::{Client, WatchOptions};
use kontiki_types::{Error, ErrorKind};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::mirror::{Mirror, Rows, back_off};

/// The state of the watch. Only a failure notifies its receivers.
#[derive(Debug)]
struct Health {
    /// When the last watch update arrived, and how stale it was at that time.
    heard: (Instant, Duration),
    /// The error with which the watch has failed since then.
    problem: Option<Error>,
}

impl Health {
    fn heard(age: Duration) -> Self {
        Self { heard: (Instant::now(), age), problem: None }
    }
}

/// An in-memory value that a watch keeps in sync with the store. During an outage or after an error
/// it keeps its last value, and it catches up once the store answers again. It is cheap to clone,
/// and the watch is cancelled when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct Live<T> {
    value: watch::Receiver<T>,
    health: watch::Receiver<Health>,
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
        let mut mirror = Mirror::new(client, keys.clone());
        let (age, _) = mirror.next().await?;
        let (values, value) = watch::channel(derive(&mirror.rows, None)?);
        let (reports, health) = watch::channel(Health::heard(age));

        let client = client.clone();
        let unused = values.clone();
        let follow = async move {
            let mut failures = 0;
            loop {
                let (age, has_changed) = match mirror.next().await {
                    Ok(update) => update,
                    Err(error) => {
                        reports.send_modify(|health| health.problem = Some(error.clone()));
                        back_off(&error, &mut failures).await;
                        mirror = Mirror::new(&client, keys.clone());
                        continue;
                    }
                };

                if has_changed {
                    let old = values.borrow().clone();
                    if let Some(new) =
                        derive(&mirror.rows, Some(&old)).ok().filter(|new| *new != old)
                    {
                        values.send_replace(new);
                    }
                }
                failures = 0;
                reports.send_if_modified(|health| {
                    *health = Health::heard(age);
                    false
                });
            }
        };
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = unused.closed() => {}
                () = follow => {}
            }
        });

        Ok(Self { value, health })
    }

    /// Returns the current value from memory.
    pub fn now(&self) -> T {
        self.value.borrow().clone()
    }

    /// Returns an error while the value is not being updated, for example because the permission to
    /// read it was revoked. An outage is no error: see [`Live::age`].
    pub fn problem(&self) -> Option<Error> {
        if self.health.has_changed().is_err() {
            return Some(stopped());
        }
        self.health.borrow().problem.clone()
    }

    /// Waits until the value has changed since this method last returned, and returns the newest
    /// value. While there is a [problem](Live::problem), it fails with that at least every five
    /// seconds, and can be called again. This is cancel safe.
    pub async fn changed(&mut self) -> Result<T, Error> {
        loop {
            tokio::select! {
                biased;
                changed = self.value.changed() => {
                    changed.map_err(|_| stopped())?;
                    return Ok(self.value.borrow_and_update().clone());
                }
                _ = self.health.changed() => self.problem().map_or(Ok(()), Err)?,
            }
        }
    }

    /// Returns an upper bound on the staleness of the value: it reflects every write acknowledged
    /// longer ago than this. The age grows while the store is unreachable.
    pub fn age(&self) -> Duration {
        let (at, age) = self.health.borrow().heard;
        age + at.elapsed()
    }
}

fn stopped() -> Error {
    Error::new(
        ErrorKind::Stopped,
        "the task of the watch has ended with its runtime; start a new watch",
    )
}
