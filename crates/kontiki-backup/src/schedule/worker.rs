//! One node's part in a schedule.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use kontiki_types::namespace::Selection;
use kontiki_types::{Error, ErrorKind};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::problems::{Status, Step};
use super::shelf::Shelf;
use super::{Schedule, election, name, proving};
use crate::backup::Backup;
use crate::backup::contents::cluster_of;
use crate::backup::lineage::Lineage;
use crate::catalog::Catalog;
use crate::error::{Detail, ErrorExt as _, internal};
use crate::format::PART_BYTES;
use crate::pace::Pace;
use crate::report::millis;
use crate::store::Location;
use crate::summary::Summary;

/// The timeout for a backup's calls. It outlasts the election of a partition's leader, because a
/// failed backup must start over.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause after a failure. It doubles with each further failure.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// The longest pause after a failure, and between two listings by a node that is not elected.
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// The leader resigns after this many failures in a row, because another node may be able to reach
/// the location.
const FAILURES_PER_TERM: u32 = 3;
/// How long a leader waits for its resignation to be confirmed. If that times out, its term ends
/// when its lease expires.
const RESIGN_TIMEOUT: Duration = Duration::from_secs(2);
/// The size of a part in a local directory. The disk may also hold the Raft log, whose fsyncs wait
/// behind a part's fsync.
const LOCAL_PART_BYTES: u64 = 16 * 1024 * 1024;
/// A proof that could not be completed is repeated at most this often in each of its periods.
const PROOFS_PER_PERIOD_MAX: u32 = 24;

pub(crate) struct Worker {
    schedule: Schedule,
    catalog: Catalog,
    status: Status,
    /// The last backup that this worker has taken, and when it was begun.
    taken: Option<(Location, Instant)>,
    /// The proof that is running, if one is.
    proof: JoinSet<Result<bool, Error>>,
    /// When a proof last ended without a verdict.
    proof_failed: Option<Instant>,
    /// The number of failures since the last success.
    failures: u32,
    /// The notes that were logged since the last full backup. They are remembered because most
    /// notes recur with every backup, and should not be logged each time.
    noted: Arc<Mutex<BTreeSet<String>>>,
}

impl Worker {
    pub(crate) fn new(schedule: Schedule, newest: watch::Sender<Option<Summary>>) -> Self {
        let status = Status::new(schedule.clone(), newest);
        let catalog = Catalog::default();
        let proof = JoinSet::new();
        Self {
            schedule,
            catalog,
            status,
            taken: None,
            proof,
            proof_failed: None,
            failures: 0,
            noted: Arc::default(),
        }
    }

