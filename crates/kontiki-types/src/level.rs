//! The cluster level is the cluster's version: the newest set of commands and formats that every node has announced support
//! for. No node proposes, sends or stores anything newer. A cluster can therefore be upgraded node by node while it serves,
//! and each node can be rolled back to the old program until the level rises.
//!
//! ```text
//!   each node ── "my program knows 3" ──> leader of the system partition ── the lowest of all members ──> its key `level`
//!                                                                                                         │ with the map
//!   proposer, transport, storage ── ClusterLevel::allows(2)? one atomic load <── raised on each node <────┘
//! ```
//!
//! The level rises automatically once all members have announced the next level in the same round of polling. While a member is
//! down, the level cannot rise unless that member is removed. The level never falls. After the level has risen, the other nodes
//! reject a node that runs an older program, with an error that names the node.
//!
//! # How a feature adds a level
//!
//! 1. Add a constant below, one higher than the last, and set [`Level::NEWEST`] to it. Its comment lists what the level
//!    introduces.
//! 2. Return it from `level()` for the new variant of [`Command`](crate::Command), [`Op`](crate::Op) or
//!    [`Condition`](crate::Condition). The proposer rejects commands that the cluster level does not allow yet, and callers retry
//!    until the level rises or they time out.
//! 3. Check [`ClusterLevel::allows`] before sending or writing anything else that is new to other nodes or older programs,
//!    such as a kind of message, a field that must not be ignored, a key of the system partition or a file. A changed
//!    format takes the level's number as its format number.
//! 4. Readers accept both the old and the new format forever. They do not check the level, because the bytes state their
//!    format.
//!
//! **Invariant:** applying a command never depends on the level. Nodes learn of a new level at different times, and
//! replicas must stay identical.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use serde::{Deserialize, Serialize};

/// A set of commands and formats. Each level includes all lower ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[doc(alias = "cluster_version")]
pub struct Level(pub u8);

impl Level {
    /// The commands and formats of the first release (commit d5c9ecd), which does not announce levels.
    pub const FIRST: Self = Self(1);
    /// Nodes announce the level that they support, and a data directory records the level at which it was used.
    pub const STATED: Self = Self(2);

    /// Users, grants and the audit log in the system partition, the file `ACCESS`, and calls on behalf of another caller.
    pub const ACCESS: Self = Self(3);
    /// Messages between nodes that batch the log appends, or the leadership checks, of many Raft groups; the file `MEMBERS`.
    pub const BATCHED: Self = Self(4);
    /// Transactions: `Command::Steps`, conditions on key ranges, conditions that compare versions, and the records of locks and
    /// commit decisions.
    pub const TRANSACTIONS: Self = Self(5);
    /// Splits and merges: `Command::Reshape`, the records of a partition that is frozen for a merge and of the state inherited in
    /// a split or merge, and the system keys for settings, split keys and the next partition id.
    pub const SPLITS: Self = Self(6);
    /// Watches and leases: their services, `Command::Led`, operations with a TTL or a lease, flags in rows, and the records
    /// of the lease clock, leases, leased keys and keys with a TTL.
    pub const LEASES: Self = Self(7);
    /// Namespaces: their gRPC service, the namespace fields in requests and grants, their system keys, their part of the file
    /// `ACCESS`, and splits at namespace boundaries.
    pub const NAMESPACES: Self = Self(8);
    /// Pinned (etcd-compatible) namespaces: their gRPC service, `Step::Pinned`, `Reshape::Pin`, and the records of etcd's
    /// key-value pairs, revision history and members.
    pub const PINNED: Self = Self(9);
    /// Sessions that are valid in all partitions, leases that are checked across partitions, the purge of a deleted namespace's
    /// leases, and the record of the former names of pinned (etcd-compatible) namespaces.
    pub const HARDENING: Self = Self(10);
    /// Paginated range deletes across partitions, and records of the version at which a lease was granted or a namespace took
    /// over another namespace's name.
    pub const CATCH_UP: Self = Self(11);
    /// Atomic adds, puts that keep a key's TTL or lease, and the call that reads a key's remaining TTL.
    pub const COUNTERS: Self = Self(12);
    /// Adaptive split limits, which change the meaning of `auto` so that a partition is split only where that helps. Also the
    /// system keys that record why each partition boundary exists, and the message with which followers request a read index.
    pub const FEW_PARTITIONS: Self = Self(13);
    /// Replica checks: `Command::Check`, the record of their progress, their gRPC calls, and the engine's file `RESET`.
    pub const REPLICA_CHECKS: Self = Self(14);
    /// Changes of the replication factor and readmission: their gRPC calls and system keys, and the file `READMITTED`.
    pub const MEMBERSHIP: Self = Self(15);
    /// Limits of pinned (etcd-compatible) namespaces: transactions and import steps beyond the default limits, the larger log
    /// entries and messages that carry them, and the quota `total_bytes`.
    pub const ETCD_LIMITS: Self = Self(16);
    /// etcd's passwords and roles: their gRPC calls, their system keys, and their part of the file `ACCESS`.
    pub const LOGINS: Self = Self(16);
    /// Higher limits on the operations and conditions of one write, and `Command::Raised`.
    pub const WRITE_LIMITS: Self = Self(17);
    /// The authority of a token's key, in its user's record, in the file `ACCESS` and in backups.
    pub const TOKEN_AUTHORITIES: Self = Self(18);
    /// Backups that hold the time that a key has left. Older programs take it for a difference from the key's full TTL.
    pub const REMAINING_TTLS: Self = Self(18);
    /// Every leader rejects a write whose range delete would stop early, so a transaction need not add a condition to that end.
    pub const WHOLE_BATCHES: Self = Self(18);
    /// `Command::Strict`, in which a put that keeps a TTL fails for an absent key.
    pub const KEPT_TTLS: Self = Self(18);
    /// Checks that replace a diverged replica only if their request says so. An older leader ignores that field.
    pub const KEEPING_CHECKS: Self = Self(18);
    /// The operation that gives a key a new TTL without its value.
    pub const TOUCH: Self = Self(18);
    /// Backups that hold the replication factors and the split limits.
    pub const SAVED_SETTINGS: Self = Self(18);
    /// The newest level that this program supports.
    pub const NEWEST: Self = Self(18);
}

