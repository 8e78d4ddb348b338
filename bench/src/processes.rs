//! Server processes of a run: `kontiki server` as a user would start it, on loopback, with data in a directory of the run.

use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use kontiki::{Error, NodeInfo};
use kontiki_client::{Client, ClientOptions, NodeStatus};
use nix::sys::signal::Signal;
use tokio::time::{Instant, sleep};

use crate::Failure;
use crate::children::Children;

/// Name of the server binary.
const BINARY: &str = "kontiki";
/// The time limit for a cluster to serve.
const SERVES_WITHIN: Duration = Duration::from_secs(30);
/// The interval for polling a starting cluster.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// Returns the given server binary, or the one next to this program. One `cargo build` builds both.
pub fn server_binary(given: Option<PathBuf>) -> Result<PathBuf, Failure> {
    let path = match given {
        Some(path) => path,
        None => {
            let own = std::env::current_exe().map_err(Failure::doing("finding this program's own path"))?;
            own.with_file_name(BINARY)
        }
    };
    if path.is_file() {
        return Ok(path);
    }
    Err(Failure::new(format!(
        "there is no server binary at {}; build it with `cargo build --profile dist -p kontiki-cli`, or name it with --server",
        path.display()
    )))
}

/// Ports below the kernel's ephemeral range, so that a killed server's port is still free when it restarts.
const PORTS: std::ops::Range<u16> = 20_000..30_000;

/// The members of a cluster: node ids from 1, each with an address that was free a moment ago.
#[derive(Clone, Debug)]
pub struct Members(Vec<(u64, String)>);

impl Members {
    /// Splits the members into a lower and an upper half, each numbered from 1.
    pub fn halves(&self) -> (Self, Self) {
        let (low, high) = self.0.split_at(self.0.len() / 2);
        let numbered = |half: &[(u64, String)]| Self((1..).zip(half.iter().map(|(_, addr)| addr.clone())).collect());
        (numbered(low), numbered(high))
    }

    /// Returns the first `count` members.
    pub fn first(&self, count: usize) -> Self {
        Self(self.0.iter().take(count).cloned().collect())
    }

    /// Creates `count` members on loopback.
    pub fn on_loopback(count: u64) -> Result<Self, Failure> {
        // Start at an offset derived from the process id, so that concurrent runs do not collide.
        let (from, span) = (std::process::id().wrapping_mul(97), u32::from(PORTS.end - PORTS.start));
        let ports = (0..span).filter_map(|step| u16::try_from(u32::from(PORTS.start) + from.wrapping_add(step) % span).ok());
        let free = ports.filter_map(|port| TcpListener::bind(("127.0.0.1", port)).ok());
        // Hold all ports at once so that they are distinct, and then release them for the servers.
        let held: Vec<TcpListener> = free.take(usize::try_from(count).unwrap_or(usize::MAX)).collect();
        let addrs: Result<Vec<String>, _> = held.iter().map(|held| held.local_addr().map(|addr| addr.to_string())).collect();
        let addrs = addrs.map_err(Failure::doing("reading a bound port"))?;
        if addrs.len() as u64 != count {
            return Err(Failure::new(format!("127.0.0.1 has {} free ports in {PORTS:?}, {count} are needed", addrs.len())));
        }
        Ok(Self((1..).zip(addrs).collect()))
    }

    /// Creates `count` members, each on its own loopback address, so that placement treats them as separate machines.
    pub fn on_own_hosts(count: u64) -> Result<Self, Failure> {
        let moved = |(id, addr): (u64, String)| (id, addr.replace("127.0.0.1:", &format!("127.0.0.{id}:")));
        Ok(Self(Self::on_loopback(count)?.0.into_iter().map(moved).collect()))
    }

    /// Node ids and addresses.
    pub fn all(&self) -> &[(u64, String)] {
        &self.0
    }

    /// The addresses.
    pub fn addrs(&self) -> Vec<String> {
        self.0.iter().map(|(_, addr)| addr.clone()).collect()
    }

    /// One member's address.
    pub fn addr(&self, node: u64) -> Option<&str> {
        self.0.iter().find(|(id, _)| *id == node).map(|(_, addr)| addr.as_str())
    }

