//! The validated arguments of `backup` and `restore`.

use std::path::PathBuf;

use bytes::Bytes;
use kontiki_backup::Location;

use super::backup::ChoiceArgs;
use super::low::NewClusterArgs;
use crate::failure::Failure;
use crate::settings::{InitialPartitioning, TypedLocation};
use crate::values::times::At;

/// Selects a backup, and the new locations of earlier backups in its chain.
pub fn source(
    from: TypedLocation,
    bases: Vec<TypedLocation>,
    choice: ChoiceArgs,
) -> Result<kontiki_backup::Restore, Failure> {
    let from = kontiki_backup::Restore::new(from.location()?);
    let from = choice.history.into_iter().fold(from, kontiki_backup::Restore::history);
    let from = match choice.at {
        None => from,
        Some(At::Time(time)) => from.at(time),
        Some(At::Name(name)) => from.named(name),
        Some(At::Latest) => from.latest(),
    };
    bases.into_iter().try_fold(from, |from, base| Ok(from.base(base.location()?)))
}

#[derive(Debug)]
pub struct BackupTo {
    pub to: Location,
    /// For an incremental backup, the location of the earlier backup that it builds on.
    pub base: Option<Location>,
    /// Whether to verify that the base and all earlier backups in its chain are complete and
    /// undamaged.
    pub checks_chain: bool,
    /// Overrides the default size of each of the backup's data files (parts), in bytes.
    pub part_bytes: Option<u64>,
}

/// The arguments for restoring a backup as a new cluster.
#[derive(Debug)]
pub struct Restore {
    /// The backup, with the locations of the earlier backups in its chain.
    pub from: kontiki_backup::Restore,
    /// Whether the backup is chosen by its time, so that the output must name it.
    pub is_chosen: bool,
    /// The new data directory.
    pub data: PathBuf,
    /// How to partition the new cluster. `None` keeps the partitioning of the old one.
    pub partitioning: Option<InitialPartitioning>,
    pub cluster: NewClusterArgs,
}

/// The arguments for restoring a backup as a namespace of a running cluster.
#[derive(Debug)]
pub struct RestoreInto {
    /// The backup, with the locations of the earlier backups in its chain.
    pub from: kontiki_backup::Restore,
    /// Whether the backup is chosen by its time, so that the output must name it.
    pub is_chosen: bool,
    pub name: String,
    /// Whether to replace an existing namespace of that name.
    pub replace: bool,
}

/// The arguments for restoring the keys under a prefix into a running cluster.
#[derive(Debug)]
pub struct RestorePrefix {
    /// The backup, with the locations of the earlier backups in its chain.
    pub from: kontiki_backup::Restore,
    /// Whether the backup is chosen by its time, so that the output must name it.
    pub is_chosen: bool,
    pub prefix: Bytes,
    /// The table, if only its keys under the prefix are restored.
    pub table: Option<String>,
    /// Whether the cluster may have keys under the prefix.
    pub replace: bool,
}
