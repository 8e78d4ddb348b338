//! The files and ports of a local cluster.
//!
//! ```text
//!   cluster.env      the initial numbers of nodes and partitions, and the base port; never changed
//!   options.json     the options of the nodes, if any were given
//!   node-N/          the data directory, with node-N.log beside it
//!   node-N.added     exists if the node is not one of the initial nodes
//!   node-N.retired   exists if the node has left the cluster
//!   supervisor       locked by the running supervisor, and holds its address; supervisor.log has
//!                    its output
//!   program          the path of the supervisor's program, for scripts/local-cluster
//! ```
//!
//! Only the files say which nodes there are, so all commands and the supervisor agree on that.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use kontiki_backup::shared::unless_missing;

use crate::args::local::ClusterArgs;
use crate::failure::Failure;
use crate::paths::remove;

/// The numbers that nodes can have. Each has its own ports.
pub const NUMBERS: RangeInclusive<u8> = 1..=9;

const SETTINGS: &str = "cluster.env";
const CONSOLE_OFFSET: u16 = 9;
const HTTP_OFFSET: u16 = 10;

/// Where a cluster keeps its files, and which ports it uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layout {
    /// The directory, as an absolute path.
    pub dir: PathBuf,
    /// The number of nodes that the cluster was created with.
    pub initial_nodes: u8,
    /// The number of partitions that the cluster was created with.
    pub partitions: u32,
    base_port: u16,
}

impl Layout {
    /// Reads the layout of the cluster in `dir`, if there is one.
    pub fn find(dir: &Path) -> Result<Option<Self>, Failure> {
        let path = dir.join(SETTINGS);
        let read = unless_missing(std::fs::read_to_string(&path));
        let Some(text) = read.map_err(Failure::on_path("reading", &path))? else { return Ok(None) };

        let damaged = || {
            format!(
                "{} must have the lines nodes=N, partitions=N and base=PORT; correct it",
                path.display()
            )
        };
        Self::parse(dir, &text).map(Some).ok_or_else(|| Failure::bad_file(damaged()))
    }

    fn parse(dir: &Path, text: &str) -> Option<Self> {
        let value = |name: &str| {
            text.lines().find_map(|line| line.trim().strip_prefix(name)?.strip_prefix('='))
        };
        let nodes = value("nodes")?.parse().ok().filter(|nodes| NUMBERS.contains(nodes))?;
        let partitions = value("partitions")?.parse().ok()?;
        let base_port: u16 = value("base")?.parse().ok()?;

        base_port.checked_add(HTTP_OFFSET + u16::from(nodes) - 1)?;
        Some(Self { dir: dir.to_owned(), initial_nodes: nodes, partitions, base_port })
    }

    /// Like [`Layout::find`], but there must be a cluster.
    pub fn open(dir: &Path) -> Result<Self, Failure> {
        let missing = || {
            format!(
                "there is no cluster in {}; start one with `up`, or name another --dir",
                dir.display()
            )
        };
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
        let layout = Self::parse(dir, &text)
            .ok_or_else(|| Failure::internal("the arguments of a cluster were not checked"))?;

        let other = 1024 + layout.base_port % 60_000;
        let advice = format!("stop that, or choose other ports with KONTIKI_BASE_PORT={other}");
        for node in layout.initial() {
            layout.check_ports(node, &advice)?;
        }

        let written =
            std::fs::create_dir_all(dir).and_then(|()| std::fs::write(dir.join(SETTINGS), text));
        written.map_err(Failure::on_path("creating", dir))?;
        Ok(layout)
    }

    /// Fails if the arguments ask for another shape than this cluster has.
    pub fn check_shape(&self, asked: &ClusterArgs) -> Result<(), Failure> {
        let dir = self.dir.display();
        let nodes = self.all().len();
        if let Some(asked) = asked
            .nodes
            .filter(|asked| *asked != u32::from(self.initial_nodes) && *asked as usize != nodes)
        {
            return Err(Failure::refused(format!(
                "the cluster in {dir} has {nodes} nodes; `add` and `retire` change that, or wipe \
                 it first to make one of {asked}"
            )));
        }
        if let Some(asked) = asked.partitions.filter(|asked| *asked != self.partitions) {
            let has = self.partitions;
            return Err(Failure::refused(format!(
                "the cluster in {dir} has {has} partitions; wipe it first to make one of {asked}"
            )));
        }
        Ok(())
    }

    /// Fails if the cluster has never had such a node.
    pub fn check_known(&self, node: u8) -> Result<(), Failure> {
        if self.is_known(node) {
            return Ok(());
        }
        let last = NUMBERS.rev().find(|node| self.is_known(*node)).unwrap_or(1);
        Err(Failure::refused(format!("there is no node {node}; give a node from 1 to {last}")))
    }

    /// Fails if the cluster has no such node now.
    pub fn check_node(&self, node: u8) -> Result<(), Failure> {
        self.check_known(node)?;
        if self.is_retired(node) {
            return Err(Failure::refused(format!(
                "node {node} has left the cluster; `start {node}` lets it return"
            )));
        }
        Ok(())
    }

