//! Writes a snapshot of all partitions at one version while they keep serving.
//!
//! ```text
//!   cluster ── pages at version T ──> channel ──> parts (written by a thread that may block) ──> manifest
//! ```
//!
//! **Invariant:** a backup that reports success can be restored. Before its manifest is written, it
//! is read back together with the earlier backups in its chain. A failed backup is removed, so it
//! never blocks the next one.

pub(crate) mod contents;
mod job;
pub(crate) mod lineage;
mod page;
pub(crate) mod pages;
mod pinned;
pub(crate) mod snapshot;

use std::fmt;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use kontiki_client::Client;
use kontiki_types::{ClusterId, Error};

use self::job::{Job, broken_chain};
use self::lineage::Lineage;
use crate::blocking::blocking;
use crate::error::{bad_file, cancelled, usage};
use crate::format::PART_BYTES;
use crate::format::chain::{Chain, Stored};
use crate::pace::Pace;
use crate::report::{Copied, Reporter};
use crate::store::Location;
use crate::summary::Summary;
use crate::target::Target;

/// One backup of a running cluster: a consistent snapshot of all namespaces, with their quotas and
/// the cluster's users.
///
/// Dropping the future of [`Backup::run`] stops the backup. A backup that stops or fails removes
/// its files, and repeating the call starts over.
#[must_use = "a backup does nothing until it is run"]
pub struct Backup {
    client: Client,
    to: Location,
    base: Option<Location>,
    only: Option<String>,
    checks_chain: bool,
    part_bytes: u64,
    reporter: Reporter,
    cancel: BoxFuture<'static, ()>,
    /// Set for the backups of a schedule.
    pub(crate) lineage: Option<Lineage>,
    pub(crate) pace: Pace,
}

impl fmt::Debug for Backup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backup")
            .field("to", &self.to)
            .field("base", &self.base)
            .finish_non_exhaustive()
    }
}

impl Backup {
    /// Prepares a full backup into a location that is new or empty. The client's own namespace does
    /// not matter.
    pub fn new(client: &Client, to: impl Into<Location>) -> Self {
        Self {
            client: client.clone(),
            to: to.into(),
            base: None,
            only: None,
            checks_chain: true,
            part_bytes: PART_BYTES,
            reporter: Reporter::default(),
            cancel: Box::pin(std::future::pending()),
            lineage: None,
            pace: Pace::default(),
        }
    }

    /// Writes only what has changed since the backup `base`, which may be incremental itself. The
    /// base must be younger than the cluster's retention, or the backup fails with
    /// `ErrorKind::Version`.
    pub fn base(self, base: impl Into<Location>) -> Self {
        Self { base: Some(base.into()), ..self }
    }

    /// Backs up only this namespace. The client then needs only the right to read that namespace.
    pub fn namespace(self, name: impl Into<String>) -> Self {
        Self { only: Some(name.into()), ..self }
    }

    /// Skips reading and verifying the base and the earlier backups of its chain. The backup then
    /// cannot notice that the cluster was reverted to a state from before its base.
    pub fn skip_chain_check(self) -> Self {
        Self { checks_chain: false, ..self }
    }

    /// Sets the size at which a new part file begins. Like the hidden flag `--part-bytes`, this
    /// method is meant for tests.
    #[doc(hidden)]
    pub fn part_bytes(self, part_bytes: u64) -> Self {
        Self { part_bytes, ..self }
    }

    /// Passes notes, such as what the backup leaves out, to `note` instead of logging them.
    pub fn on_note(mut self, note: impl Fn(&str) + Send + Sync + 'static) -> Self {
        self.reporter.on_note = Arc::new(note);
        self
    }

    /// Calls `progress` after each page of rows, with the total that this run has read from the
    /// cluster.
    pub fn on_progress(mut self, progress: impl Fn(Copied) + Send + Sync + 'static) -> Self {
        self.reporter.on_progress = Arc::new(progress);
        self
    }

    /// Stops the backup when `cancel` completes. Unlike dropping the future, this waits until
    /// another backup can use the location.
    pub fn cancel_on(self, cancel: impl Future<Output = ()> + Send + 'static) -> Self {
        Self { cancel: Box::pin(cancel), ..self }
    }

    /// Makes the backup and reads it back.
    pub async fn run(mut self) -> Result<Summary, Error> {
        self.to.check()?;
        let (cluster, base) = tokio::select! {
            biased;
            () = &mut self.cancel => Err(cancelled()),
            checked = check(&self.client, &self.to, self.base, self.checks_chain) => checked,
        }?;
        let target = Target::claim(self.to, self.lineage.is_some(), self.reporter.clone()).await?;
        let job = Job {
            client: self.client,
            cluster,
            only: self.only,
            base,
            checks_chain: self.checks_chain,
            target,
            part_bytes: self.part_bytes,
            reporter: self.reporter,
            pace: self.pace,
            lineage: self.lineage,
        };
        let made = job.run(self.cancel).boxed().await;
        job.target.release().await;
        made
    }
}

/// Opens the base, and checks that a backup of this cluster in `to` can build on it.
async fn check(
    client: &Client,
    to: &Location,
    base: Option<Location>,
    checks_chain: bool,
) -> Result<(ClusterId, Option<Arc<Stored>>), Error> {
    let base = match base {
        // Resolve the base's path only once, because a symbolic link may be changed while the
        // backup runs.
        Some(dir) => {
            Some(blocking(move || Stored::open(&dir.check().and_then(|()| dir.resolved())?)).await?)
        }
        None => None,
    };

    // Refresh the partition map, because the backup's contents depend on the cluster level (feature
    // version) in it. An embedded client's map is empty before its first call.
    client.refresh_map().await?;
    let cluster = contents::cluster_of(client)?;
    if let Some(base) = &base {
        let dir = base.dir.clone();
        let other = base.manifest.cluster;
        if other != cluster {
            return Err(bad_file(format!(
                "the base {dir} is a backup of the cluster {other}, and this is {cluster}; make a \
                 full backup, without --base"
            )));
        }

        if checks_chain && !dir.shares_store(to) {
            return Err(usage(format!(
                "the base {dir} is in another store than {to}, where a restore would not find it; \
                 keep a chain in one bucket or on local disks, or give --skip-chain-check"
            )));
        }

        if checks_chain {
            blocking(move || Chain::to_continue(&dir)).await.map_err(broken_chain)?;
        }
    }
    Ok((cluster, base))
}
