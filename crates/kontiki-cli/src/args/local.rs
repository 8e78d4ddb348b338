//! The arguments of `local`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use crate::failure::Failure;
use crate::paths;
use crate::values::amounts;

/// The cluster's directory unless one is named. It is not below `data`, which the manual uses for a
/// single node.
pub const DEFAULT_DIR: &str = "kontiki-local";

/// Arguments of `local`.
#[derive(Debug, Args)]
#[command(after_help = "\
    Without a command, it does the same as `kontiki local run`. The cluster listens only on \
    loopback, and needs no root. Break it from a second terminal in the same directory. A fault \
    that cannot be injected, such as killing a stopped node, exits with 1.")]
pub struct LocalArgs {
    /// The directory for data, logs and pid files
    #[arg(
        long,
        global = true,
        env = "KONTIKI_CLUSTER_DIR",
        default_value = DEFAULT_DIR,
        value_parser = paths::parser(),
        value_name = "DIR"
    )]
    pub dir: PathBuf,
    /// What to do.
    #[command(subcommand)]
    pub command: Option<LocalCommand>,
    /// The arguments of `run`, if no command is named.
    #[command(flatten)]
    pub run: RunArgs,
    /// Whether one of the arguments in `run` is on the command line.
    #[arg(skip)]
    pub has_early_options: bool,
}

impl LocalArgs {
    /// Returns the command, which is `run` if none is named.
    pub fn into_command(self) -> Result<LocalCommand, Failure> {
        let Some(command) = self.command else { return Ok(LocalCommand::Run(self.run)) };
        if self.has_early_options {
            return Err(Failure::usage(
                "only --dir may precede the command of `kontiki local`; put the other options \
                 after it",
            ));
        }
        Ok(command)
    }
}

/// What to do with the local cluster.
#[derive(Debug, Subcommand)]
pub enum LocalCommand {
    /// Start the cluster, and stop it on Ctrl-C
    Run(RunArgs),
    /// Start the cluster in the background, and return when it serves
    Up(ClusterArgs),
    /// Stop all nodes cleanly; the data stays
    Down,
    /// Show the processes, the faults and the health of the nodes; exits with 3 if a node does not
    /// serve
    Status,
    /// End a node at once (SIGKILL), as a crash would
    Kill(OneNode),
    /// Stop a node cleanly (SIGTERM): it first transfers its leaderships
    Stop(OneNode),
    /// Start a node again; one that has left the cluster returns as a new member
    Start {
        /// The node.
        #[command(flatten)]
        node: OneNode,
        /// How it runs.
        #[command(flatten)]
        server: NodeArgs,
    },
    /// Add a node, and return when it serves
    Add(NodeArgs),
    /// Move all replicas off a node, and then stop it
    #[command(visible_alias = "decommission")]
    Retire(OneNode),
    /// Freeze a node (SIGSTOP); its connections stay open
    Pause(OneNode),
    /// Let a paused node continue
    Resume(OneNode),
    /// Cut a node off from the other nodes; clients still reach it
    #[command(visible_alias = "cut")]
    Isolate(OneNode),
    /// Delay the traffic between a node and the other nodes
    Slow {
        /// The node.
        #[command(flatten)]
        node: OneNode,
        /// The delay in each direction, up to one minute
        #[arg(long, default_value = "25ms", value_parser = delay, value_name = "TIME")]
        delay: Duration,
    },
    /// Undo `isolate` and `slow`
    Heal {
        /// The node [default: all]
        #[arg(value_parser = node, value_name = "NODE")]
        node: Option<u8>,
    },
    /// Write until Ctrl-C, show the rate and the pauses, and check that no acknowledged write is
    /// lost
    Write {
        /// Stop after this time
        #[arg(long, value_parser = amounts::duration, value_name = "TIME")]
        time: Option<Duration>,
    },
    /// Show the end of a node's log, and follow it
    Logs(OneNode),
    /// Stop all nodes, and remove their data
    Wipe,
    /// Supervise the cluster in the background; `up` starts this
    #[command(hide = true)]
    Supervise,
}