/// A node that announces no level supports only the first level.
impl Default for Level {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// Converts from the wire format, where a missing field is 0.
impl From<u32> for Level {
    fn from(wire: u32) -> Self {
        Self(u8::try_from(wire).unwrap_or(u8::MAX)).max(Self::FIRST)
    }
}

impl From<Level> for u32 {
    fn from(level: Level) -> Self {
        level.0.into()
    }
}

/// One node's view of the cluster level, which may temporarily lag behind the real level. Cheap to clone, and all clones
/// share the value.
#[derive(Clone, Debug)]
pub struct ClusterLevel {
    now: Arc<AtomicU8>,
    known: Level,
}

impl ClusterLevel {
    /// Creates the initial value for a node whose data directory was used at level `now`, and whose program supports level
    /// `known`.
    pub fn new(now: Level, known: Level) -> Self {
        Self { now: Arc::new(AtomicU8::new(now.0)), known }
    }

    /// The level that the cluster has reached.
    pub fn now(&self) -> Level {
        // Acquire: a thread that sees the level also sees all writes made before it was raised.
        Level(self.now.load(Ordering::Acquire))
    }

    /// The level that this node's program supports and announces.
    pub fn known(&self) -> Level {
        self.known
    }

    /// Whether this node may propose, send and store the commands and formats that `level` introduced.
    pub fn allows(&self, level: Level) -> bool {
        level <= self.now()
    }

    /// Raises this node's copy of the level to `to`, which the cluster must have reached. A lower `to` has no effect.
    pub fn raise(&self, to: Level) {
        self.now.fetch_max(to.0, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_only_rises_and_all_clones_see_it() {
        let level = ClusterLevel::new(Level::FIRST, Level(3));
        let other = level.clone();
        assert!(other.allows(Level(1)) && !other.allows(Level(2)));
        let refused = other.check(Level(2)).expect_err("not yet").to_string();
        assert!(refused.contains("needs cluster level 2, and the cluster is at 1"), "{refused}");
        level.raise(Level(3));
        level.raise(Level(2));
        assert_eq!(other.now(), Level(3));
        other.check(Level(3)).expect("it is reached");
    }

    #[test]
    fn who_says_nothing_knows_the_first_and_numbers_are_not_cut() {
        assert_eq!([0, 1, 2, 255, 256, u32::MAX].map(Level::from), [1, 1, 2, 255, 255, 255].map(Level));
        assert_eq!(u32::from(Level(7)), 7);
    }
}
