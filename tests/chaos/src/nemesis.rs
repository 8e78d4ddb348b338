//! The faults of a run: the kinds that a user can select, the faults drawn from them, and the code
//! that injects them.
//!
//! ```text
//!   Kind (--nemesis kill,partition) ── draw ── Fault, duration, quiet period ── act ── Window: from, to, targets
//! ```
//!
//! Node faults (processes, disks, membership) and environment faults (links, clocks, leader
//! transfers; see `is_around`) form two tracks of one plan. When both are selected, the tracks run
//! concurrently, so their faults combine.

pub mod act;
pub mod draw;

use std::fmt;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::links::Rule;

/// A kind of fault that `--nemesis` can select.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// SIGKILL of the leader, one node, a minority, a majority or all nodes
    Kill,
    /// SIGSTOP for longer than an election, then SIGCONT
    Pause,
    /// Network partitions: majority from minority, one-way, bridged, leader isolated, or clients
    /// cut off from the leader
    Partition,
    /// The port of a node is closed to incoming connections, while its own connections work
    ClosedPort,
    /// Packets are delayed
    Delay,
    /// Packets are lost
    Loss,
    /// Network bandwidth is limited
    SlowLink,
    /// A disk is full while its node runs or starts
    DiskFull,
    /// A disk whose writes and syncs are slow
    DiskSlow,
    /// A disk whose syncs, writes or reads do not return
    DiskHang,
    /// A disk whose syncs fail, or whose syncs and writes both fail
    DiskError,
    /// A disk that dies under a running node: every call returns an error, and what was not synced
    /// is lost
    DiskGone,
    /// The power of nodes and their disks is cut: what was not synced is lost
    PowerCut,
    /// The wall clock of a node jumps or drifts
    Clock,
    /// A node loses its disk and comes back with an empty one
    Wipe,
    /// Each node is stopped (SIGTERM) and started, one after the other
    Restart,
    /// A node joins, another one is decommissioned
    Churn,
    /// Leadership is transferred repeatedly
    Transfer,
    /// Partitions are split and merged at keys that clients use, concurrently with all other faults
    Reshape,
}

impl Kind {
    /// Whether this is a network fault.
    fn is_of_links(self) -> bool {
        matches!(
            self,
            Self::Partition | Self::ClosedPort | Self::Delay | Self::Loss | Self::SlowLink
        )
    }

    /// Whether this fault requires each node to have its own file system.
    pub fn needs_disk(self) -> bool {
        matches!(self, Self::DiskFull | Self::DiskGone | Self::PowerCut)
    }

    /// Whether this is an environment fault (network, clock or leader transfer), which may overlap
    /// with a node fault.
    pub fn is_around(self) -> bool {
        self.is_of_links() || matches!(self, Self::Clock | Self::Transfer)
    }

    /// Its name on the command line.
    pub fn name(self) -> String {
        self.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
    }
}

/// The nodes that a fault targets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Whom {
    /// The node that leads the most partitions.
    Leader,
    /// One random node.
    One,
    /// The largest minority of the nodes, but at least one node.
    Minority,
    /// The smallest majority of the nodes.
    Majority,
    /// All nodes.
    All,
}

impl Whom {
    /// Returns how many of `nodes` nodes are targeted.
    fn count(self, nodes: usize) -> usize {
        match self {
            Self::Leader | Self::One => 1,
            Self::Minority => (nodes.saturating_sub(1) / 2).max(1),
            Self::Majority => nodes / 2 + 1,
            Self::All => nodes,
        }
    }
}

/// A class of disk system calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Calls {
    /// `fsync` and its relatives.
    Syncs,
    /// Writes to files.
    Writes,
    /// Reads of files.
    Reads,
}

/// The shape of a network partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Shape {
    /// A majority of the nodes is cut off from a minority, and clients reach both sides. In a
    /// cluster of two, the nodes are cut off from each other.
    Halves {
        /// Whether the node that leads the most partitions is forced into the minority. Otherwise
        /// the sides are random.
        leader_in_minority: bool,
    },
    /// Packets between the leader and the other nodes are dropped in one direction.
    OneWay {
        /// If true, the leader's outgoing packets are dropped. If false, its incoming packets are.
        hears: bool,
    },
    /// Two groups of nodes cannot reach each other, but both can reach one remaining node.
    Bridge,
    /// The leader is cut off from all other nodes and from the clients.
    LeaderAlone,
    /// Clients cannot reach the leader, but the other nodes can.
    ClientsFromLeader,
}

