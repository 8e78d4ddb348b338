//! The servers of a `bench size` experiment, and the operations that prepare them for measurement.

use std::path::PathBuf;
use std::time::Duration;

use kontiki::{Client, ClientOptions, SettingsChange, SplitLimit};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::{NODES, Run, page_cache};
use crate::Failure;
use crate::connection::Connection;
use crate::processes::{self, ClusterSettings, Members, Servers};
use crate::usage::Usage;

/// Servers count as having finished their background work once each averages less than 1/30 of a
/// CPU core for this long.
const QUIET_FOR: Duration = Duration::from_secs(3);
/// The time limit for servers to finish their background work.
const QUIET_WITHIN: Duration = Duration::from_secs(600);

/// Waits until these processes have finished their background work, and returns how long that took.
pub(super) async fn await_quiet(pids: &[u32]) -> Result<Duration, Failure> {
    let start = Instant::now();
    while start.elapsed() < QUIET_WITHIN {
        let before = Usage::of(pids)?;
        sleep(QUIET_FOR).await;
        if Usage::of(pids)?.since(before).cpu < QUIET_FOR * pids.len() as u32 / 30 {
            break;
        }
    }
    Ok(start.elapsed())
}

/// Three servers, each on its own loopback address. They are killed, and their data is removed,
/// when this is dropped.
pub(super) struct Cluster {
    pub(super) client: Client,
    pub(super) servers: Servers,
    _directory: TempDir,
}

impl Run<'_> {
    /// Starts an empty cluster with the default partition settings.
    pub(super) async fn start(&self, flags: &[&str]) -> Result<Cluster, Failure> {
        let directory = self.scratch()?;
        let members = Members::on_own_hosts(NODES)?;
        let addrs = members.addrs();
        let settings = ClusterSettings {
            binary: self.server.clone(),
            directory: directory.path().into(),
            name: "size".to_owned(),
            members,
            partitions: 1,
            http: None,
            flags: flags.iter().map(|flag| (*flag).to_owned()).collect(),
        };

        let mut servers = Servers::start(settings, &Vec::from_iter(1..=NODES))?;
        let client = processes::connect(&mut servers, &addrs, &ClientOptions::default()).await?;
        processes::wait_until_served(&mut servers, &client, addrs.len()).await?;
        Ok(Cluster { client, servers, _directory: directory })
    }
}

impl Cluster {
    pub(super) fn library(&self) -> [Connection; 1] {
        [Connection::Library(self.client.clone())]
    }

    /// Returns the directories of the nodes' RocksDB table files.
    pub(super) fn tables(&self) -> Vec<PathBuf> {
        (1..=NODES)
            .map(|node| page_cache::tables_of(&self.servers.settings().data_dir(node)))
            .collect()
    }

    /// Keeps all keys in one partition, as etcd has them.
    pub(super) async fn disable_splits(&self) -> Result<(), Failure> {
        let whole =
            SettingsChange::default().split_size(SplitLimit::Off).split_load(SplitLimit::Off);
        self.client
            .change_partition_settings(whole)
            .await
            .map(drop)
            .map_err(Failure::doing("switching splits off"))
    }

    /// Waits for the compactions that earlier writes have caused, which would otherwise use CPU
    /// time during the next measurements.
    pub(super) async fn await_compactions(&self, run: &Run<'_>) -> Result<(), Failure> {
        let waited = await_quiet(&self.servers.pids()).await?;
        (run.say)(&format!("waited {} s for compactions", waited.as_secs()));
        Ok(())
    }
}