    /// Takes part in the schedule until `stopping` is cancelled.
    pub(super) async fn run(mut self, stopping: CancellationToken) {
        let Schedule { client, to, policy, .. } = self.schedule.clone();
        loop {
            let elected = tokio::select! {
                biased;
                () = stopping.cancelled() => return,
                elected = election::campaign(client.clone(), to.clone(), policy.every) => elected,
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
                    self.proof = JoinSet::new();
                    self.status.record(Step::Proof, None);
                    self.status.record(Step::Pruning, None);
                    let _ = timeout(RESIGN_TIMEOUT, term.resign()).await;
                }
                Err(error) => {
                    self.failures += 1;
                    tracing::warn!(
                        %error,
                        "this node cannot stand for the election of the scheduled backups yet, and \
                         tries again"
                    );
                    // The first failures are usual while a cluster starts.
                    if self.failures > FAILURES_PER_TERM {
                        self.status.record(Step::Backup, Some(error));
                    }
                }
            }

            stopping.run_until_cancelled(sleep(self.backoff())).await;
        }
    }

    fn backoff(&self) -> Duration {
        kontiki_client::toolkit::backoff(
            RETRY_AFTER,
            self.schedule.policy.every.min(PAUSE_MAX),
            self.failures.saturating_sub(1),
        )
    }

    /// Keeps track of the newest backup while another node leads.
    async fn follow(&mut self) -> Infallible {
        loop {
            // Report only failures of the backup location, because an unavailable cluster is
            // reported elsewhere.
            if let Some(error) =
                self.look().await.err().filter(|error| error.kind() == ErrorKind::Storage)
                && !self.status.record(Step::Listing, Some(error.clone()))
            {
                tracing::warn!(%error, "this node cannot list the scheduled backups");
            }
            sleep(PAUSE_MAX.min(self.schedule.policy.every / 2)).await;
        }
    }

    /// Takes backups when they are due. Returns after repeated failures.
    async fn lead(&mut self) {
        let mut is_due = false;
        loop {
            let pause = match self.run_round(is_due).await {
                Ok(pause) => {
                    self.failures = 0;
                    is_due = true;
                    self.status.record(Step::Backup, None);
                    pause
                }
                Err(error) => {
                    self.failures += 1;
                    let failures = self.failures;
                    tracing::warn!(
                        %error,
                        failures,
                        "a scheduled backup has failed, and is retried"
                    );
                    self.status.record(Step::Backup, Some(error));
                    if failures.is_multiple_of(FAILURES_PER_TERM) {
                        return;
                    }
                    self.backoff()
                }
            };
            self.wait(pause).await;
        }
    }

    /// Waits for the time `pause`, or until a proof calls for a full backup.
    async fn wait(&mut self, pause: Duration) {
        let since = Instant::now();
        if let Ok(Some(ended)) = timeout(pause, self.proof.join_next()).await {
            let ended = ended.unwrap_or_else(|error| Err(internal(error.to_string())));
            self.proof_failed = ended.is_err().then(Instant::now);
            self.status.record(Step::Proof, ended.clone().err());
            match ended {
                Ok(true) => return,
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "a scheduled backup could not be compared with the cluster"
                    );
                    // A difference may have been found but not recorded, so the next increment must
                    // check its chain.
                    self.taken = None;
                }
            }
            if let Ok((shelf, _)) = self.look().await {
                self.prune(&shelf).await;
            }
        }
        sleep(pause.saturating_sub(since.elapsed())).await;
    }

    /// Takes a backup if `is_due` is set or the newest backup is old enough, and prunes. Returns
    /// the time until the next backup.
    pub(crate) async fn run_round(&mut self, is_due: bool) -> Result<Duration, Error> {
        let since = Instant::now();
        let every = self.schedule.policy.every;
        let (shelf, lineage) = self.look().await?;
        // Prune first, to free the space that a killed node's unfinished backup occupies.
        self.prune(&shelf).await;
        let age = shelf.newest().map_or(every, |(_, started_ms)| {
            Duration::from_millis(shelf.now_ms.abs_diff(started_ms))
        });
        if !is_due && age < every {
            return Ok((every - age).saturating_sub(since.elapsed()));
        }
        let made = self.back_up(&shelf, lineage).await?;
        tracing::info!("made: {made}");
        let dir = made.location.clone();
        self.taken = Some((dir.clone(), since));
        self.status.set_newest(Some(made));
        match self.look().await {
            Ok((shelf, _)) => {
                self.prove_if_due(&shelf, dir);
                self.prune(&shelf).await;
            }
            Err(error) => {
                tracing::warn!(%error, "old backups could not be listed, and are removed later")
            }
        }
        Ok(every.saturating_sub(since.elapsed()))
    }

    /// Waits for the proof that a round has started, and prunes.
    #[cfg(all(test, feature = "rocksdb", feature = "s3"))]
    pub(crate) async fn settle(&mut self) {
        while !self.proof.is_empty() {
            self.wait(Duration::from_millis(1)).await;
        }
    }

    fn prove_if_due(&mut self, shelf: &Shelf, dir: Location) {
        let Schedule { client, policy, .. } = &self.schedule;
        let may_try = self
            .proof_failed
            .is_none_or(|at| at.elapsed() >= policy.prove_every / PROOFS_PER_PERIOD_MAX);
        if may_try && self.proof.is_empty() && proving::is_due(shelf, policy) {
            self.proof.spawn(proving::prove(
                client.with_timeout(CALL_TIMEOUT),
                dir,
                Pace::slow_for(policy.retention / 4),
            ));
        }
    }

    /// Lists the location, and reports what it holds.
    async fn look(&mut self) -> Result<(Shelf, Lineage), Error> {
        let Schedule { client, to, .. } = &self.schedule;
        let now_ms = client.list_namespaces(Selection::All).await?.now_ms;
        let found = self.catalog.survey(to, &[]).await?;
        let cluster = cluster_of(client)?;
        let lineage = Lineage::read(client, cluster, to, &found).await?;
        let shelf = Shelf::new(found, cluster, lineage.reached.history, now_ms);
        self.status.saw(&shelf);
        Ok((shelf, lineage))
    }

    /// Prunes, unless a proof is running. The proof may be reading an expired chain, or may find
    /// that its successor is bad.
    async fn prune(&mut self, shelf: &Shelf) {
        if self.proof.is_empty() {
            let failure =
                shelf.prune(self.schedule.policy.kept(), self.schedule.policy.every).await.err();
            if let Some(error) = &failure {
                tracing::warn!(
                    %error,
                    "old backups could not be removed; the next backup tries again"
                );
            }
            self.status.record(Step::Pruning, failure);
        }
    }

    /// Takes an incremental backup if possible, and otherwise a full one.
    async fn back_up(&self, shelf: &Shelf, mut lineage: Lineage) -> Result<Summary, Error> {
        let since = Instant::now();
        let policy = &self.schedule.policy;
        let why = match shelf.base(policy.every, policy.full_every(), policy.retention) {
            Ok(base) => {
                lineage.base_begun =
                    self.taken.as_ref().filter(|(dir, _)| *dir == base).map(|(_, begun)| *begun);
                match self.backup(shelf.now_ms, Some(base), lineage)?.run().await {
                    Err(error) if Detail::of(&error) == Some(Detail::Diverged) => {
                        lineage = lineage.fork();
                        error.to_string()
                    }
                    // Comparing a long chain needs temporary files, which a full backup does not.
                    Err(error)
                        if error.kind() == ErrorKind::Storage
                            && self.failures >= FAILURES_PER_TERM =>
                    {
                        format!("the chain cannot be continued: {error}")
                    }
                    Err(error)
                        if error.is_bad_file()
                            || matches!(error.kind(), ErrorKind::Version | ErrorKind::Invalid) =>
                    {
                        format!("an incremental one has failed: {error}")
                    }
                    made => return made,
                }
            }
            Err(why) => why.to_owned(),
        };
        tracing::info!("taking a full backup, because {why}");
        self.noted.lock().clear();
        lineage.replaces = shelf.replaceable(policy.kept()).filter(|_| !lineage.is_fork);
        self.backup(shelf.now_ms + millis(since.elapsed()), None, lineage)?.run().await
    }

    fn backup(
        &self,
        started_ms: u64,
        base: Option<Location>,
        lineage: Lineage,
    ) -> Result<Backup, Error> {
        let Schedule { client, to, policy, .. } = &self.schedule;
        let dir = to.join(name::new(started_ms, base.is_none(), cluster_of(client)?));
        let noted = Arc::clone(&self.noted);
        let backup = Backup::new(&client.with_timeout(CALL_TIMEOUT), dir).on_note(move |note| {
            if noted.lock().insert(note.to_owned()) {
                tracing::info!("{note}");
            }
        });
        // Skip the chain check, because the listing has shown that no backup in the chain has
        // changed since it was verified. The backup still checks the chain if `lineage` cannot
        // vouch for it.
        let backup = base.into_iter().fold(backup, Backup::base).skip_chain_check();
        let mut backup =
            backup.part_bytes(if to.local().is_some() { LOCAL_PART_BYTES } else { PART_BYTES });
        // A backup must finish before its snapshot version is older than the retention period, so
        // the backup is throttled only for a limited time.
        backup.lineage = Some(lineage);
        backup.pace = Pace::slow_for(policy.retention / 4);
        Ok(backup)
    }
}
