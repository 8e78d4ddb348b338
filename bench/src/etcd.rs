//! etcd, for comparison: three nodes on loopback, from Debian's package `etcd-server`, with its
//! defaults. No setting makes it slower or less safe; like Kontiki, it syncs its log before it
//! acknowledges.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::Failure;
use crate::children::Children;
use crate::connection::channel;
use crate::connection::etcd_v3::StatusRequest;
use crate::connection::etcd_v3::maintenance_client::MaintenanceClient;
use crate::processes::Members;

/// The number of nodes in the cluster.
const NODES: u64 = 3;
/// The time limit for the nodes to agree on a leader.
const LEADER_WITHIN: Duration = Duration::from_secs(30);
/// The interval between attempts to find the leader.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// The size limit of etcd's database. By default it rejects writes beyond 2 GiB.
const QUOTA_BYTES: u64 = 8 * 1024 * 1024 * 1024;
/// The maximum number of operations in a transaction. etcd's default of 128 makes loading millions
/// of keys slow.
pub(crate) const TXN_OPS_MAX: u64 = 1024;

/// The message shown when etcd is not installed.
pub const HOW_TO_INSTALL: &str = "etcd is not installed, so there is nothing to compare with. \
    `apt-get install etcd-server` installs it (its service need not run: this program starts nodes \
    of its own), or name the program with --etcd";

/// An installed etcd.
#[derive(Clone, Debug)]
pub struct Etcd {
    binary: PathBuf,
    /// The version that it reports.
    pub version: String,
}

impl Etcd {
    /// Finds the given program, or `etcd` on the path. Returns `None` if the program cannot be run.
    pub fn find(given: Option<PathBuf>) -> Option<Self> {
        let binary = given.unwrap_or_else(|| PathBuf::from("etcd"));
        let output = Command::new(&binary)
            .arg("--version")
            .output()
            .ok()
            .filter(|output| output.status.success())?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let version =
            text.lines().find_map(|line| line.strip_prefix("etcd Version: "))?.trim().to_owned();
        Some(Self { binary, version })
    }

    /// Starts three nodes with data in `directory`. Returns as soon as the processes exist.
    pub fn start(&self, directory: &Path) -> Result<EtcdServers, Failure> {
        let (clients, peers) = Members::on_loopback(2 * NODES)?.halves();
        let binary = self.binary.clone();
        let directory = directory.to_owned();
        let mut servers =
            EtcdServers { binary, directory, clients, peers, children: Children::default() };
        for node in 1..=NODES {
            servers.start_node(node)?;
        }
        Ok(servers)
    }
}

/// Running nodes. They are killed when this is dropped.
pub struct EtcdServers {
    binary: PathBuf,
    directory: PathBuf,
    clients: Members,
    peers: Members,
    children: Children,
}

impl EtcdServers {
    /// Starts one node; its directory may hold data already.
    pub fn start_node(&mut self, node: u64) -> Result<(), Failure> {
        let url = |members: &Members| members.addr(node).map(|addr| format!("http://{addr}"));
        let (client, peer) = url(&self.clients)
            .zip(url(&self.peers))
            .ok_or_else(|| Failure::new(format!("etcd has no node {node}")))?;
        let all: Vec<String> =
            self.peers.all().iter().map(|(node, addr)| format!("n{node}=http://{addr}")).collect();
        let name = format!("n{node}");
        let mut command = Command::new(&self.binary);
        // Remove inherited variables such as ETCD_NAME, which etcd would treat as settings.
        for (variable, _) in
            std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("ETCD_"))
        {
            command.env_remove(variable);
        }
        command.arg("--data-dir").arg(self.directory.join(&name)).args(["--name", &name]);
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        command.args(["--initial-cluster", &all.join(","), "--initial-cluster-state", "new"]);
        command.args([
            "--quota-backend-bytes",
            &QUOTA_BYTES.to_string(),
            "--max-txn-ops",
            &TXN_OPS_MAX.to_string(),
        ]);
        command.args(["--logger", "zap", "--log-outputs", "stderr", "--log-level", "warn"]);
        self.children.spawn(node, &mut command, self.directory.join(format!("{name}.log")))
    }

    /// The nodes with their addresses for clients.
    pub fn members(&self) -> &Members {
        &self.clients
    }

    /// The directories of the nodes' database files.
    pub(crate) fn databases(&self) -> Vec<PathBuf> {
        (1..=NODES).map(|node| self.directory.join(format!("n{node}/member/snap"))).collect()
    }

    /// The process ids.
    pub fn pids(&self) -> Vec<u32> {
        self.children.pids()
    }

    /// Returns an error if a node has exited unexpectedly.
    pub fn check(&mut self) -> Result<(), Failure> {
        self.children.check()
    }

    /// Kills a node with SIGKILL and waits for it to exit.
    pub fn kill(&mut self, node: u64) -> Result<(), Failure> {
        self.children.kill(node)
    }

    /// Waits until all nodes agree on a leader, and returns it.
    pub async fn leader(&mut self) -> Result<u64, Failure> {
        leader_of(&self.clients, || self.children.check()).await
    }
}

/// Waits until nodes that speak etcd's protocol agree on a leader, and returns it. `check` must
/// fail if a node has exited.
pub async fn leader_of(
    nodes: &Members,
    mut check: impl FnMut() -> Result<(), Failure>,
) -> Result<u64, Failure> {
    let start = Instant::now();
    loop {
        check()?;
        if let Some(node) = agreed_leader(nodes).await {
            return Ok(node);
        }
        if start.elapsed() > LEADER_WITHIN {
            return Err(Failure::new(format!(
                "the nodes did not agree on a leader within {LEADER_WITHIN:?}"
            )));
        }
        sleep(LOOK_EVERY).await;
    }
}

async fn agreed_leader(all: &Members) -> Option<u64> {
    let mut nodes = BTreeMap::new();
    let mut leaders = Vec::new();
    for (node, addr) in all.all() {
        let mut client = MaintenanceClient::new(channel(addr).await.ok()?);
        let status = client.status(StatusRequest {}).await.ok()?.into_inner();
        nodes.insert(status.header?.member_id, *node);
        leaders.push(status.leader);
    }
    leaders.dedup();
    if let [leader] = leaders[..] { nodes.remove(&leader) } else { None }
}
