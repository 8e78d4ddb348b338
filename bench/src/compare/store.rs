//! A running three-node cluster of one of the compared systems, loaded with keys. Each group of
//! benchmark configurations (`Block`) starts one on empty disks and removes it afterwards.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use kontiki_client::{Client, ClientOptions};
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};

use super::cell::{Cell, Home, Way};
use super::counters::Counters;
use super::{Block, Plan};
use crate::children::Children;
use crate::connection::Connection;
use crate::embedded::EmbeddedLeader;
use crate::etcd::EtcdServers;
use crate::keys::Keyspace;
use crate::load::{self, SCAN_ROWS};
use crate::processes::{self, ClusterSettings, Members, Servers};
use crate::workload::{self, Source};
use crate::zookeeper::{Ensemble, Session};
use crate::{Failure, leaders};

/// The number of nodes in a cluster.
pub(super) const NODES: u64 = 3;
/// The timeout for an attempt at the first put, and the pause before the next attempt.
const PUT_WITHIN: Duration = Duration::from_millis(250);
const PUT_EVERY: Duration = Duration::from_millis(5);
/// The time limit for a cluster to accept its first put.
const SERVES_WITHIN: Duration = Duration::from_secs(30);
/// The default number of keys, and the limit on their total size. With large values there are fewer
/// keys.
pub(super) const KEYS: u64 = 20_000;
const LOADED_BYTES_MAX: u64 = 128 * 1024 * 1024;
/// The number of connections used to write the keys.
const FILL_CONNECTIONS: usize = 12;

/// The processes of a cluster, and a client to inspect them.
pub(super) enum Running {
    Servers { servers: Servers, client: Client },
    Embedded(Box<EmbeddedLeader>),
    Etcd(EtcdServers),
    ZooKeeper(Ensemble),
    Floor { children: Children, addr: String },
}

/// A cluster that is ready for measurement.
pub(super) struct Store {
    pub(super) running: Running,
    seed: u64,
    pub(super) keyspace: Arc<Keyspace>,
    /// The time from starting three processes on empty disks to the first acknowledged put. It is
    /// measured only for Kontiki's servers and etcd.
    pub(super) first_put_ms: Option<f64>,
    _directory: TempDir,
}

impl Store {
    /// Starts a cluster and writes its keys.
    pub(super) async fn start(plan: &Plan, block: &Block, parent: &Path) -> Result<Self, Failure> {
        let temporary = tempfile::tempdir_in(parent)
            .map_err(Failure::doing("making a directory for a cluster"))?;
        let directory = temporary.path();
        let (mut running, first_put_ms) = match block.home {
            Home::Servers => servers(plan, &plan.server, block, directory).await?,
            Home::Baseline => {
                let program = plan
                    .baseline
                    .as_ref()
                    .ok_or_else(|| Failure::new("name the other program with --baseline"))?;
                servers(plan, program, block, directory).await?
            }
            Home::Zookeeper => {
                let zookeeper =
                    plan.zookeeper.as_ref().ok_or_else(|| Failure::new("add --zookeeper"))?;
                (Running::ZooKeeper(zookeeper.start(directory)?), None)
            }
            Home::Embedded => {
                let cluster = settings(plan, 1, directory)?;
                (Running::Embedded(Box::new(EmbeddedLeader::start(cluster).await?)), None)
            }
            Home::Etcd => etcd(plan, directory).await?,
            Home::Floor => floor(block.value_bytes, directory).await?,
        };

        let row_bytes = (workload::KEY_BYTES + block.value_bytes) as u64;
        let keys = plan
            .keys
            .unwrap_or(KEYS.min(LOADED_BYTES_MAX / row_bytes))
            .max(2 * u64::from(SCAN_ROWS));
        let keyspace = Arc::new(Keyspace::new(keys, block.value_bytes));
        let filled = async {
            let connections = connect(&mut running, Way::Grpc, FILL_CONNECTIONS, plan.seed).await?;
            load::fill(&connections, &keyspace, plan.seed).await
        };
        match filled.await {
            Ok(()) => {
                Ok(Self { running, seed: plan.seed, keyspace, first_put_ms, _directory: temporary })
            }
            Err(failure) => {
                stop(running).await;
                Err(failure)
            }
        }
    }

