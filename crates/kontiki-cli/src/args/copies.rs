//! The checked arguments of `backup`, `restore` and `recover`.

use std::path::PathBuf;

use crate::settings::Cut;

/// Which backup to make.
#[derive(Debug)]
pub struct BackupTo {
    /// Its directory.
    pub to: PathBuf,
    /// What it continues.
    pub base: Option<PathBuf>,
    /// Whether the base, and all that it continues, must be complete and undamaged.
    pub checks_chain: bool,
    /// Bytes of a part, if not as many as usual.
    pub part_bytes: Option<u64>,
}

/// Which cluster to build from which backup.
#[derive(Debug)]
pub struct Restore {
    /// The backup.
    pub from: PathBuf,
    /// Where those that it continues are.
    pub bases: Vec<PathBuf>,
    /// The new data directory.
    pub data: PathBuf,
    /// How it is cut; `None`: as the old one was.
    pub cut: Option<Cut>,
    /// Replicas of each of its partitions.
    pub replicas: u32,
    /// The new cluster's name; `None`: that of the old one.
    pub cluster_name: Option<String>,
}

/// Which namespace to create from which backup.
#[derive(Debug)]
pub struct RestoreInto {
    /// The backup.
    pub from: PathBuf,
    /// Where those that it continues are.
    pub bases: Vec<PathBuf>,
    /// The name of the new namespace.
    pub name: String,
    /// Whether it may take the place of a namespace with that name.
    pub replace: bool,
}

/// Which cluster to build from what is left of which.
#[derive(Debug)]
pub struct Recover {
    /// The directories that are left.
    pub from: Vec<PathBuf>,
    /// The new data directory.
    pub to: PathBuf,
    /// Also of a healthy cluster.
    pub force: bool,
    /// Also if keys are gone.
    pub accept_loss: bool,
    /// Replicas of each partition of the new cluster.
    pub replicas: u32,
    /// The new cluster's name; `None`: that of the old one.
    pub cluster_name: Option<String>,
}
