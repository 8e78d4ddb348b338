//! The servers of a `bench size` experiment, and the operations that prepare them for measurement.

use std::cell::Cell;
use std::path::PathBuf;
use std::time::Duration;

use kontiki::{Client, ClientOptions, NodeId, PartitionId, SettingsChange, SplitLimit, key};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::fill::fill;
use super::{NODES, NODES_MAX, Run, page_cache};
use crate::Failure;
use crate::connection::Connection;
use crate::nodes::watch;
use crate::processes::{self, ClusterSettings, Members, Servers};
use crate::usage::Usage;

/// Servers count as having finished their background work once each averages less than 1/30 of a CPU core for this long.
const QUIET_FOR: Duration = Duration::from_secs(3);
/// A node begins the compactions that it has deferred within this time after an import.
const COMPACTS_WITHIN: Duration = Duration::from_secs(13);
/// The time limit for servers to finish their background work.
const QUIET_WITHIN: Duration = Duration::from_secs(600);
/// The time limit for a node to catch up, and for a merge.
const BACK_WITHIN: Duration = Duration::from_secs(3600);
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Waits until these processes have finished their background work, and returns how long that took.
pub(crate) async fn await_quiet(pids: &[u32]) -> Result<Duration, Failure> {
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

/// Three servers, each on its own loopback address. They are killed, and their data is removed, when this is dropped.
pub(super) struct Cluster {
    pub(super) client: Client,
    pub(super) servers: Servers,
    /// The addresses of the three servers, and of two more that may join.
    pub(super) addresses: Members,
    /// The number of rounds measured so far on the data set with large values.
    pub(super) rounds: Cell<u64>,
    _directory: TempDir,
}

impl Run<'_> {
    /// The settings of a new cluster with one partition.
    pub(super) fn settings(&self, directory: &TempDir, members: Members) -> ClusterSettings {
        let binary = self.server.clone();
        let directory = directory.path().into();
        ClusterSettings { binary, directory, name: "size".to_owned(), members, partitions: 1, http: None, flags: Vec::new() }
    }

    /// Starts an empty cluster with the default partition settings.
    pub(super) async fn start(&self, flags: &[&str]) -> Result<Cluster, Failure> {
        let directory = self.scratch()?;
        let (addresses, http) = Members::on_own_hosts(2 * NODES_MAX)?.halves();
        let members = addresses.first(NODES as usize);
        let flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
        let addrs = members.addrs();
        let settings = ClusterSettings { http: Some(http), flags, ..self.settings(&directory, members) };
        let mut servers = Servers::start(settings, &Vec::from_iter(1..=NODES))?;
        let client = processes::connect(&mut servers, &addrs, &ClientOptions::default()).await?;
        processes::wait_until_served(&mut servers, &client, addrs.len()).await?;
        Ok(Cluster { client, servers, addresses, rounds: Cell::new(0), _directory: directory })
    }

    /// Returns a cluster that holds the data set with large values and runs with these flags. Filling a cluster is slow, so this
    /// reuses the cluster that an earlier experiment has left in `kept`, if any.
    pub(super) async fn filled<'c>(&self, kept: &'c mut Option<Cluster>, flags: &[&str]) -> Result<&'c mut Cluster, Failure> {
        let cluster = match kept.take() {
            Some(cluster) => kept.insert(cluster),
            None => {
                let cluster = kept.insert(self.start(flags).await?);
                fill(self, &cluster.library()[0], &self.large_rows(), 0).await?;
                cluster
            }
        };
        if cluster.servers.settings().flags != flags {
            cluster.restart_with(self, flags).await?;
        }
        Ok(cluster)
    }
}

impl Cluster {
    pub(super) fn library(&self) -> [Connection; 1] {
        [Connection::Library(self.client.clone())]
    }

    /// Returns the directories of the nodes' RocksDB table files.
    pub(super) fn tables(&self) -> Vec<PathBuf> {
        (1..=NODES).map(|node| page_cache::tables_of(&self.servers.settings().data_dir(node))).collect()
    }

    /// Returns the file that holds a node's output, across its restarts.
    pub(super) fn log(&self, node: u64) -> PathBuf {
        self.servers.settings().data_dir(node).with_extension("log")
    }

    /// Returns the HTTP address at which a node serves its metrics and its readiness.
    pub(super) fn http(&self, node: u64) -> String {
        self.servers.settings().http.as_ref().and_then(|http| http.addr(node)).unwrap_or_default().to_owned()
    }

    /// Restarts the nodes one by one with these flags.
    pub(super) async fn restart_with(&mut self, run: &Run<'_>, flags: &[&str]) -> Result<(), Failure> {
        self.servers.set_flags(flags);
        for node in 1..=NODES {
            (run.say)(&format!("restarting node {node} with {}", flags.join(" ")));
            self.servers.kill(node)?;
            self.start_and_catch_up(node, false).await?;
        }
        processes::wait_until_served(&mut self.servers, &self.client, NODES as usize).await.map(drop)
    }

    /// Disables splits, and merges all user partitions into one. Returns how many there were before.
    pub(super) async fn make_one_partition(&self, run: &Run<'_>) -> Result<usize, Failure> {
        let whole = SettingsChange::default().split_size(SplitLimit::Off).split_load(SplitLimit::Off);
        self.client.change_partition_settings(whole).await.map_err(Failure::doing("switching splits off"))?;
        let map = self.client.refresh_map().await.map_err(Failure::doing("asking for the partitions"))?;
        let user: Vec<_> = map.partitions.iter().filter(|partition| partition.id != PartitionId::SYSTEM).collect();
        for partition in user.iter().skip(1) {
            (run.say)(&format!("merging {} into its neighbour", partition.id));
            let at = partition.range.start.slice(key::NAMESPACE_PREFIX_BYTES..);
            self.client.with_timeout(BACK_WITHIN).merge_at(at).await.map_err(Failure::doing("merging partitions"))?;
        }
        Ok(user.len())
    }

    /// Waits for the compactions that earlier writes have caused, which would otherwise use CPU time during the next
    /// measurements.
    pub(super) async fn await_compactions(&self, run: &Run<'_>) -> Result<(), Failure> {
        sleep(COMPACTS_WITHIN).await;
        let waited = await_quiet(&self.servers.pids()).await?;
        (run.say)(&format!("waited {} s for compactions", waited.as_secs()));
        Ok(())
    }

    /// Starts a node, and returns the time until it is ready and every partition has three voters.
    pub(super) async fn start_and_catch_up(&mut self, node: u64, is_wiped: bool) -> Result<Duration, Failure> {
        let start = Instant::now();
        let http = self.http(node);
        self.servers.start_node(node)?;
        while start.elapsed() < BACK_WITHIN {
            self.servers.check()?;
            if let (Ok((200, _)), Ok(map)) = (watch::http(&http, "/readyz").await, self.client.refresh_map().await)
                && watch::is_settled(&map, NODES as usize)
                // A wiped node joins under a new id.
                && (!is_wiped || watch::holds(&map, NodeId(node)) == 0)
            {
                return Ok(start.elapsed());
            }
            sleep(LOOK_EVERY).await;
        }
        Err(Failure::new(format!("node {node} had not caught up after {BACK_WITHIN:?}")))
    }
}