    fn as_argument(&self) -> String {
        self.0.iter().map(|(id, addr)| format!("{id}={addr}")).collect::<Vec<_>>().join(",")
    }
}

/// What every server of a cluster is started with.
#[derive(Clone, Debug)]
pub struct ClusterSettings {
    /// The binary.
    pub binary: PathBuf,
    /// The parent of the nodes' data directories.
    pub directory: PathBuf,
    /// The cluster's name.
    pub name: String,
    /// All members, whether they run as servers or not.
    pub members: Members,
    /// The number of user partitions.
    pub partitions: u32,
    /// The addresses at which the nodes serve `/metrics` and `/readyz`, if they do.
    pub http: Option<Members>,
    /// Additional flags for every node that is started from now on.
    pub flags: Vec<String>,
}

impl ClusterSettings {
    /// A node's data directory.
    pub fn data_dir(&self, node: u64) -> PathBuf {
        self.directory.join(format!("{}-{node}", self.name))
    }

    fn log_path(&self, node: u64) -> PathBuf {
        self.directory.join(format!("{}-{node}.log", self.name))
    }
}

/// Running server processes. They are killed when this is dropped.
pub struct Servers {
    settings: ClusterSettings,
    children: Children,
}

impl Servers {
    /// Starts these nodes of a cluster. Returns as soon as the processes exist.
    pub fn start(settings: ClusterSettings, nodes: &[u64]) -> Result<Self, Failure> {
        let mut servers = Self { settings, children: Children::default() };
        for node in nodes {
            servers.start_node(*node)?;
        }
        Ok(servers)
    }

    /// Starts one node; its directory may hold data already.
    pub fn start_node(&mut self, node: u64) -> Result<(), Failure> {
        let settings = &self.settings;
        let addr = settings.members.addr(node).ok_or_else(|| Failure::new(format!("node {node} is no member")))?;
        let (members, partitions) = (settings.members.as_argument(), settings.partitions.to_string());
        let place = ["--node-id", &node.to_string(), "--members", &members, "--partitions", &partitions].map(str::to_owned);
        self.children.spawn(node, &mut command(settings, node, addr, &place), settings.log_path(node))
    }

    /// Starts a node that is not an initial member and joins through the address `join`. The number `node` identifies the process
    /// within this harness, and need not be the node id that the cluster assigns.
    pub fn join_node(&mut self, node: u64, addr: &str, join: &str) -> Result<(), Failure> {
        let settings = &self.settings;
        let place = ["--join".to_owned(), join.to_owned()];
        self.children.spawn(node, &mut command(settings, node, addr, &place), settings.log_path(node))
    }

    /// Returns the cluster's settings.
    pub fn settings(&self) -> &ClusterSettings {
        &self.settings
    }

    /// Sets the additional flags for every node that is started from now on.
    pub fn set_flags(&mut self, flags: &[&str]) {
        self.settings.flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
    }

    /// The process ids.
    pub fn pids(&self) -> Vec<u32> {
        self.children.pids()
    }

    /// Returns the process id of a running node.
    pub fn pid(&self, node: u64) -> Result<u32, Failure> {
        self.children.pid(node)
    }

    /// Kills a node with SIGKILL and waits for it to exit.
    pub fn kill(&mut self, node: u64) -> Result<(), Failure> {
        self.children.kill(node)
    }

    /// Sends SIGTERM to a node and waits for it to exit. Returns how long that took.
    pub async fn stop_node(&mut self, node: u64) -> Result<Duration, Failure> {
        self.children.stop(node).await
    }

    /// Pauses a node with SIGSTOP until [`go_on`](Self::go_on).
    pub fn hold(&self, node: u64) -> Result<(), Failure> {
        self.children.signal(node, Signal::SIGSTOP)
    }

    /// Resumes a node with SIGCONT. This has no effect on a node that is not paused.
    pub fn go_on(&self, node: u64) -> Result<(), Failure> {
        self.children.signal(node, Signal::SIGCONT)
    }

    /// Returns an error if a server has exited unexpectedly.
    pub fn check(&mut self) -> Result<(), Failure> {
        self.children.check()
    }
}

