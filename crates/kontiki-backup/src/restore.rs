//! Reads a backup with the earlier backups of its chain: to verify it, to build a new data
//! directory, or to fill a namespace.

#[cfg(feature = "rocksdb")]
pub(crate) mod directory;
pub(crate) mod namespace;
pub(crate) mod prefix;
mod replaced;

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use futures::FutureExt as _;
use kontiki_client::Client;
use kontiki_types::{Error, ErrorKind, NamespaceId, key};

use crate::blocking::blocking;
use crate::catalog::choice::{Wanted, choose};
use crate::catalog::dates::LATEST;
use crate::catalog::{DIFFERS, difference};
use crate::error::{Detail, ErrorExt as _, bad_file, usage};
use crate::format::chain::Chain;
use crate::format::feed::Feed;
use crate::format::manifest::Manifest;
use crate::format::{MANIFEST, merge};
use crate::pace::Pace;
use crate::proof::{Compared, Depth, compare};
use crate::report::{Copied, Reporter, millis};
use crate::store::Location;
use crate::summary::Summary;

/// Selects the backup to restore. Continue with `into_directory`, [`Restore::into_namespace`],
/// [`Restore::into_prefix`] or [`Restore::verify`].
#[derive(Clone, Debug)]
#[must_use = "a restore does nothing until it is run"]
pub struct Restore {
    from: Location,
    bases: Vec<Location>,
    wanted: Wanted,
    reporter: Reporter,
}

impl Restore {
    /// Selects the backup in a location, or the one in a local file that `etcdctl snapshot save`
    /// has written from a Kontiki node.
    pub fn new(from: impl Into<Location>) -> Self {
        Self {
            from: from.into(),
            bases: Vec::new(),
            wanted: Wanted::default(),
            reporter: Reporter::default(),
        }
    }

    /// Chooses the newest whole (restorable) backup whose [time](Summary::time) is at or before
    /// `time`. With this option, the location may hold several backups, as a schedule's location
    /// does. If the location is itself a backup, the choice is made within its chain.
    ///
    /// A note and the result name the chosen backup. If all backups are newer than `time`, the
    /// error states the range of their times. The choice also fails if it needs a
    /// [history](Restore::history), or if a wrong clock leaves it in doubt.
    pub fn at(mut self, time: SystemTime) -> Self {
        self.wanted.at_ms = Some(time.duration_since(UNIX_EPOCH).map_or(0, millis));
        self
    }

    /// Like [`Restore::at`], but chooses the newest whole backup.
    pub fn latest(mut self) -> Self {
        self.wanted.at_ms = Some(LATEST);
        self
    }

    /// Chooses the backup with this name, which is the last component of its location, whatever
    /// time is given.
    pub fn named(mut self, name: impl Into<String>) -> Self {
        self.wanted.name = Some(name.into());
        self
    }

    /// Considers only the backups of one history, and chooses the newest unless a time is given. A
    /// location holds several histories after a cluster was created again, restored or reverted.
    /// `id` is a [`Listed::history`](crate::Listed::history), or the id of a cluster.
    pub fn history(mut self, id: impl Into<String>) -> Self {
        self.wanted.history = Some(id.into());
        self
    }

    /// Sets the new location of an earlier backup in the chain that has been moved. Call this once
    /// for each moved backup.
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

    /// Reads and checks every byte that a restore would read, and writes nothing. Returns the
    /// backups of the chain, oldest first.
    pub async fn verify(self) -> Result<Vec<Summary>, Error> {
        let chain = self.open().await?;
        for backup in chain.links() {
            backup.verify(Pace::default()).await?;
        }
        Ok(summaries(&chain))
    }

