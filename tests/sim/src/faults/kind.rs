//! The kinds of fault, which a seed or the command line switches on and off.

use std::fmt;

/// A kind of fault. Each seed enables only some of the kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "each is told in Kind::LIST")]
pub enum Kind {
    Cut,
    OneWay,
    Bridge,
    Hold,
    Delay,
    Loss,
    Crash,
    Kill,
    Blackout,
    Freeze,
    SlowDisk,
    FullDisk,
    SyncError,
    WriteError,
    ReadError,
    EngineError,
    ClockJump,
    ClockDrift,
    ClientCrash,
    SlowClient,
    Transfer,
    Pause,
    Wipe,
    OldCopy,
    Rot,
    Join,
    Leave,
    Dead,
    Remove,
    InterruptedStart,
    Stall,
    Split,
    Merge,
    Ambush,
    Automatic,
    LeaderKills,
    Standstill,
    SyncHang,
    WriteHang,
    ReadHang,
    Replicas,
    MoveAmbush,
    CommitAmbush,
    ClosedPort,
    WrongMtu,
    FailedLookups,
    ExtraAddress,
}

impl Kind {
    /// Each kind, with its name and what it does.
    pub const LIST: &[(Self, &str, &str)] = &[
        (Self::Cut, "cut", "the network falls into two sides"),
        (Self::OneWay, "one-way", "one side hears the other, and is not heard"),
        (Self::Bridge, "bridge", "two halves reach each other only through one node"),
        (Self::Hold, "hold", "messages of one link wait, and come all at once"),
        (Self::Delay, "delay", "messages of some links take long, and overtake each other"),
        (Self::Loss, "loss", "links lose messages"),
        (
            Self::Crash,
            "crash",
            "the power of some nodes fails: what was not synced is lost or torn",
        ),
        (Self::Kill, "kill", "the processes of some nodes are killed"),
        (Self::Blackout, "blackout", "the power of all nodes fails at once"),
        (
            Self::Freeze,
            "freeze",
            "a machine neither sends, receives nor gets anything from its disk",
        ),
        (Self::SlowDisk, "slow-disk", "a disk takes very long"),
        (Self::FullDisk, "full-disk", "a disk is full"),
        (Self::SyncError, "sync-error", "an fsync fails"),
        (Self::WriteError, "write-error", "a write to the log fails"),
        (Self::ReadError, "read-error", "a read of the log fails"),
        (Self::EngineError, "engine-error", "a write or flush of the engine fails"),
        (Self::ClockJump, "clock-jump", "a wall clock jumps"),
        (Self::ClockDrift, "clock-drift", "a wall clock runs too fast or too slow"),
        (
            Self::ClientCrash,
            "client-crash",
            "a machine with clients vanishes, and another takes its place",
        ),
        (Self::SlowClient, "slow-client", "a machine with clients is hard to reach"),
        (Self::Transfer, "transfer", "leaderships are handed to another node"),
        (Self::Pause, "pause", "a process is paused, and finds all its timers expired"),
        (Self::Wipe, "wipe", "a node's disks are replaced by empty ones"),
        (Self::OldCopy, "old-copy", "a node's disks are replaced by an older copy of them"),
        (Self::Rot, "rot", "a bit of the log flips where it is not the end"),
        (Self::Join, "join", "another node joins"),
        (Self::Leave, "leave", "a node is decommissioned"),
        (Self::Dead, "dead", "a node is dead for so long that it is replaced"),
        (Self::Remove, "remove", "a dead node is removed"),
        (
            Self::InterruptedStart,
            "interrupted-start",
            "a process is killed, and the power fails while it starts again",
        ),
        (Self::Stall, "stall", "replicas apply nothing, while their logs and votes go on"),
        (Self::Split, "split", "a partition is split between keys that clients use"),
        (Self::Merge, "merge", "two partitions are merged"),
        (
            Self::Ambush,
            "ambush",
            "a split or a merge, and a fault that waits for one of its log entries",
        ),
        (
            Self::Automatic,
            "automatic",
            "partitions split and merge by themselves, at low limits or on small machines",
        ),
        (
            Self::LeaderKills,
            "leader-kills",
            "the leader of a partition with leases is killed every third of a TTL",
        ),
        (
            Self::Standstill,
            "standstill",
            "some nodes or all of them stand still for longer than a TTL",
        ),
        (Self::SyncHang, "sync-hang", "no fsync of a node returns, while its process goes on"),
        (
            Self::WriteHang,
            "write-hang",
            "no write of a node's engine returns, while its log goes on",
        ),
        (Self::ReadHang, "read-hang", "no read of a node's engine returns"),
        (
            Self::Replicas,
            "replicas",
            "the replication factor of the cluster or of a namespace changes",
        ),
        (
            Self::MoveAmbush,
            "move-ambush",
            "a replica is moved, and a fault waits for the learner or the joint membership",
        ),
        (
            Self::CommitAmbush,
            "commit-ambush",
            "a fault or a split waits for a step of a two-phase commit",
        ),
        (
            Self::ClosedPort,
            "closed-port",
            "a node's port is closed to incoming connections, while its own work",
        ),
        (Self::WrongMtu, "wrong-mtu", "large packets between a node and the others are lost"),
        (Self::FailedLookups, "failed-lookups", "no name resolves"),
        (
            Self::ExtraAddress,
            "extra-address",
            "the names of some nodes gain an address at which nothing answers",
        ),
    ];

    /// All kinds.
    pub fn all() -> impl Iterator<Item = Self> {
        Self::LIST.iter().map(|(kind, _, _)| *kind)
    }

    /// Returns whether this kind of fault adds or removes nodes.
    pub(crate) fn changes_members(self) -> bool {
        self.needs_spares() || matches!(self, Self::Wipe | Self::OldCopy | Self::Rot)
    }

    /// Returns whether this kind of fault takes a node's data away for good.
    pub(crate) fn loses_disks(self) -> bool {
        matches!(self, Self::Wipe | Self::OldCopy | Self::Rot | Self::Remove)
    }

    /// Returns whether this kind of fault makes disk calls hang.
    pub(crate) fn hangs(self) -> bool {
        matches!(self, Self::SyncHang | Self::WriteHang | Self::ReadHang)
    }

    /// Returns whether this kind of fault acts on connections or names.
    pub(crate) fn is_defect(self) -> bool {
        matches!(self, Self::ClosedPort | Self::WrongMtu | Self::FailedLookups | Self::ExtraAddress)
    }

    /// Returns whether this kind of fault splits or merges partitions.
    pub(crate) fn reshapes(self) -> bool {
        matches!(self, Self::Split | Self::Merge | Self::Ambush | Self::Automatic)
    }

    /// Whether the timing of this kind of fault depends on the lease TTL.
    pub(crate) fn aims_at_leases(self) -> bool {
        matches!(self, Self::LeaderKills | Self::Standstill)
    }

    /// Returns whether this kind of fault has an effect only if there are spare machines.
    pub(crate) fn needs_spares(self) -> bool {
        matches!(
            self,
            Self::Join
                | Self::Leave
                | Self::Dead
                | Self::Remove
                | Self::Replicas
                | Self::MoveAmbush
        )
    }

    /// Returns the name used on the command line and in the event log.
    pub fn name(self) -> &'static str {
        Self::LIST.iter().find(|(kind, _, _)| *kind == self).map_or("?", |(_, name, _)| name)
    }

    /// Returns the kind of fault with this name.
    pub fn parse(name: &str) -> Option<Self> {
        Self::LIST.iter().find(|(_, known, _)| *known == name).map(|(kind, _, _)| *kind)
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