/// A fault with its parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fault {
    /// The nodes are killed with SIGKILL, and restarted when the fault ends.
    Kill(Whom),
    /// The nodes are paused with SIGSTOP, and resumed with SIGCONT when the fault ends.
    Pause(Whom),
    /// Links are cut.
    Partition(Shape),
    /// The nodes drop all packets that other nodes and clients send to their gRPC ports.
    ClosedPort(Whom),
    /// The rule applies to the links between these nodes and all other nodes and clients.
    Links(Whom, Rule),
    /// The disks are full. Either they are really filled and the nodes restarted, or writes fail
    /// with an injected `ENOSPC`.
    DiskFull(Whom),
    /// Each sync is delayed by this many ms, and each write by a twentieth of that.
    DiskSlow(Whom, i64),
    /// Disk system calls of this class do not return.
    DiskHang(Whom, Calls),
    /// Syncs fail with `EIO`. If the flag is true, writes fail too.
    DiskError(Whom, bool),
    /// The disk dies while the node keeps running.
    DiskGone(Whom),
    /// The power is cut.
    PowerCut(Whom),
    /// The wall clock is off by this many ms.
    ClockJump(Whom, i64),
    /// The wall clock runs faster by this many parts per million, or slower if the number is
    /// negative.
    ClockDrift(Whom, i64),
    /// One node is killed, and restarted with an empty disk.
    Wipe,
    /// The nodes are stopped and restarted one at a time.
    RollingRestart,
    /// A new node joins, and then an old node is decommissioned.
    Churn,
    /// The leadership of each partition is repeatedly transferred to a random replica.
    TransferStorm,
}

impl Fault {
    /// The kind from which this fault is drawn.
    pub fn kind(self) -> Kind {
        match self {
            Self::Kill(_) => Kind::Kill,
            Self::Pause(_) => Kind::Pause,
            Self::Partition(_) => Kind::Partition,
            Self::ClosedPort(_) => Kind::ClosedPort,
            Self::Links(_, rule) if rule.loss_permille > 0 => Kind::Loss,
            Self::Links(_, rule) if rule.rate_bytes > 0 => Kind::SlowLink,
            Self::Links(..) => Kind::Delay,
            Self::DiskFull(_) => Kind::DiskFull,
            Self::DiskSlow(..) => Kind::DiskSlow,
            Self::DiskHang(..) => Kind::DiskHang,
            Self::DiskError(..) => Kind::DiskError,
            Self::DiskGone(_) => Kind::DiskGone,
            Self::PowerCut(_) => Kind::PowerCut,
            Self::ClockJump(..) | Self::ClockDrift(..) => Kind::Clock,
            Self::Wipe => Kind::Wipe,
            Self::RollingRestart => Kind::Restart,
            Self::Churn => Kind::Churn,
            Self::TransferStorm => Kind::Transfer,
        }
    }
}

impl fmt::Display for Whom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Leader => "leader",
            Self::One => "one node",
            Self::Minority => "a minority",
            Self::Majority => "a majority",
            Self::All => "all nodes",
        })
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Halves { leader_in_minority: false } => "partition: majority | minority",
            Self::Halves { leader_in_minority: true } => {
                "partition: majority | minority with leader"
            }
            Self::OneWay { hears: true } => "partition: leader hears, is not heard",
            Self::OneWay { hears: false } => "partition: leader is heard, hears not",
            Self::Bridge => "partition: bridge",
            Self::LeaderAlone => "partition: leader alone",
            Self::ClientsFromLeader => "partition: clients from leader",
        })
    }
}

/// Formats the fault's name for the report's tables. Random parameters are omitted, so that similar
/// faults share a name.
impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kill(whom) => write!(f, "SIGKILL: {whom}"),
            Self::Pause(whom) => write!(f, "pause: {whom}"),
            Self::Partition(shape) => write!(f, "{shape}"),
            Self::ClosedPort(whom) => write!(f, "closed port: {whom}"),
            Self::Links(whom, rule) if rule.loss_permille > 0 => write!(f, "packet loss: {whom}"),
            Self::Links(whom, rule) if rule.rate_bytes > 0 => write!(f, "slow links: {whom}"),
            Self::Links(whom, _) => write!(f, "delay: {whom}"),
            Self::DiskFull(whom) => write!(f, "disk full: {whom}"),
            Self::DiskSlow(whom, _) => write!(f, "slow disk: {whom}"),
            Self::DiskHang(whom, Calls::Syncs) => write!(f, "syncs hang: {whom}"),
            Self::DiskHang(whom, Calls::Writes) => write!(f, "writes hang: {whom}"),
            Self::DiskHang(whom, Calls::Reads) => write!(f, "reads hang: {whom}"),
            Self::DiskError(whom, false) => write!(f, "syncs fail: {whom}"),
            Self::DiskError(whom, true) => write!(f, "writes fail: {whom}"),
            Self::DiskGone(whom) => write!(f, "disk dies: {whom}"),
            Self::PowerCut(whom) => write!(f, "power cut: {whom}"),
            Self::ClockJump(whom, ms) => {
                write!(f, "clock jumps {}: {whom}", if *ms < 0 { "back" } else { "ahead" })
            }
            Self::ClockDrift(whom, ppm) => {
                write!(f, "clock runs {}: {whom}", if *ppm < 0 { "slow" } else { "fast" })
            }
            Self::Wipe => f.write_str("a disk is wiped"),
            Self::RollingRestart => f.write_str("rolling restart"),
            Self::Churn => f.write_str("one joins, one leaves"),
            Self::TransferStorm => f.write_str("leader transfers"),
        }
    }
}

/// The record of a fault that was injected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Window {
    /// The fault's name in the report's tables.
    pub name: String,
    /// A description of the chosen targets and parameters.
    pub detail: String,
    /// When the injection began, in microseconds since the history began.
    pub from_us: u64,
    /// When the harness finished healing the fault, or gave up.
    pub to_us: u64,
    /// True for an environment fault, and false for a node fault.
    pub is_around: bool,
}
