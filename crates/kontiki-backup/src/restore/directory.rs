//! Restores a backup as the data directory of a new cluster with one node.

use std::path::PathBuf;

use bytes::Bytes;
use kontiki::admin::offline::Partitioning;
use kontiki_types::access::Mode;
use kontiki_types::{ClusterId, Error, Level};

use super::Restore;
use crate::blocking::blocking;
use crate::error::usage;
use crate::format::manifest::Manifest;
use crate::format::merge;
use crate::rebuild::Plan;
use crate::rebuild::place::TargetDir;
use crate::store::Location;
use crate::summary::Summary;

/// A restore into a new data directory, on which a node can then be started. It needs no running
/// cluster and opens no port.
///
/// The new cluster has its own id, so it rejects the clients of the old one. It keeps the old
/// cluster's name, split keys, split limits, replication factors and users, unless they are
/// overridden.
///
/// If a restore fails or its future is dropped, no node can start on the directory, and
/// repeating the call starts over.
#[derive(Clone, Debug)]
#[must_use = "a restore does nothing until it is run"]
pub struct DirectoryRestore {
    restore: Restore,
    data: PathBuf,
    /// The number of partitions that divide the key space evenly, and the split keys. `None` keeps
    /// the old cluster's split keys.
    partitioning: Option<(u32, Vec<Bytes>)>,
    replicas: Option<u32>,
    cluster_name: Option<String>,
    level_max: Option<Level>,
    is_closed: bool,
}

/// The result of a [`DirectoryRestore`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestoredDirectory {
    /// The backup that was restored.
    pub backup: Summary,
    /// The number of rows in the new cluster.
    pub rows: u64,
    /// The new cluster's id.
    pub cluster: ClusterId,
    /// The new cluster's name.
    pub cluster_name: String,
    /// Whether the new cluster requires authentication, so that its nodes need a secret or
    /// certificates.
    pub is_closed: bool,
}

impl Restore {
    /// Restores everything in the backup into a data directory that is new or empty. Needs the
    /// default feature `rocksdb`.
    pub fn into_directory(self, data: impl Into<PathBuf>) -> DirectoryRestore {
        let data = data.into();
        DirectoryRestore {
            restore: self,
            data,
            partitioning: None,
            replicas: None,
            cluster_name: None,
            level_max: None,
            is_closed: false,
        }
    }
}

impl DirectoryRestore {
    /// Divides the key space evenly into this many partitions, instead of using the old split keys.
    pub fn partitions(self, count: u32) -> Self {
        Self { partitioning: Some((count, Vec::new())), ..self }
    }

    /// Uses these split keys instead of the old ones.
    pub fn boundaries(self, keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Self {
        Self {
            partitioning: Some((
                1,
                keys.into_iter().map(|key| Bytes::copy_from_slice(key.as_ref())).collect(),
            )),
            ..self
        }
    }

    /// Sets the number of replicas per partition, once the cluster has enough nodes. The default is
    /// the old cluster's number.
    pub fn replicas(self, replicas: u32) -> Self {
        Self { replicas: Some(replicas), ..self }
    }

    /// Gives the new cluster another name.
    pub fn cluster_name(self, name: impl Into<String>) -> Self {
        Self { cluster_name: Some(name.into()), ..self }
    }

    /// Builds the directory at this cluster level (feature version) instead of the newest, for
    /// nodes that run with a `level_max`.
    pub fn level_max(self, level: Level) -> Self {
        Self { level_max: Some(level), ..self }
    }

    /// Makes the new cluster require authentication, even if the old one did not.
    pub fn closed(self) -> Self {
        Self { is_closed: true, ..self }
    }

    /// Builds the directory.
    pub async fn run(self) -> Result<RestoredDirectory, Error> {
        Location::directory(&self.data).check()?;
        if let Some(level) =
            self.level_max.filter(|level| !(Level::OLDEST..=Level::NEWEST).contains(level))
        {
            return Err(usage(format!(
                "level_max is {level}; give a level from {} to {}",
                Level::OLDEST,
                Level::NEWEST
            )));
        }

        let chain = self.restore.open().await?;
        let newest = chain.newest();
        let backup = Summary::of(&newest.dir, &newest.manifest);
        let namespaces = newest.manifest.namespace_ids();
        let plan = self.plan(&newest.manifest);
        let cluster_name = plan.cluster_name.clone();
        let is_closed = plan.rules.head.mode == Mode::Closed;
        let advice = format!(
            "nothing is restored: {} is not complete, and the same command starts over",
            self.data.display()
        );
        let sources: Vec<PathBuf> = chain
            .links()
            .iter()
            .filter_map(|backup| backup.dir.local().map(PathBuf::from))
            .collect();

        let data = self.data;
        let place = blocking(move || TargetDir::claim(&data, &sources)).await?;
        let scratch = place.scratch();
        let reporter = self.restore.reporter.clone();
        let building = plan.build(place, advice, move |intake| {
            let is_wanted = intake.is_wanted();
            let scratch = Some(scratch.as_path());
            let mut expired = 0;
            let count = |_: &_| expired += 1;
            intake.send(merge::rows(&chain, namespaces, scratch, &is_wanted, count)?)?;
            reporter.note_expired(expired);
            Ok(())
        });
        let (cluster, rows) = building.await?;
        Ok(RestoredDirectory { backup, rows, cluster, cluster_name, is_closed })
    }

    fn plan(&self, manifest: &Manifest) -> Plan {
        let cluster_name =
            self.cluster_name.clone().unwrap_or_else(|| manifest.cluster_name().to_owned());
        let (partitions, boundaries) =
            self.partitioning.clone().unwrap_or_else(|| (1, manifest.boundaries.clone()));
        let mut rules = manifest.rules().unwrap_or_default();
        if self.is_closed {
            rules.head.mode = Mode::Closed;
        }
        let mut replication = manifest.settings.replication();
        replication.restore_with(self.replicas);
        Plan {
            partitions,
            inherits_cut: self.partitioning.is_none() && !boundaries.is_empty(),
            boundaries,
            replication,
            partitioning: Partitioning {
                settings: manifest.settings.split_limits(),
                ..Partitioning::default()
            },
            level_max: self.level_max,
            rules,
            logins: manifest.logins(),
            namespaces: manifest.namespaces(),
            pinned: manifest.pinned(),
            reporter: self.restore.reporter.clone(),
            ..Plan::new(cluster_name, manifest.version)
        }
    }
}
