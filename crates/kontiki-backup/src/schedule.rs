//! Backups that a cluster takes by itself. Every node runs the same schedule, and one of them is
//! elected to carry it out.
//!
//! ```text
//!   worker     campaigns; the leader backs up, prunes and waits, and the others only watch the
//!              location
//!   election   elects the leader, with keys in a dedicated namespace
//!   problems   what the node reports about the schedule
//!   proving    compares a backup with the cluster, about once a day
//!   pruning    removes expired chains, a few for each new one
//!   shelf      the schedule's own backups in the location, and what to build on
//!   policy     what the settings keep, and which of them are doubtful
//!   name       the names by which the schedule recognises its backups
//! ```
//!
//! **Invariant:** the election only avoids duplicate work. Even if any number of nodes write and
//! prune at once, with outdated listings, the newest whole full backup is never removed. Each
//! backup has its own location (see `target::claimed`), and a chain is removed only after a newer
//! whole full backup has been seen.

mod election;
pub(crate) mod name;
pub(crate) mod policy;
mod problems;
mod proving;
mod pruning;
pub(crate) mod shelf;
pub(crate) mod worker;

use std::fmt;
use std::time::Duration;

use kontiki_client::Client;
use kontiki_types::{Error, ErrorKind, Version, limits};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::policy::{Keep, Policy};
use self::problems::{Findings, Gauges};
use self::worker::Worker;
use crate::store::Location;
use crate::summary::Summary;

/// The shortest interval between backups.
const EVERY_MIN: Duration = Duration::from_millis(100);

/// Takes full and incremental backups at regular intervals, and removes old ones.
///
/// Start the same schedule on every node. The nodes whose schedules have the same location elect
/// one node to take the backups. The election uses a dedicated namespace, which backups leave out.
/// The client needs the right `admin` on the whole store, which a node's embedded client has.
/// Failures are logged and retried.
///
/// ```no_run
/// # async fn example(client: kontiki_client::Client) -> Result<(), kontiki_client::Error> {
/// use std::time::Duration;
/// use kontiki_backup::Schedule;
///
/// let scheduler =
///     Schedule::new(&client, "/mnt/backups").every(Duration::from_secs(600)).keep(14).start()?;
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
    policy: Policy,
    node: Option<(Gauges, Findings)>,
}

impl fmt::Debug for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Schedule")
            .field("to", &self.to)
            .field("every", &self.policy.every)
            .finish_non_exhaustive()
    }
}

impl Schedule {
    /// Prepares a schedule that keeps its backups directly below `to`. It takes a backup every 30
    /// minutes and a full one every day, and keeps a week of backups, but at least seven chains.
    pub fn new(client: &Client, to: impl Into<Location>) -> Self {
        Self {
            client: client.clone(),
            to: to.into(),
            policy: Policy::new(Duration::from_millis(limits::RETENTION_MS)),
            node: None,
        }
    }

    /// Sets the interval between backups, at least 100 ms. Incremental backups need an interval
    /// well below the cluster's retention of old versions.
    pub fn every(self, every: Duration) -> Self {
        Self { policy: Policy { every, ..self.policy }, ..self }
    }

    /// Sets the interval between full backups. The backups in between are incremental where
    /// possible.
    pub fn full_every(self, full_every: Duration) -> Self {
        Self { policy: Policy { full_every: Some(full_every), ..self.policy }, ..self }
    }

    /// Keeps this many chains, each a full backup with its incremental ones. If there are more,
    /// each new full backup removes a quarter of the surplus.
    pub fn keep(self, chains: u32) -> Self {
        Self { policy: Policy { keep: Keep::chains(chains), ..self.policy }, ..self }
    }

    /// Keeps the chains that are needed to restore any time within the last `period`, instead of a
    /// fixed number of chains.
    pub fn keep_for(self, period: Duration) -> Self {
        Self { policy: Policy { keep: Keep::period(period), ..self.policy }, ..self }
    }

    /// Tells the schedule how long the cluster's nodes retain old versions, if the retention is not
    /// the default of one hour. The schedule does not try to build on a backup that is older than
    /// the retention, and it throttles a backup for at most a quarter of the retention.
    pub fn retention(self, retention: Duration) -> Self {
        Self { policy: Policy { retention, ..self.policy }, ..self }
    }

    /// Sets how often a new backup is [compared](crate::Restore::compare) with the cluster. The
    /// default is a day.
    pub fn prove_every(self, prove_every: Duration) -> Self {
        Self { policy: Policy { prove_every, ..self.policy }, ..self }
    }

    /// Reports the schedule's state in the node's metrics, its status and its list of problems.
    /// Needs the default feature `rocksdb`.
    #[cfg(feature = "rocksdb")]
    pub fn metrics_of(self, node: &kontiki::Node) -> Self {
        Self { node: Some((node.backup_gauges(), node.backup_findings())), ..self }
    }

    /// Starts the schedule in a task of the current tokio runtime. Fails only if a setting is
    /// invalid.
    pub fn start(self) -> Result<Scheduler, Error> {
        let every = self.policy.every;
        self.to.check()?;
        if every < EVERY_MIN {
            return Err(Error::new(
                ErrorKind::Config,
                format!("backups are due every {every:?}; give at least {EVERY_MIN:?}"),
            ));
        }
        if self.policy.keep.chains == 0 {
            return Err(Error::new(
                ErrorKind::Config,
                "the schedule would keep 0 chains of backups; give at least 1",
            ));
        }
        tracing::info!("the schedule in {} {}", self.to, self.policy.sentence());
        for problem in self.policy.problems() {
            tracing::warn!("{problem}");
        }
        let (newest, receiver) = watch::channel(None);
        let stopping = CancellationToken::new();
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
    /// Returns the newest whole backup of this cluster in the schedule's location, whichever node's
    /// schedule took it. A node that is not elected learns of a new backup within half the
    /// interval, or within five minutes if that is shorter.
    pub fn newest(&self) -> Option<Summary> {
        self.newest.borrow().clone()
    }

    /// Waits until the [newest](Scheduler::newest) backup includes the write that got this version,
    /// and returns that backup.
    pub async fn backed_up(&self, version: Version) -> Result<Summary, Error> {
        let mut newest = self.newest.clone();
        loop {
            let found = newest.borrow_and_update().clone();
            if let Some(backup) = found.filter(|backup| backup.version >= version) {
                return Ok(backup);
            }
            newest
                .changed()
                .await
                .map_err(|_| Error::new(ErrorKind::Stopped, "the schedule of backups has ended"))?;
        }
    }

    /// Abandons any backup in progress, and resigns from the election, so that another node takes
    /// over at once. Returns within two seconds. Call this before stopping the node.
    pub async fn stop(self) {
        let Self { task, stop, .. } = self;
        drop(stop);
        let _ = task.await;
    }
}
