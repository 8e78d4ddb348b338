//! One node's part in a schedule.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use kontiki_types::namespace::Selection;
use kontiki_types::{ClusterId, Error, ErrorKind};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::shelf::Shelf;
use super::{Schedule, election, name};
use crate::backup::Backup;
use crate::catalog::Catalog;
use crate::error::{ErrorExt as _, internal};
use crate::format::PART_BYTES;
use crate::pace::Pace;
use crate::report::millis;
use crate::store::Location;
use crate::summary::Summary;

/// The timeout for a backup's calls. It outlasts the election of a partition's leader, because a failed backup must start over.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause after a failure. It doubles with each further failure.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// The longest pause after a failure, and between two listings by a node that is not elected.
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// The leader resigns after this many failures in a row, because another node may be able to reach the location.
const FAILURES_PER_TERM: u32 = 3;
/// How long a leader waits for its resignation to be confirmed. If that times out, its term ends when its lease expires.
const RESIGN_TIMEOUT: Duration = Duration::from_secs(2);
/// The size of a part in a local directory. The disk may also hold the Raft log, whose fsyncs wait behind a part's fsync.
const LOCAL_PART_BYTES: u64 = 16 * 1024 * 1024;

pub(super) struct Worker {
    schedule: Schedule,
    catalog: Catalog,
    newest: watch::Sender<Option<Summary>>,
    /// The number of failures since the last success.
    failures: u32,
    /// The notes that were logged since the last full backup. They are remembered because most notes recur with every backup, and
    /// should not be logged each time.
    noted: Arc<Mutex<BTreeSet<String>>>,
}

impl Worker {
    pub(super) fn new(schedule: Schedule, newest: watch::Sender<Option<Summary>>) -> Self {
        let worker = Self { schedule, catalog: Catalog::default(), newest, failures: 0, noted: Arc::default() };
        worker.publish(None);
        worker
    }

    /// Takes part in the schedule until `stopping` is cancelled.
    pub(super) async fn run(mut self, stopping: CancellationToken) {
        let Schedule { client, to, every, .. } = self.schedule.clone();
        loop {
            let elected = tokio::select! {
                biased;
                () = stopping.cancelled() => return,
                elected = election::campaign(client.clone(), to.clone(), every) => elected,
                never = self.follow() => match never {},
            };
            match elected {
                Ok(term) => {
                    tracing::info!("this node now takes the scheduled backups to {to}");
                    tokio::select! {
                        biased;
                        () = stopping.cancelled() => {}
                        () = term.lost() => {}
                        () = self.lead() => {}
                    }
                    tracing::info!("this node no longer takes the scheduled backups to {to}");
                    let _ = timeout(RESIGN_TIMEOUT, term.resign()).await;
                }
                Err(error) => {
                    self.failures += 1;
                    tracing::warn!(%error, "this node cannot stand for the election of the scheduled backups yet, and tries again");
                }
            }
            stopping.run_until_cancelled(sleep(self.backoff())).await;
        }
    }

    fn backoff(&self) -> Duration {
        kontiki_client::backoff(RETRY_AFTER, self.schedule.every.min(PAUSE_MAX), self.failures.saturating_sub(1))
    }

    /// Keeps track of the newest backup while another node leads.
    async fn follow(&mut self) -> Infallible {
        let mut was_listed = true;
        loop {
            let listed = self.look().await;
            // Report only failures of the backup location, because an unavailable cluster is reported elsewhere.
            let failure = listed.err().filter(|error| error.kind() == ErrorKind::Storage);
            if let Some(error) = failure.as_ref().filter(|_| was_listed) {
                tracing::warn!(%error, "this node cannot list the scheduled backups");
            }
            was_listed = failure.is_none();
            sleep(PAUSE_MAX.min(self.schedule.every / 2)).await;
        }
    }

    /// Takes backups when they are due. Returns after repeated failures.
    async fn lead(&mut self) {
        let mut is_due = false;
        loop {
            let pause = match self.turn(is_due).await {
                Ok(pause) => {
                    (self.failures, is_due) = (0, true);
                    pause
                }
                Err(error) => {
                    self.failures += 1;
                    let failures = self.failures;
                    tracing::warn!(%error, failures, "a scheduled backup has failed, and is retried");
                    if failures.is_multiple_of(FAILURES_PER_TERM) {
                        return;
                    }
                    self.backoff()
                }
            };
            sleep(pause).await;
        }
    }

