//! What every benchmark is given: the programs to measure, a directory, and a way to report
//! progress.

use std::path::PathBuf;

use tempfile::TempDir;

use crate::Failure;
use crate::etcd::Etcd;
use crate::postgres::{self, Postgres, PostgresServers};

/// The surroundings of a run.
pub struct Harness<'a> {
    /// The `kontiki` program.
    pub server: PathBuf,
    /// The directory below which the stores keep their data. Only their own subdirectories are
    /// removed.
    pub directory: PathBuf,
    /// The etcd to compare with, if any.
    pub etcd: Option<Etcd>,
    /// The PostgreSQL to compare with, if any.
    pub postgres: Option<Postgres>,
    /// Receives progress, one line at a time.
    pub say: &'a dyn Fn(&str),
}

impl Harness<'_> {
    /// Reports progress.
    pub fn say(&self, line: &str) {
        (self.say)(line);
    }

    /// Makes a directory for one store, which is removed when it is dropped.
    pub fn scratch(&self) -> Result<TempDir, Failure> {
        let made = tempfile::Builder::new().prefix("kontiki-bench-").tempdir_in(&self.directory);
        made.map_err(Failure::doing(format!("making a directory in {}", self.directory.display())))
    }

    /// Starts PostgreSQL, with pgbench's tables if a `scale` is given. If it is not installed, says
    /// so and returns `None`.
    pub async fn start_postgres(
        &self,
        scale: Option<u64>,
    ) -> Result<Option<PostgresServers>, Failure> {
        let Some(postgres) = &self.postgres else {
            self.say(postgres::HOW_TO_INSTALL);
            return Ok(None);
        };
        self.say(&format!("loading PostgreSQL {}", postgres.version));
        postgres.start(&self.directory, scale).await.map(Some)
    }
}

/// Syncs all files after a load, or the kernel would write them back during the first turns.
pub async fn sync_disks() -> Result<(), Failure> {
    let synced = tokio::task::spawn_blocking(nix::unistd::sync).await;
    synced.map_err(Failure::doing("waiting for the disk"))
}
