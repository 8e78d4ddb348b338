//! Server processes of a run: `kontiki server` as a user would start it, on loopback, with data in
//! a directory of the run.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use kontiki::{Error, NodeInfo};
use kontiki_client::{Client, ClientOptions, NodeStatus};
use kontiki_launcher::ports::try_free_port;
use kontiki_launcher::{ASK_EVERY, until};
use nix::sys::signal::Signal;
use tokio::time::Instant;

use crate::Failure;
use crate::children::Children;

/// Name of the server binary.
const BINARY: &str = "kontiki";
/// The time limit for a cluster to start serving.
const SERVES_WITHIN: Duration = Duration::from_secs(30);

/// Returns the given server binary, or the one next to this program. One `cargo build` builds both.
pub fn server_binary(given: Option<PathBuf>) -> Result<PathBuf, Failure> {
    let path = match given {
        Some(path) => path,
        None => {
            let own = std::env::current_exe()
                .map_err(Failure::doing("finding this program's own path"))?;
            own.with_file_name(BINARY)
        }
    };
    if path.is_file() {
        return Ok(path);
    }
    Err(Failure::new(format!(
        "there is no server binary at {}; build it with `cargo build --profile dist -p \
         kontiki-cli`, or name it with --server",
        path.display()
    )))
}

/// The members of a cluster: node ids from 1, each with an address that was free a moment ago.
#[derive(Clone, Debug)]
pub struct Members(Vec<(u64, String)>);

impl Members {
    /// Splits the members into a lower and an upper half, each numbered from 1.
    pub fn halves(&self) -> (Self, Self) {
        let (low, high) = self.0.split_at(self.0.len() / 2);
        let numbered = |half: &[(u64, String)]| {
            Self((1..).zip(half.iter().map(|(_, addr)| addr.clone())).collect())
        };
        (numbered(low), numbered(high))
    }

    /// Creates `count` members on loopback.
    pub fn on_loopback(count: u64) -> Result<Self, Failure> {
        let members =
            (1..=count).map(|id| try_free_port().map(|port| (id, format!("127.0.0.1:{port}"))));
        members.collect::<Result<_, _>>().map(Self).map_err(Failure::new)
    }

    /// Creates `count` members, each on its own loopback address, so that placement treats them as
    /// separate machines.
    pub fn on_own_hosts(count: u64) -> Result<Self, Failure> {
        let moved =
            |(id, addr): (u64, String)| (id, addr.replace("127.0.0.1:", &format!("127.0.0.{id}:")));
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
        let addr = settings
            .members
            .addr(node)
            .ok_or_else(|| Failure::new(format!("node {node} is no member")))?;
        let members = settings.members.as_argument();
        let mut place =
            ["--node-id", &node.to_string(), "--members", &members].map(str::to_owned).to_vec();
        // One partition is the default, which `--boundaries` among the flags may replace.
        if settings.partitions != 1 {
            place.extend(["--partitions".to_owned(), settings.partitions.to_string()]);
        }
        self.children.spawn(
            node,
            &mut command(settings, node, addr, &place),
            settings.log_path(node),
        )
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

    /// Kills a node with SIGKILL and waits for it to exit.
    pub fn kill(&mut self, node: u64) -> Result<(), Failure> {
        self.children.kill(node)
    }

    /// Pauses a node with SIGSTOP until [`resume`](Self::resume).
    pub fn pause(&self, node: u64) -> Result<(), Failure> {
        self.children.signal(node, Signal::SIGSTOP)
    }

    /// Resumes a node with SIGCONT. This has no effect on a node that is not paused.
    pub fn resume(&self, node: u64) -> Result<(), Failure> {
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

/// Repeats `attempt` until it succeeds, a server exits, or the time limit passes.
async fn while_starting<T, F>(
    servers: &mut Servers,
    what: &str,
    attempt: impl Fn() -> F,
) -> Result<T, Failure>
where
    F: Future<Output = Result<T, String>>,
{
    let checked = || {
        let running = servers.check();
        let attempt = attempt();
        async move { if let Err(exited) = running { Ok(Err(exited)) } else { attempt.await.map(Ok) } }
    };
    until(SERVES_WITHIN, ASK_EVERY, checked).await.map_err(Failure::doing(what))?
}

/// Waits until every node is ready and knows a leader for every partition. Returns how long that
/// took.
pub async fn wait_until_served(
    servers: &mut Servers,
    client: &Client,
    nodes: usize,
) -> Result<Duration, Failure> {
    let start = Instant::now();
    let served = || async {
        missing(&client.status().await.map_err(|error| error.to_string())?, nodes)
            .map_or(Ok(()), Err)
    };
    while_starting(servers, "the cluster does not serve", served).await.map(|()| start.elapsed())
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
            let leaderless =
                status.partitions.iter().find(|partition| partition.leader.is_none())?;
            Some(format!("{} knows no leader of {}", node.id, leaderless.id))
        }
    })
}

/// Connects a client to a cluster that may still be starting.
pub async fn connect(
    servers: &mut Servers,
    addrs: &[String],
    options: &ClientOptions,
) -> Result<Client, Failure> {
    let connect = || async {
        Client::connect_with(addrs.to_vec(), options.clone())
            .await
            .map_err(|error| error.to_string())
    };
    while_starting(servers, "no connection", connect).await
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
        assert!(
            argument.starts_with("1=127.0.0.1:") && argument.matches(',').count() == 2,
            "{argument}"
        );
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
        assert!(
            error.contains("node 1 ended by itself") && error.contains("--node-id 1"),
            "{error}"
        );
    }
}
