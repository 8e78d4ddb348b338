//! Describes a complete backup to callers.

use std::fmt;
use std::time::SystemTime;

use kontiki_types::{ClusterId, Version};

use crate::format::manifest::Manifest;
use crate::report::{show_bytes, time_of};
use crate::store::Location;

/// Describes one complete backup. It prints as one line, such as
/// `full backup of version 7 in /backups/a: 2 rows, 127 B`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Summary {
    /// Where the backup is.
    pub location: Location,
    /// The cluster that it was taken from.
    pub cluster: ClusterId,
    /// The backup holds every write up to this version, and no later one.
    pub version: Version,
    /// The version of its base, if the backup is incremental.
    pub base: Option<Version>,
    /// The names of its namespaces.
    pub namespaces: Vec<String>,
    /// The number of keys with a value. An incremental backup counts only those that have changed.
    pub rows: u64,
    /// The number of keys that an incremental backup records as deleted.
    pub removed: u64,
    /// The size of its part files.
    pub bytes: u64,
    /// The number of its part files.
    pub parts: usize,
    /// Whether the manifest lists namespaces. It lists none if the cluster uses only `default`.
    has_namespaces: bool,
    time_ms: u64,
}

impl Summary {
    pub(crate) fn of(location: &Location, manifest: &Manifest) -> Self {
        let (rows, removed, bytes) = manifest.totals();
        Self {
            location: location.clone(),
            cluster: manifest.cluster,
            version: manifest.version,
            base: manifest.base.as_ref().map(|base| base.version),
            namespaces: manifest.namespaces().into_iter().map(|namespace| namespace.name).collect(),
            rows,
            removed,
            bytes,
            parts: manifest.parts.len(),
            has_namespaces: manifest.has_internal_keys(),
            time_ms: manifest.time_ms(),
        }
    }

    /// Returns the time of the state that the backup holds, by the cluster's clock. Returns `None`
    /// for a backup that holds only a pinned (etcd-compatible) namespace.
    pub fn time(&self) -> Option<SystemTime> {
        (self.version > Version::ZERO).then(|| time_of(self.time_ms))
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { location, version, rows, removed, .. } = self;
        let kind = if self.base.is_some() { "incremental" } else { "full" };
        let plural = if *rows == 1 { "" } else { "s" };
        write!(f, "{kind} backup of version {version} in {location}: {rows} row{plural}")?;
        match &self.namespaces[..] {
            _ if !self.has_namespaces => {}
            [one] => write!(f, " of the namespace {one}")?,
            all => write!(f, " of {} namespaces", all.len())?,
        }
        if *removed > 0 {
            write!(f, ", {removed} removed")?;
        }
        write!(f, ", {}", show_bytes(self.bytes))
    }
}
