//! etcd, for comparison: three nodes on loopback, from Debian's package `etcd-server`, with its
//! defaults. No setting makes it slower or less safe; like Kontiki, it syncs its log before it
//! acknowledges.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::Failure;
use crate::connection::channel;
use crate::connection::etcd_v3::StatusRequest;
use crate::connection::etcd_v3::maintenance_client::MaintenanceClient;
use crate::processes::{Members, data_dir};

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

    /// Returns the command of each node, which serves its address among `clients`.
    pub(crate) fn commands(
        &self,
        directory: &Path,
        clients: &Members,
    ) -> Result<Vec<(u64, Command)>, Failure> {
        let peers = Members::on_loopback()?;
        let all: Vec<String> =
            peers.all().iter().map(|(node, addr)| format!("n{node}=http://{addr}")).collect();

        let command = |&(node, ref addr): &(u64, String)| {
            let client = format!("http://{addr}");
            let peer = format!("http://{}", peers.addr(node));
            let mut command = Command::new(&self.binary);
            // Remove inherited variables such as ETCD_NAME, which etcd would treat as settings.
            for (variable, _) in
                std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("ETCD_"))
            {
                command.env_remove(variable);
            }

            command.arg("--data-dir").arg(data_dir(directory, node));
            command.args(["--name", &format!("n{node}")]);
            command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
            command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
            command.args(["--initial-cluster", &all.join(","), "--initial-cluster-state", "new"]);
            command.args(["--quota-backend-bytes", &QUOTA_BYTES.to_string()]);
            command.args(["--max-txn-ops", &TXN_OPS_MAX.to_string()]);
            command.args(["--logger", "zap", "--log-outputs", "stderr", "--log-level", "warn"]);
            (node, command)
        };
        Ok(clients.all().iter().map(command).collect())
    }
}

/// Returns the leader of nodes that speak etcd's protocol, if all answer and agree on one.
pub(crate) async fn agreed_leader(all: &Members) -> Option<u64> {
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
