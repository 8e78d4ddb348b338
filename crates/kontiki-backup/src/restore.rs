//! Reads a backup with the earlier backups of its chain: to verify it, to build a new data directory, or to fill a namespace.

#[cfg(feature = "rocksdb")]
pub(crate) mod directory;
pub(crate) mod namespace;
mod replaced;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use kontiki_types::{Error, NamespaceId};

use crate::blocking::blocking;
use crate::catalog::choice::{LATEST, choose};
use crate::error::usage;
use crate::format::chain::Chain;
use crate::format::merge;
use crate::load::rows::Feed;
use crate::report::{Copied, Reporter, millis};
use crate::store::Location;
use crate::summary::Summary;

/// Selects the backup to restore. Continue with `into_directory`, [`Restore::into_namespace`] or [`Restore::verify`].
#[derive(Clone, Debug)]
#[must_use = "a restore does nothing until it is run"]
pub struct Restore {
    from: Location,
    bases: Vec<Location>,
    /// The time to choose a backup for, in ms since the Unix epoch.
    at_ms: Option<u64>,
    reporter: Reporter,
}

impl Restore {
    /// Selects the backup in a location, or the one in a local file that `etcdctl snapshot save` has written from a Kontiki node.
    pub fn new(from: impl Into<Location>) -> Self {
        Self { from: from.into(), bases: Vec::new(), at_ms: None, reporter: Reporter::default() }
    }

    /// Chooses the newest whole (restorable) backup whose [time](Summary::time) is at or before `time`. With this option, the
    /// location may hold several backups, as a schedule's location does. If the location is itself a backup, the choice is made
    /// within its chain.
    ///
    /// A note and the result name the chosen backup. If all backups are newer than `time`, the error states the range of their
    /// times.
    pub fn at(self, time: SystemTime) -> Self {
        Self { at_ms: Some(time.duration_since(UNIX_EPOCH).map_or(0, millis)), ..self }
    }

    /// Like [`Restore::at`], but chooses the newest whole backup.
    pub fn latest(self) -> Self {
        Self { at_ms: Some(LATEST), ..self }
    }

    /// Sets the new location of an earlier backup in the chain that has been moved. Call this once for each moved backup.
    pub fn base(mut self, base: impl Into<Location>) -> Self {
        self.bases.push(base.into());
        self
    }

    /// Passes notes to `note` instead of logging them.
    pub fn on_note(mut self, note: impl Fn(&str) + Send + Sync + 'static) -> Self {
        self.reporter.on_note = Arc::new(note);
        self
    }

    /// Calls `progress` from time to time with the total that has been restored.
    pub fn on_progress(mut self, progress: impl Fn(Copied) + Send + Sync + 'static) -> Self {
        self.reporter.on_progress = Arc::new(progress);
        self
    }

    /// Reads and checks every byte that a restore would read, and writes nothing. Returns the backups of the chain, oldest first.
    pub async fn verify(self) -> Result<Vec<Summary>, Error> {
        let chain = self.open().await?;
        chain.verify().await?;
        Ok(chain.links().iter().map(|backup| Summary::of(&backup.dir, &backup.manifest)).collect())
    }

    async fn open(&self) -> Result<Chain, Error> {
        self.bases.iter().chain([&self.from]).try_for_each(Location::check)?;
        let file = self.from.clone();
        if let Some(snapshot) = blocking(move || Chain::of_file(&file)).await? {
            return match self.at_ms {
                None => Ok(snapshot),
                Some(_) => Err(usage(format!("{} is a single snapshot, which has no time; leave out --at", self.from))),
            };
        }
        let from = match self.at_ms {
            Some(at_ms) => choose(&self.from, &self.bases, at_ms, &self.reporter).await?,
            None => self.from.clone(),
        };
        let bases = self.bases.clone();
        blocking(move || Chain::open(&from, &bases)).await
    }
}

/// Sends the chain's rows that belong to `namespaces`.
fn send(chain: &Chain, namespaces: BTreeSet<NamespaceId>, feed: &Feed) -> Result<(), Error> {
    let is_wanted = || feed.is_open();
    let rows = merge::rows(chain, namespaces, None, &is_wanted)?;
    feed.send(rows)
}