    /// Takes a backup if `is_due` is set or the newest backup is old enough, and prunes. Returns the time until the next backup.
    async fn turn(&mut self, is_due: bool) -> Result<Duration, Error> {
        let (since, every) = (Instant::now(), self.schedule.every);
        let shelf = self.look().await?;
        // Prune first, to free the space that a killed node's unfinished backup occupies.
        self.prune(&shelf).await;
        let age = shelf.newest().map_or(every, |(_, started_ms)| Duration::from_millis(shelf.now_ms.saturating_sub(started_ms)));
        if !is_due && age < every {
            return Ok((every - age).saturating_sub(since.elapsed()));
        }
        let made = self.back_up(&shelf).await?;
        tracing::info!("made: {made}");
        self.publish(Some(made));
        match self.look().await {
            Ok(shelf) => self.prune(&shelf).await,
            Err(error) => tracing::warn!(%error, "old backups could not be listed, and are removed later"),
        }
        Ok(every.saturating_sub(since.elapsed()))
    }

    /// Lists the location, and publishes its newest backup.
    async fn look(&mut self) -> Result<Shelf, Error> {
        let now_ms = self.schedule.client.list_namespaces(Selection::All).await?.now_ms;
        let found = self.catalog.survey(&self.schedule.to, &[]).await?;
        let shelf = Shelf::new(found, self.cluster()?, now_ms);
        self.publish(shelf.newest().map(|(backup, _)| backup));
        Ok(shelf)
    }

    fn cluster(&self) -> Result<ClusterId, Error> {
        self.schedule.client.cluster().ok_or_else(|| internal("the cluster did not report its id"))
    }

    fn publish(&self, newest: Option<Summary>) {
        if let Some(gauges) = &self.schedule.gauges {
            gauges(self.schedule.every, newest.as_ref().and_then(Summary::time));
        }
        self.newest.send_replace(newest);
    }

    async fn prune(&self, shelf: &Shelf) {
        if let Err(error) = shelf.prune(self.schedule.keep, self.schedule.every).await {
            tracing::warn!(%error, "old backups could not be removed; the next backup tries again");
        }
    }

    /// Takes an incremental backup if possible, and otherwise a full one.
    async fn back_up(&self, shelf: &Shelf) -> Result<Summary, Error> {
        let (since, started_ms) = (Instant::now(), shelf.next_ms());
        let why = match shelf.base(self.schedule.every, self.schedule.full_every, self.schedule.retention) {
            Ok(base) => match self.backup(started_ms, Some(base))?.run().await {
                Err(error) if error.is_bad_file() || matches!(error.kind(), ErrorKind::Version | ErrorKind::Invalid) => {
                    format!("an incremental one has failed: {error}")
                }
                made => return made,
            },
            Err(why) => why.to_owned(),
        };
        tracing::info!("taking a full backup, because {why}");
        self.noted.lock().clear();
        self.backup(started_ms + millis(since.elapsed()), None)?.run().await
    }

    fn backup(&self, started_ms: u64, base: Option<Location>) -> Result<Backup, Error> {
        let Schedule { client, to, retention, .. } = &self.schedule;
        let (dir, noted) = (to.join(name::new(started_ms, base.is_none(), self.cluster()?)), Arc::clone(&self.noted));
        let backup = Backup::new(&client.with_timeout(CALL_TIMEOUT), dir).on_note(move |note| {
            if noted.lock().insert(note.to_owned()) {
                tracing::info!("{note}");
            }
        });
        // Skip the chain check, because the listing has shown that no backup in the chain has changed since it was verified.
        let backup = base.into_iter().fold(backup, Backup::base).skip_chain_check();
        let mut backup = backup.part_bytes(if to.local().is_some() { LOCAL_PART_BYTES } else { PART_BYTES });
        // A backup must finish before its snapshot version is older than the retention period, so the backup is throttled only
        // for a limited time.
        (backup.is_scheduled, backup.pace) = (true, Pace::slow_for(*retention / 4));
        Ok(backup)
    }
}
