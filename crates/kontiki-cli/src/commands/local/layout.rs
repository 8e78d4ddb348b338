//! The files and ports of a local cluster.
//!
//! ```text
//!   cluster.env      the numbers of nodes and partitions, and the base port; they never change
//!   node-N/          the data directory, with node-N.log and node-N.pid beside it
//!   supervisor       locked by the running supervisor, and holds its address; supervisor.log has its output
//!   program          the path of the supervisor's program, for scripts/local-cluster
//! ```

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use crate::args::local::ClusterArgs;
use crate::failure::Failure;

const SETTINGS: &str = "cluster.env";
const CONSOLE_OFFSET: u16 = 9;
const HTTP_OFFSET: u16 = 10;

/// Where a cluster keeps its files, and which ports it uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layout {
    /// The directory, as an absolute path.
    pub dir: PathBuf,
    /// The number of nodes.
    pub nodes: u8,
    /// The number of partitions that the cluster was created with.
    pub partitions: u32,
    base_port: u16,
}

impl Layout {
    /// Reads the layout of the cluster in `dir`, if there is one.
    pub fn find(dir: &Path) -> Result<Option<Self>, Failure> {
        let path = dir.join(SETTINGS);
        let text = match std::fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(Failure::file(format!("reading {}", path.display()), &error)),
        };

