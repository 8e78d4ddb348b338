//! Backups that a cluster takes by itself. Every node runs the same schedule, and one of them is elected to carry it out.
//!
//! ```text
//!   worker     campaigns; the leader backs up, prunes and waits, and the others only watch the location
//!   election   elects the leader, with keys in a dedicated namespace
//!   shelf      the schedule's own backups in the location: what to build on, and what to remove
//!   name       the names by which the schedule recognises its backups
//! ```
//!
//! **Invariant:** the election only avoids duplicate work. Even if any number of nodes write and prune at once, with outdated
//! listings, the newest whole full backup is never removed. Each backup has its own location (see `target::claimed`), and a chain
//! is removed only after a newer whole full backup has been seen.

mod election;
pub(crate) mod name;
pub(crate) mod shelf;
mod worker;

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use kontiki_client::Client;
use kontiki_types::{Error, ErrorKind, Version, limits};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::shelf::Keep;
use self::worker::Worker;
use crate::store::Location;
use crate::summary::Summary;

/// The shortest interval between backups.
const EVERY_MIN: Duration = Duration::from_millis(100);

/// Receives the interval of a schedule, and the time of its newest whole backup.
type Gauges = Arc<dyn Fn(Duration, Option<SystemTime>) + Send + Sync>;

/// Takes full and incremental backups at regular intervals, and removes old ones.
///
/// Start the same schedule on every node. The nodes whose schedules have the same location elect one node to take the backups.
/// The election uses a dedicated namespace, which backups leave out. The client needs the right `admin` on the whole store, which
/// a node's embedded client has. Failures are logged and retried.
///
/// ```no_run
/// # async fn example(client: kontiki_client::Client) -> Result<(), kontiki_client::Error> {
/// use std::time::Duration;
/// use kontiki_backup::Schedule;
///
/// let scheduler = Schedule::new(&client, "/mnt/backups").every(Duration::from_secs(600)).keep(14).start()?;
/// let version = client.put("user/7", "Anna").await?;
/// println!("it is in the {}", scheduler.backed_up(version).await?);
/// scheduler.stop().await;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use = "a schedule does nothing until it is started"]
pub struct Schedule {
    client: Client,
    to: Location,
    every: Duration,
    full_every: Duration,
    keep: Keep,
    retention: Duration,
    gauges: Option<Gauges>,
}

impl fmt::Debug for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Schedule").field("to", &self.to).field("every", &self.every).finish_non_exhaustive()
    }
}

impl Schedule {
    /// Prepares a schedule that keeps its backups directly below `to`. It takes a backup every 30 minutes and a full one every
    /// day, and keeps seven chains.
    pub fn new(client: &Client, to: impl Into<Location>) -> Self {
        Self {
            client: client.clone(),
            to: to.into(),
            every: Duration::from_secs(30 * 60),
            full_every: Duration::from_secs(24 * 3600),
            keep: Keep::Chains(7),
            retention: Duration::from_millis(limits::RETENTION_MS),
            gauges: None,
        }
    }

    /// Sets the interval between backups, at least 100 ms. Incremental backups need an interval well below the cluster's
    /// retention of old versions.
    pub fn every(self, every: Duration) -> Self {
        Self { every, ..self }
    }

    /// Sets the interval between full backups. The backups in between are incremental where possible.
    pub fn full_every(self, full_every: Duration) -> Self {
        Self { full_every, ..self }
    }

    /// Keeps this many chains, each a full backup with its incremental ones.
    pub fn keep(self, chains: u32) -> Self {
        Self { keep: Keep::Chains(chains), ..self }
    }

    /// Keeps the chains that are needed to restore any time within the last `period`, instead of a fixed number of chains.
    pub fn keep_for(self, period: Duration) -> Self {
        Self { keep: Keep::For(period), ..self }
    }

    /// Tells the schedule how long the cluster's nodes retain old versions, if the retention is not the default of one hour. The
    /// schedule does not try to build on a backup that is older than the retention, and it throttles a backup for at most a
    /// quarter of the retention.
    pub fn retention(self, retention: Duration) -> Self {
        Self { retention, ..self }
    }

    /// Reports the time of the newest backup in the node's metrics. Needs the default feature `rocksdb`.
    #[cfg(feature = "rocksdb")]
    pub fn metrics_of(self, node: &kontiki::Node) -> Self {
        Self { gauges: Some(node.backup_gauges()), ..self }
    }

    /// Starts the schedule in a task of the current tokio runtime. Fails only if a setting is invalid.
    pub fn start(self) -> Result<Scheduler, Error> {
        let Self { every, full_every, retention, .. } = self;
        self.to.check()?;
        if every < EVERY_MIN {
            return Err(Error::new(ErrorKind::Config, format!("backups are due every {every:?}; give at least {EVERY_MIN:?}")));
        }
        if self.keep == Keep::Chains(0) {
            return Err(Error::new(ErrorKind::Config, "the schedule would keep 0 chains of backups; give at least 1"));
        }
        if every < full_every && every > retention / 2 {
            let which = if every >= retention { "every backup" } else { "a backup after a slow or late one" };
            let [every, retention] = [every, retention].map(humantime::format_duration);
            tracing::warn!(
                "backups are due every {every}, but the retention is only {retention}, so {which} will be a full one; for \
                 incremental backups, set the retention to at least twice the interval"
            );
        }
        let ((newest, receiver), stopping) = (watch::channel(None), CancellationToken::new());
        let task = tokio::spawn(Worker::new(self, newest).run(stopping.clone()));
        Ok(Scheduler { newest: receiver, task, stop: stopping.drop_guard() })
    }
}

/// A running [`Schedule`]. Dropping it stops the schedule in the background.
#[derive(Debug)]
#[must_use = "dropping a scheduler stops it"]
pub struct Scheduler {
    newest: watch::Receiver<Option<Summary>>,
    task: JoinHandle<()>,
    stop: DropGuard,
}

impl Scheduler {
    /// Returns the newest whole backup of this cluster in the schedule's location, whichever node's schedule took it. A node that
    /// is not elected learns of a new backup within half the interval, or within five minutes if that is shorter.
    pub fn newest(&self) -> Option<Summary> {
        self.newest.borrow().clone()
    }

    /// Waits until the [newest](Scheduler::newest) backup includes the write that got this version, and returns that backup.
    pub async fn backed_up(&self, version: Version) -> Result<Summary, Error> {
        let mut newest = self.newest.clone();
        loop {
            let found = newest.borrow_and_update().clone();
            if let Some(backup) = found.filter(|backup| backup.version >= version) {
                return Ok(backup);
            }
            newest.changed().await.map_err(|_| Error::new(ErrorKind::Stopped, "the schedule of backups has ended"))?;
        }
    }

    /// Abandons any backup in progress, and resigns from the election, so that another node takes over at once. Returns within
    /// two seconds. Call this before stopping the node.
    pub async fn stop(self) {
        let Self { task, stop, .. } = self;
        drop(stop);
        let _ = task.await;
    }
}