    /// Like [`Restore::verify`], but also compares the keys, values and TTLs that a restore would
    /// write with those that the client's cluster had at the backup's version. A difference is an
    /// error with [`Cause::Contents`](crate::Cause::Contents).
    ///
    /// The backup must be younger than the cluster's retention, and the client needs the right to
    /// read its namespaces.
    #[doc(alias = "prove")]
    pub async fn compare(self, client: &Client) -> Result<Compared, Error> {
        let chain = Arc::new(self.open().await?);
        let dir = &chain.newest().dir;
        let manifest = &chain.newest().manifest;
        client.refresh_map().await?;

        if let Some(other) = client.cluster().filter(|cluster| *cluster != manifest.cluster) {
            let own = manifest.cluster;
            return Err(usage(format!(
                "{dir} is a backup of the cluster {own}, and this is {other}; give the --endpoints \
                 of {own}"
            )));
        }

        let comparing = compare(client, &chain, Depth::Values, Pace::default(), None).boxed();
        let tally = comparing.await.map_err(|error| match error.kind() {
            ErrorKind::Version => {
                error.with_advice("compare a backup that is younger than the servers' --retention")
            }
            _ => error,
        })?;

        if let Some(first) = &tally.first {
            let namespace = manifest
                .namespaces()
                .into_iter()
                .find(|namespace| namespace.id == key::namespace_of(first));
            return Err(bad_file(format!(
                "{dir} differs from the cluster at its version ({tally}), first at the key \"{}\" \
                 of the namespace {}; make a full backup",
                key::escape(&first[key::NAMESPACE_PREFIX_BYTES..]),
                namespace.map_or_default(|namespace| namespace.name)
            )));
        }

        if tally.equal == 0 && tally.skipped > 0 {
            return Err(usage(format!(
                "the cluster has deleted or compacted all rows of {dir}; compare a newer backup"
            )));
        }
        Ok(Compared { chain: summaries(&chain), rows: tally.equal, skipped: tally.skipped })
    }

    async fn open(&self) -> Result<Chain, Error> {
        self.bases.iter().chain([&self.from]).try_for_each(Location::check)?;
        let file = self.from.clone();
        let wanted = (self.wanted != Wanted::default()).then_some(&self.wanted);
        if let Some(snapshot) = blocking(move || Chain::of_file(&file)).await? {
            return match wanted {
                None => Ok(snapshot),
                Some(_) => Err(usage(format!(
                    "{} is a single snapshot, which has no time; leave out --at",
                    self.from
                ))),
            };
        }
        let from = match wanted {
            Some(wanted) => choose(&self.from, &self.bases, wanted, &self.reporter).await?,
            None => self.from.clone(),
        };
        let bases = self.bases.clone();
        blocking(move || open_chain(&from, &bases)).await
    }
}

fn summaries(chain: &Chain) -> Vec<Summary> {
    chain.links().iter().map(|backup| Summary::of(&backup.dir, &backup.manifest)).collect()
}

/// Opens a chain, unless a proof of it has failed.
fn open_chain(from: &Location, bases: &[Location]) -> Result<Chain, Error> {
    let chain = match Chain::open(from, bases) {
        Err(error) if error.is_bad_file() && holds_backups(from).unwrap_or(false) => {
            return Err(bad_file(format!(
                "{from} holds backups, so choose one: add --at latest, or --at with a time or a \
                 name from `kontiki backup list`"
            )));
        }
        opened => opened?,
    };
    for link in chain.links() {
        match link.dir.join(DIFFERS).exists() {
            Ok(true) => {
                return Err(bad_file(format!(
                    "{} is not whole: {}",
                    link.dir,
                    difference(&link.dir)
                )));
            }
            // S3 denies a request for a missing object if the caller may not list the bucket.
            Err(error) if Detail::of(&error) != Some(Detail::Refused) => return Err(error),
            _ => {}
        }
    }
    Ok(chain)
}

/// Whether a location is not a backup itself, but has backups directly below it.
fn holds_backups(location: &Location) -> Result<bool, Error> {
    let mut is_found = false;
    if !Manifest::is_in(location)? {
        location.walk(|item| {
            is_found = item.name.split_once('/').is_some_and(|(_, below)| below == MANIFEST);
            if is_found { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
    }
    Ok(is_found)
}

/// Sends the chain's rows that belong to `namespaces`.
fn send(
    chain: &Chain,
    namespaces: BTreeSet<NamespaceId>,
    feed: &Feed,
    reporter: &Reporter,
) -> Result<(), Error> {
    let is_wanted = || feed.is_open();
    let mut expired = 0;
    feed.send(merge::rows(chain, namespaces, None, &is_wanted, |_| expired += 1)?)?;
    reporter.note_expired(expired);
    Ok(())
}