        let damaged = || format!("{} must have the lines nodes=N, partitions=N and base=PORT; correct it", path.display());
        Self::parse(dir, &text).map(Some).ok_or_else(|| Failure::bad_file(damaged()))
    }

    fn parse(dir: &Path, text: &str) -> Option<Self> {
        let value = |name: &str| text.lines().find_map(|line| line.trim().strip_prefix(name)?.strip_prefix('='));
        let nodes = value("nodes")?.parse().ok().filter(|nodes| (1..=9).contains(nodes))?;
        let partitions = value("partitions")?.parse().ok()?;
        let base_port: u16 = value("base")?.parse().ok()?;

        base_port.checked_add(HTTP_OFFSET + u16::from(nodes) - 1)?;
        Some(Self { dir: dir.to_owned(), nodes, partitions, base_port })
    }

    /// Like [`Layout::find`], but there must be a cluster.
    pub fn open(dir: &Path) -> Result<Self, Failure> {
        let missing = || format!("there is no cluster in {}; start one with `up`, or name another --dir", dir.display());
        Self::find(dir)?.ok_or_else(|| Failure::refused(missing()))
    }

    /// Creates the directory of a new cluster, if its ports are free.
    pub fn create(dir: &Path, asked: &ClusterArgs) -> Result<Self, Failure> {
        let text = format!(
            "nodes={}\npartitions={}\nbase={}\n",
            asked.nodes.unwrap_or(3),
            asked.partitions.unwrap_or(8),
            asked.base_port.unwrap_or(7601)
        );
        let layout = Self::parse(dir, &text).ok_or_else(|| Failure::internal("the arguments of a cluster were not checked"))?;

        let other = 1024 + layout.base_port % 60_000;
        let advice = format!("stop that, or choose other ports with KONTIKI_BASE_PORT={other}");
        for node in layout.all() {
            layout.check_ports(node, &advice)?;
        }

        let written = std::fs::create_dir_all(dir).and_then(|()| std::fs::write(dir.join(SETTINGS), text));
        written.map_err(|error| Failure::file(format!("creating {}", dir.display()), &error))?;
        Ok(layout)
    }

    /// Fails if the arguments ask for another shape than this cluster has.
    pub fn check_shape(&self, asked: &ClusterArgs) -> Result<(), Failure> {
        for (what, has, asked) in [("nodes", self.nodes.into(), asked.nodes), ("partitions", self.partitions, asked.partitions)] {
            if let Some(asked) = asked.filter(|asked| *asked != has) {
                let dir = self.dir.display();
                return Err(Failure::refused(format!(
                    "the cluster in {dir} has {has} {what}; wipe it first to make one of {asked}"
                )));
            }
        }
        Ok(())
    }

    /// Fails if the cluster has no such node.
    pub fn check_node(&self, node: u8) -> Result<(), Failure> {
        if self.all().contains(&node) {
            return Ok(());
        }
        Err(Failure::refused(format!("there is no node {node}; give a node from 1 to {}", self.nodes)))
    }

    /// Fails if a port of the node cannot be bound.
    pub fn check_ports(&self, node: u8, advice: &str) -> Result<(), Failure> {
        for address in [self.grpc(node), self.http(node)] {
            let Err(error) = TcpListener::bind(address) else { continue };
            let why = match error.kind() {
                io::ErrorKind::AddrInUse => "is taken by another program".to_owned(),
                _ => format!("cannot be used ({error})"),
            };
            return Err(Failure::refused(format!("port {}, which node {node} needs, {why}; {advice}", address.port())));
        }
        Ok(())
    }

    /// The numbers of all nodes.
    pub fn all(&self) -> RangeInclusive<u8> {
        1..=self.nodes
    }

    /// A node's gRPC address.
    pub fn grpc(&self, node: u8) -> SocketAddr {
        self.address(u16::from(node) - 1)
    }

    /// A node's HTTP address.
    pub fn http(&self, node: u8) -> SocketAddr {
        self.address(HTTP_OFFSET + u16::from(node) - 1)
    }

    /// The address that the console uses if it is free.
    pub fn console(&self) -> SocketAddr {
        self.address(CONSOLE_OFFSET)
    }

    fn address(&self, offset: u16) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.base_port + offset).into()
    }

    /// The gRPC addresses of all nodes.
    pub fn endpoints(&self) -> Vec<String> {
        self.all().map(|node| self.grpc(node).to_string()).collect()
    }

    /// A node's data directory.
    pub fn data(&self, node: u8) -> PathBuf {
        self.dir.join(format!("node-{node}"))
    }

    /// A node's log file.
    pub fn log(&self, node: u8) -> PathBuf {
        self.dir.join(format!("node-{node}.log"))
    }

    /// The file with a running node's process id.
    pub fn pid_file(&self, node: u8) -> PathBuf {
        self.dir.join(format!("node-{node}.pid"))
    }

    /// The file that the supervisor locks.
    pub fn supervisor_file(&self) -> PathBuf {
        self.dir.join("supervisor")
    }

    /// The output of a supervisor in the background.
    pub fn supervisor_log(&self) -> PathBuf {
        self.dir.join("supervisor.log")
    }

    /// The file that names the supervisor's program.
    pub fn program_file(&self) -> PathBuf {
        self.dir.join("program")
    }

    /// Removes the cluster's own files. Returns whether the directory is gone, which it is unless it holds other files.
    pub fn remove(&self) -> Result<bool, Failure> {
        let of_nodes = self.all().flat_map(|node| [self.data(node), self.log(node), self.pid_file(node)]);
        // The settings go last, so that an interrupted removal can be repeated.
        let others = [self.supervisor_log(), self.program_file(), self.supervisor_file(), self.dir.join(SETTINGS)];

        for path in of_nodes.chain(others) {
            let removed = if path.is_dir() { std::fs::remove_dir_all(&path) } else { std::fs::remove_file(&path) };
            match removed {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(Failure::file(format!("removing {}", path.display()), &error));
                }
                _ => {}
            }
        }
        Ok(std::fs::remove_dir(&self.dir).is_ok())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn settings_are_refused_or_give_valid_ports(nodes in 0..12_u32, base in 65_400..65_600_u32, junk in ".{0,12}") {
            let text = format!("nodes={nodes}\r\npartitions=8\nbase={base}\n{junk}");
            let parsed = Layout::parse(Path::new("d"), &text);

            prop_assert_eq!(parsed.is_some(), (1..=9).contains(&nodes) && base + 9 + nodes <= 65_535);
            if let Some(layout) = parsed {
                prop_assert_eq!(u32::from(layout.http(layout.nodes).port()), base + 9 + nodes);
            }
        }
    }
}
