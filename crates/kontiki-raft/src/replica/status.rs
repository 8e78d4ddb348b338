//! The status of a replica, for status calls, readiness checks and metrics.

use kontiki_types::{NodeId, PartitionId, ReplicaId, Version};

/// The current status of one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupStatus {
    /// The partition.
    pub partition: PartitionId,
    /// This replica.
    pub replica: ReplicaId,
    /// The current term.
    pub term: u64,
    /// The leader's node, as far as this replica knows.
    pub leader: Option<NodeId>,
    /// Whether this replica is the leader of the current term according to its own Raft core.
    /// `leader` is updated a moment later.
    pub leads: bool,
    /// The next index to apply.
    pub applied_next: u64,
    /// One past the last index known to be committed.
    pub committed_next: u64,
    /// One past the last index in this replica's log.
    pub last_next: u64,
    /// One past the last index of the latest snapshot that openraft knows of.
    pub snapshot_next: u64,
    /// One past the last purged index: the first index that may be in the log.
    pub purged_next: u64,
    /// The version of the newest write applied here.
    pub clock: Version,
    /// The nodes of the voters.
    pub voters: Vec<NodeId>,
    /// On the leader: the nodes that have the leader's whole log.
    pub caught_up: Vec<NodeId>,
    /// On the leader: the nodes whose replicas have lost acknowledged entries, each with the
    /// evidence. Such a node is running on an older copy of its data directory. It gets no entries
    /// from this leader until it is replaced.
    pub reverted: Vec<(NodeId, String)>,
    /// Why the replica has stopped, if it has.
    pub fault: Option<String>,
}
