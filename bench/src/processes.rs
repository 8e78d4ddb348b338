//! How Kontiki's nodes are started: as `kontiki server`, like a user would, or in this process.

use std::path::{Path, PathBuf};
use std::process::Command;

use kontiki::{Error, Node, NodeId};
use kontiki_launcher::ports::try_free_port;

use crate::Failure;

/// The number of nodes in every cluster.
pub const NODES: u64 = 3;
/// Name of the server binary.
const BINARY: &str = "kontiki";
const CLUSTER_NAME: &str = "bench";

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

/// Returns the data directory of a node, below that of its cluster.
pub fn data_dir(cluster: &Path, node: u64) -> PathBuf {
    cluster.join(format!("node-{node}"))
}

/// An address for each node of a cluster, which was free a moment ago. Node ids begin at 1.
#[derive(Clone, Debug)]
pub struct Members(Vec<(u64, String)>);

impl Members {
    /// Finds addresses on loopback.
    pub fn on_loopback() -> Result<Self, Failure> {
        let members =
            (1..=NODES).map(|id| try_free_port().map(|port| (id, format!("127.0.0.1:{port}"))));
        members.collect::<Result<_, _>>().map(Self).map_err(Failure::new)
    }

    /// Moves each member to its own loopback address.
    pub fn on_own_hosts(self) -> Self {
        let moved =
            |(id, addr): (u64, String)| (id, addr.replace("127.0.0.1:", &format!("127.0.0.{id}:")));
        Self(self.0.into_iter().map(moved).collect())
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
    pub fn addr(&self, node: u64) -> &str {
        &self.0[node as usize - 1].1
    }

    fn as_argument(&self) -> String {
        self.0.iter().map(|(id, addr)| format!("{id}={addr}")).collect::<Vec<_>>().join(",")
    }
}

/// How a cluster of Kontiki is set up.
#[derive(Clone, Debug)]
pub struct Layout<'a> {
    /// The program of the servers.
    pub program: &'a Path,
    /// How many of the nodes run in this process.
    pub embedded: u64,
    /// The number of user partitions.
    pub partitions: u32,
    /// Additional flags for the servers.
    pub flags: Vec<String>,
    /// Whether the servers serve `/metrics`.
    pub serves_metrics: bool,
    /// Whether they serve etcd's API, which the callers then use.
    pub serves_etcd: bool,
    /// Whether each node has its own loopback address, so that placement treats them as separate
    /// machines.
    pub has_own_hosts: bool,
}

impl<'a> Layout<'a> {
    /// Returns three servers with default settings.
    pub fn of(program: &'a Path) -> Self {
        Self {
            program,
            embedded: 0,
            partitions: 1,
            flags: Vec::new(),
            serves_metrics: false,
            serves_etcd: false,
            has_own_hosts: false,
        }
    }

    /// Returns the command of each node that is not embedded.
    pub(crate) fn commands(
        &self,
        directory: &Path,
        members: &Members,
        http: Option<&Members>,
        etcd: Option<&Members>,
    ) -> Vec<(u64, Command)> {
        let command = |node: u64| {
            let mut command = Command::new(self.program);
            command.arg("server").arg("--data").arg(data_dir(directory, node));
            command.args(["--listen", members.addr(node), "--cluster-name", CLUSTER_NAME]);
            command.args(["--node-id", &node.to_string(), "--members", &members.as_argument()]);
            command.args(http.iter().flat_map(|http| ["--http", http.addr(node)]));
            command.args(etcd.iter().flat_map(|etcd| ["--etcd", etcd.addr(node)]));
            // One partition is the default, which `--boundaries` among the flags may replace.
            if self.partitions != 1 {
                command.args(["--partitions", &self.partitions.to_string()]);
            }
            command.args(&self.flags);
            (node, command)
        };
        (self.embedded + 1..=NODES).map(command).collect()
    }

    /// Starts a node in this process.
    pub(crate) async fn embed(
        &self,
        directory: &Path,
        members: &Members,
        node: u64,
    ) -> Result<Node, Error> {
        Node::builder(data_dir(directory, node))
            .node_id(node)
            .listen(members.addr(node))
            .members(members.all().iter().map(|(id, addr)| (NodeId(*id), addr.clone())))
            .partitions(self.partitions)
            .cluster_name(CLUSTER_NAME)
            .start()
            .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::children::Children;

    #[test]
    fn members_get_distinct_addresses_and_the_form_that_the_server_reads() {
        let members = Members::on_loopback().expect("three free ports");
        let addrs: std::collections::BTreeSet<String> = members.addrs().into_iter().collect();
        assert_eq!(addrs.len(), 3);
        let argument = members.as_argument();
        assert!(
            argument.starts_with("1=127.0.0.1:") && argument.matches(',').count() == 2,
            "{argument}"
        );
        assert_eq!(members.addr(2), members.addrs()[1]);
    }

    #[test]
    fn a_missing_binary_says_how_to_build_it() {
        let error = server_binary(Some("/nowhere/kontiki".into())).expect_err("not there");
        assert!(error.to_string().contains("cargo build --profile dist -p kontiki-cli"), "{error}");
    }

    #[test]
    fn a_server_that_ends_by_itself_is_reported_with_its_output() {
        let directory = tempfile::tempdir().expect("a directory");
        let members = Members::on_loopback().expect("three free ports");
        let layout = Layout { embedded: 2, ..Layout::of(Path::new("/bin/echo")) };
        let mut servers = Children::new(directory.path());
        let commands = layout.commands(directory.path(), &members, None, None);
        servers.spawn_all(commands).expect("echo starts");
        let error = loop {
            match servers.check() {
                Ok(()) => std::thread::yield_now(),
                Err(error) => break error.to_string(),
            }
        };
        assert!(
            error.contains("node 3 ended by itself") && error.contains("--node-id 3"),
            "{error}"
        );
    }
}