/// Builds the command that starts a node.
fn command(settings: &ClusterSettings, node: u64, addr: &str, place: &[String]) -> Command {
    let http = settings.http.as_ref().and_then(|http| http.addr(node));
    let mut command = Command::new(&settings.binary);
    command
        .arg("server")
        .arg("--data")
        .arg(settings.data_dir(node))
        .args(["--listen", addr])
        .args(["--cluster-name", &settings.name])
        .args(http.iter().flat_map(|http| ["--http", http]))
        .args(place)
        .args(&settings.flags);
    command
}

/// Waits until every node is ready and knows a leader for every partition. Returns how long that took.
pub async fn wait_until_served(servers: &mut Servers, client: &Client, nodes: usize) -> Result<Duration, Failure> {
    let start = Instant::now();
    loop {
        servers.check()?;
        let missing = match client.status().await {
            Ok(statuses) => missing(&statuses, nodes),
            Err(error) => Some(error.to_string()),
        };
        let Some(missing) = missing else { return Ok(start.elapsed()) };
        if start.elapsed() > SERVES_WITHIN {
            return Err(Failure::new(format!("the cluster did not serve within {SERVES_WITHIN:?}: {missing}")));
        }
        sleep(LOOK_EVERY).await;
    }
}

type Statuses = [(NodeInfo, Result<NodeStatus, Error>)];

fn missing(statuses: &Statuses, nodes: usize) -> Option<String> {
    if statuses.len() < nodes {
        return Some(format!("{} of {nodes} nodes are known", statuses.len()));
    }
    statuses.iter().find_map(|(node, status)| match status {
        Err(error) => Some(format!("{}: {error}", node.id)),
        Ok(status) if !status.ready => Some(format!("{} is not ready", node.id)),
        Ok(status) => {
            let leaderless = status.partitions.iter().find(|partition| partition.leader.is_none())?;
            Some(format!("{} knows no leader of {}", node.id, leaderless.id))
        }
    })
}

/// Connects a client to a cluster that may still be starting.
pub async fn connect(servers: &mut Servers, addrs: &[String], options: &ClientOptions) -> Result<Client, Failure> {
    let start = Instant::now();
    loop {
        servers.check()?;
        match Client::connect_with(addrs.to_vec(), options.clone()).await {
            Ok(client) => return Ok(client),
            Err(error) if start.elapsed() > SERVES_WITHIN => {
                return Err(Failure::new(format!("no connection within {SERVES_WITHIN:?}: {error}")));
            }
            Err(_) => sleep(LOOK_EVERY).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_get_distinct_addresses_and_the_form_that_the_server_reads() {
        let members = Members::on_loopback(3).expect("three free ports");
        let addrs: std::collections::BTreeSet<String> = members.addrs().into_iter().collect();
        assert_eq!(addrs.len(), 3);
        let argument = members.as_argument();
        assert!(argument.starts_with("1=127.0.0.1:") && argument.matches(',').count() == 2, "{argument}");
        assert_eq!(members.addr(2), Some(members.addrs()[1].as_str()));
        assert_eq!(members.addr(4), None);
    }

    #[test]
    fn a_missing_binary_says_how_to_build_it() {
        let error = server_binary(Some("/nowhere/kontiki".into())).expect_err("not there");
        assert!(error.to_string().contains("cargo build --profile dist -p kontiki-cli"), "{error}");
    }

    #[test]
    fn a_server_that_ends_by_itself_is_reported_with_its_output() {
        let directory = tempfile::tempdir().expect("a directory");
        let settings = ClusterSettings {
            binary: "/bin/echo".into(),
            directory: directory.path().to_owned(),
            name: "x".into(),
            members: Members::on_loopback(1).expect("a free port"),
            partitions: 1,
            http: None,
            flags: Vec::new(),
        };
        let mut servers = Servers::start(settings, &[1]).expect("echo starts");
        let error = loop {
            match servers.check() {
                Ok(()) => std::thread::yield_now(),
                Err(error) => break error.to_string(),
            }
        };
        assert!(error.contains("node 1 ended by itself") && error.contains("--node-id 1"), "{error}");
    }
}