    /// Opens new connections to the current leaders, for one benchmark configuration.
    pub(super) async fn connect(&mut self, cell: &Cell) -> Result<Vec<Connection>, Failure> {
        connect(&mut self.running, cell.way, cell.connections.min(cell.clients), self.seed).await
    }

    /// The processes of all three nodes.
    pub(super) fn pids(&self) -> Vec<u32> {
        match &self.running {
            Running::Servers { servers, .. } => servers.pids(),
            Running::Embedded(node) => node.pids(),
            Running::Etcd(etcd) => etcd.pids(),
            Running::ZooKeeper(nodes) => nodes.pids(),
            Running::Floor { children, .. } => children.pids(),
        }
    }

    /// Reads the counters of Kontiki's servers. Other systems have none.
    pub(super) async fn counters(&self) -> Counters {
        let Running::Servers { servers, .. } = &self.running else { return Counters::default() };
        Counters::read(servers).await
    }

    /// Returns how many of Kontiki's servers lead user partitions.
    pub(super) async fn leading_nodes(&self) -> Option<usize> {
        let Running::Servers { client, .. } = &self.running else { return None };
        Some(leaders::node_count(&leaders::of_user_partitions(client).await.ok()?))
    }

    /// Stops all three nodes.
    pub(super) async fn stop(self) {
        stop(self.running).await;
    }
}

async fn stop(running: Running) {
    // Server processes are killed when they are dropped.
    if let Running::Embedded(node) = running {
        node.stop().await;
    }
}

/// Returns the settings for a Kontiki cluster.
pub(super) fn settings(
    plan: &Plan,
    partitions: u32,
    directory: &Path,
) -> Result<ClusterSettings, Failure> {
    Ok(ClusterSettings {
        binary: plan.server.clone(),
        directory: directory.to_owned(),
        name: "bench".to_owned(),
        members: Members::on_loopback(NODES)?,
        partitions,
        http: None,
        flags: Vec::new(),
    })
}

fn options(seed: u64) -> ClientOptions {
    ClientOptions { seed: Some(seed), ..ClientOptions::default() }
}

async fn servers(
    plan: &Plan,
    program: &Path,
    block: &Block,
    directory: &Path,
) -> Result<(Running, Option<f64>), Failure> {
    let http = Some(Members::on_loopback(NODES)?);
    let mut cluster = ClusterSettings {
        binary: program.to_owned(),
        http,
        ..settings(plan, block.partitions, directory)?
    };
    if block.cells.iter().any(|cell| cell.is_sustained) {
        // This halves the memtables, so that compactions begin within the turn.
        cluster.flags.push("--memory=512MiB".to_owned());
    }

    let addrs = cluster.members.addrs();
    let ids = cluster.members.all().iter().map(|(id, _)| *id).collect::<Vec<_>>();
    let start = Instant::now();
    let mut servers = Servers::start(cluster, &ids)?;
    let first_put_ms = first_put(start, || servers.check(), || Connection::grpc(&addrs[0])).await?;
    let client = processes::connect(&mut servers, &addrs, &options(plan.seed)).await?;
    processes::wait_until_served(&mut servers, &client, ids.len()).await?;
    leaders::wait_until_placed(&client, servers.settings()).await?;
    Ok((Running::Servers { servers, client }, Some(first_put_ms)))
}

async fn etcd(plan: &Plan, directory: &Path) -> Result<(Running, Option<f64>), Failure> {
    let etcd = plan.etcd.as_ref().ok_or_else(|| Failure::new(crate::etcd::HOW_TO_INSTALL))?;
    let start = Instant::now();
    let mut etcd = etcd.start(directory)?;
    let addr = etcd.members().addrs().swap_remove(0);
    let first_put_ms = first_put(start, || etcd.check(), || Connection::etcd(&addr)).await?;
    Ok((Running::Etcd(etcd), Some(first_put_ms)))
}