    /// Fails if the gRPC or HTTP port of the node cannot be bound.
    pub fn check_ports(&self, node: u8, advice: &str) -> Result<(), Failure> {
        check_port(self.grpc(node), node, advice)?;
        check_port(self.http(node), node, advice)
    }

    /// The numbers of the nodes that the cluster was created with.
    pub fn initial(&self) -> RangeInclusive<u8> {
        1..=self.initial_nodes
    }

    /// The numbers of the current nodes.
    pub fn all(&self) -> Vec<u8> {
        NUMBERS.filter(|node| self.is_known(*node) && !self.is_retired(*node)).collect()
    }

    fn is_known(&self, node: u8) -> bool {
        self.initial().contains(&node) || self.added_file(node).exists()
    }

    /// Returns whether a node has left the cluster.
    pub fn is_retired(&self, node: u8) -> bool {
        self.retired_file(node).exists()
    }

    /// Records that a node has left the cluster, or returns to it.
    pub fn set_retired(&self, node: u8, is_retired: bool) -> Result<(), Failure> {
        let path = self.retired_file(node);
        if !is_retired {
            return remove(&path);
        }
        std::fs::write(&path, "").map_err(Failure::on_path("creating", &path))
    }

    /// Records a new node, and returns its number. Numbers are not used twice, so that they match
    /// the nodes' ids.
    pub fn add(&self) -> Result<u8, Failure> {
        for node in NUMBERS.filter(|node| !self.initial().contains(node)) {
            let path = self.added_file(node);
            match File::create_new(&path) {
                Ok(_) => return Ok(node),
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => return Err(Failure::on_path("creating", &path)(error)),
            }
        }
        Err(Failure::refused(format!(
            "all {} node numbers are used; `start N` lets a retired node return",
            NUMBERS.end()
        )))
    }

    /// Undoes [`Layout::add`].
    pub fn undo_add(&self, node: u8) -> Result<(), Failure> {
        remove(&self.added_file(node))
    }

    pub fn grpc(&self, node: u8) -> SocketAddr {
        self.address(u16::from(node) - 1)
    }

    pub fn http(&self, node: u8) -> SocketAddr {
        self.address(HTTP_OFFSET + u16::from(node) - 1)
    }

    /// The address that the console uses if it is free.
    pub fn console(&self) -> SocketAddr {
        self.address(CONSOLE_OFFSET)
    }

    fn address(&self, offset: u16) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.base_port.saturating_add(offset)).into()
    }

    /// The gRPC addresses of the current nodes.
    pub fn endpoints(&self) -> Vec<String> {
        self.all().into_iter().map(|node| self.grpc(node).to_string()).collect()
    }

    pub fn data(&self, node: u8) -> PathBuf {
        self.dir.join(format!("node-{node}"))
    }

    pub fn log(&self, node: u8) -> PathBuf {
        self.dir.join(format!("node-{node}.log"))
    }

    fn added_file(&self, node: u8) -> PathBuf {
        self.dir.join(format!("node-{node}.added"))
    }

    fn retired_file(&self, node: u8) -> PathBuf {
        self.dir.join(format!("node-{node}.retired"))
    }

    pub fn options_file(&self) -> PathBuf {
        self.dir.join("options.json")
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

    /// Removes the cluster's own files. Returns whether the directory is gone, which it is unless
    /// it holds other files.
    pub fn remove(&self) -> Result<bool, Failure> {
        // A node that could not be added leaves a log. A directory with its name may be the user's.
        let data = NUMBERS
            .filter(|node| self.is_known(*node) || self.log(*node).exists())
            .map(|node| self.data(node));
        let of_nodes = NUMBERS
            .flat_map(|node| [self.log(node), self.retired_file(node), self.added_file(node)]);
        // The settings go last, so that an interrupted removal can be repeated.
        let others = [
            self.options_file(),
            self.supervisor_log(),
            self.program_file(),
            self.supervisor_file(),
            self.dir.join(SETTINGS),
        ];

        for path in data.chain(of_nodes).chain(others) {
            remove(&path)?;
        }
        Ok(std::fs::remove_dir(&self.dir).is_ok())
    }
}

/// Fails if an address that a node needs cannot be bound.
pub fn check_port(address: SocketAddr, node: u8, advice: &str) -> Result<(), Failure> {
    let Err(error) = TcpListener::bind(address) else { return Ok(()) };
    let why = match error.kind() {
        io::ErrorKind::AddrInUse => "is taken by another program".to_owned(),
        _ => format!("cannot be used ({error})"),
    };
    Err(Failure::refused(format!(
        "port {}, which node {node} needs, {why}; {advice}",
        address.port()
    )))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn settings_are_refused_or_give_valid_ports(
            nodes in 0..12_u32,
            base in 65_400..65_600_u32,
            junk in ".{0,12}"
        ) {
            let text = format!("nodes={nodes}\r\npartitions=8\nbase={base}\n{junk}");
            let parsed = Layout::parse(Path::new("d"), &text);

            prop_assert_eq!(
                parsed.is_some(),
                (1..=9).contains(&nodes) && base + 9 + nodes <= 65_535
            );
            if let Some(layout) = parsed {
                prop_assert_eq!(
                    u32::from(layout.http(layout.initial_nodes).port()),
                    base + 9 + nodes
                );
            }
        }
    }
}