/// Arguments of `local run`.
#[derive(Debug, Default, Args)]
pub struct RunArgs {
    /// The cluster.
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Also run the writer of `kontiki local write`
    #[arg(long)]
    pub write: bool,
}

/// The shape of a cluster, and the options of its nodes. An existing cluster keeps its shape and
/// its ports.
#[derive(Debug, Default, Args)]
pub struct ClusterArgs {
    /// The number of nodes of a new cluster, up to 9 [default: 3]
    #[arg(long, value_parser = amounts::within::<1, 9>, value_name = "N")]
    pub nodes: Option<u32>,
    /// The number of partitions of a new cluster [default: 8]
    #[arg(long, value_parser = amounts::within::<1, 9999>, value_name = "N")]
    pub partitions: Option<u32>,
    /// The gRPC port of node 1 in a new cluster; the console's is 9 more, and node 1's HTTP port 10
    /// more [default: 7601]
    #[arg(
        long,
        env = "KONTIKI_BASE_PORT",
        value_parser = amounts::within::<1, 65517>,
        value_name = "PORT"
    )]
    pub base_port: Option<u32>,
    /// The kontiki program that the nodes run [default: this one]
    #[arg(long, env = "KONTIKI_BIN", value_parser = paths::parser(), value_name = "FILE")]
    pub program: Option<PathBuf>,
    /// Serve etcd's API: node 1 on this port, and the other nodes on the next ones; kept for later
    /// starts [without a port: 2379]
    #[arg(
        long,
        num_args = 0..=1,
        default_missing_value = "2379",
        value_parser = etcd_port,
        value_name = "PORT"
    )]
    pub etcd: Option<u16>,
    /// Forget --etcd and the server options of earlier starts
    #[arg(long)]
    pub forget_options: bool,
    /// Options of `kontiki server` for all nodes, such as `-- --memory 256MiB`; kept until others
    /// are given
    #[arg(last = true, value_name = "SERVER_OPTIONS")]
    pub options: Vec<String>,
}

/// How one node runs.
#[derive(Debug, Args)]
pub struct NodeArgs {
    /// The kontiki program that the node runs [default: the one that it ran before, or this one]
    #[arg(long, env = "KONTIKI_BIN", value_parser = paths::parser(), value_name = "FILE")]
    pub program: Option<PathBuf>,
    /// Options of `kontiki server` for this node, instead of the cluster's, such as `-- --zone b`;
    /// kept until others are given
    #[arg(last = true, value_name = "SERVER_OPTIONS")]
    pub options: Vec<String>,
}

/// The argument that names a node.
#[derive(Debug, Args)]
pub struct OneNode {
    /// The node, such as 2 or n2
    #[arg(value_parser = node, value_name = "NODE")]
    pub node: u8,
}

fn node(typed: &str) -> Result<u8, String> {
    let number = typed.strip_prefix('n').unwrap_or(typed).parse();
    number.map_err(|_| "give the number of a node, such as 2".to_owned())
}

fn etcd_port(typed: &str) -> Result<u16, String> {
    let port = ["127.0.0.1:", "localhost:"]
        .iter()
        .find_map(|host| typed.strip_prefix(host))
        .unwrap_or(typed);
    let port = port.parse().ok().filter(|port| (1..=65_527).contains(port));
    port.ok_or_else(|| {
        "give a port from 1 to 65527; a local cluster listens only on loopback".to_owned()
    })
}

fn delay(typed: &str) -> Result<Duration, String> {
    let delay = amounts::duration(typed)?;
    if delay < Duration::from_millis(1) || delay > Duration::from_secs(60) {
        return Err(
            "give a delay from 1ms to 1m; `heal` removes a delay, and `isolate` cuts a node off"
                .to_owned(),
        );
    }
    Ok(delay)
}