async fn floor(value_bytes: usize, directory: &Path) -> Result<(Running, Option<f64>), Failure> {
    let own = std::env::current_exe().map_err(Failure::doing("finding this program's own path"))?;
    let members = Members::on_loopback(NODES)?;
    let leader = members.addrs().swap_remove(0);
    let followers = members.addrs().split_off(1);
    let mut children = Children::default();
    for (node, addr) in members.all() {
        let file = directory.join(format!("floor-{node}"));
        let mut command = Command::new(&own);
        command
            .args(["floor", "--listen", addr, "--value-bytes", &value_bytes.to_string()])
            .arg("--file")
            .arg(&file);
        if *addr == leader {
            command.args(["--followers", &followers.join(",")]);
        }
        children.spawn(*node, &mut command, file.with_extension("log"))?;
    }
    first_put(Instant::now(), || children.check(), || Connection::etcd(&leader)).await?;
    // The floor has no elections, and no catalogue or store to open, so its startup time is
    // meaningless.
    Ok((Running::Floor { children, addr: leader }, None))
}

/// Retries a put against a starting node until it is acknowledged. Returns the milliseconds since
/// `start`.
async fn first_put<F>(
    start: Instant,
    mut check: impl FnMut() -> Result<(), Failure>,
    connect: impl Fn() -> F,
) -> Result<f64, Failure>
where
    F: Future<Output = Result<Connection, Failure>>,
{
    let value = Source::pool(0).slice(..workload::VALUE_BYTES);
    loop {
        check()?;
        let put = async {
            connect()
                .await
                .map_err(|error| error.to_string())?
                .put(workload::key(0), value.clone())
                .await
        };
        let answer = timeout(PUT_WITHIN, put)
            .await
            .unwrap_or_else(|_| Err(format!("no answer within {PUT_WITHIN:?}")));
        match answer {
            Ok(()) => return Ok(start.elapsed().as_secs_f64() * 1000.0),
            Err(error) if start.elapsed() > SERVES_WITHIN => {
                return Err(Failure::new(format!(
                    "the cluster took no put within {SERVES_WITHIN:?}: {error}"
                )));
            }
            Err(_) => sleep(PUT_EVERY).await,
        }
    }
}

/// Opens connections to a cluster. `way` matters only for Kontiki's servers, which have two access
/// paths.
async fn connect(
    running: &mut Running,
    way: Way,
    count: usize,
    seed: u64,
) -> Result<Vec<Connection>, Failure> {
    let mut connections = Vec::with_capacity(count);
    match running {
        Running::Embedded(node) => connections.push(Connection::Library(node.client())),
        Running::Servers { servers, client } if way == Way::Grpc => {
            for _ in 0..count {
                connections
                    .push(Connection::grpc_at_leaders(client, &servers.settings().members).await?);
            }
        }
        Running::ZooKeeper(nodes) => {
            let leader = nodes.leader().await?;
            for _ in 0..count {
                connections.push(Connection::ZooKeeper(Session::open(&leader).await?));
            }
        }
        Running::Servers { servers, .. } => {
            let addrs = servers.settings().members.addrs();
            for _ in 0..count {
                connections.push(Connection::Library(
                    processes::connect(servers, &addrs, &options(seed)).await?,
                ));
            }
        }
        Running::Floor { addr, .. } => {
            for _ in 0..count {
                connections.push(Connection::etcd(addr).await?);
            }
        }
        Running::Etcd(etcd) => {
            let leader = etcd.leader().await?;
            let addr = etcd.members().addr(leader).unwrap_or_default();
            for _ in 0..count {
                connections.push(Connection::etcd(addr).await?);
            }
        }
    }

    Ok(connections)
}
