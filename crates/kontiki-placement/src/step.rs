//! The actions that a plan consists of.

use bytes::Bytes;
use kontiki_types::command::Route;
use kontiki_types::{Descriptor, Epoch, NodeId, PartitionId, Replica, ReplicaId};

/// One placement action. Steps are deliberately small, and the cluster is observed again after each
/// round of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Transfers the leadership of a partition.
    TransferLeader {
        /// The partition.
        partition: PartitionId,
        /// The current leader.
        from: NodeId,
        /// The next leader.
        to: NodeId,
    },
    /// Adds and removes replicas of a partition. See [`crate::change()`] for the semantics.
    ChangeReplicas {
        /// The partition.
        partition: PartitionId,
        /// The `epoch.conf` on which the plan was based. The step is rejected if the descriptor is
        /// newer.
        conf: u64,
        /// Nodes that get a replica.
        add: Vec<NodeId>,
        /// The replicas to remove.
        remove: Vec<ReplicaId>,
    },
    /// Marks a leaving or lost node as gone, once it holds no replicas.
    MarkGone {
        /// The node.
        node: NodeId,
    },
    /// Splits a partition, giving one half to a new partition.
    Split {
        /// The parent.
        partition: PartitionId,
        /// The epoch on which the plan was based.
        epoch: Epoch,
        /// The first internal key of the right half.
        at: Bytes,
        /// Whether the child gets the left half. The planner gives the child the half with less
        /// load.
        child_is_left: bool,
        /// The node that should lead the child.
        first: NodeId,
        /// The reason for the split.
        reason: SplitReason,
    },
    /// Merges a partition with its right neighbour, which must be on the same nodes.
    Merge {
        /// The surviving partition, at the epoch on which the plan was based.
        left: Route,
        /// The absorbed partition, at the epoch on which the plan was based.
        right: Route,
    },
}

impl Step {
    /// Returns whether two planning rounds reached the same decision. Splits are compared only by
    /// partition and epoch, because the split key, and the fields derived from it, drift with the
    /// data and the load.
    pub fn is_same_decision(&self, other: &Self) -> bool {
        match (self, other) {
            (
                Self::Split { partition, epoch, .. },
                Self::Split { partition: other, epoch: other_epoch, .. },
            ) => (partition, epoch) == (other, other_epoch),
            _ => self == other,
        }
    }
}

/// Returns the step that changes the replicas of a partition.
pub(crate) fn step(descriptor: &Descriptor, add: &[NodeId], remove: &[Replica]) -> Step {
    Step::ChangeReplicas {
        partition: descriptor.id,
        conf: descriptor.epoch.conf,
        add: add.to_vec(),
        remove: remove.iter().map(|replica| replica.id).collect(),
    }
}

/// Why the planner splits a partition. [`SplitReason::explain`] is more precise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SplitReason {
    /// The partition holds too much data, or too many leases.
    Size,
    /// Another machine or CPU core can take over part of the partition's load.
    Load,
    /// The partition holds namespaces with different replication factors.
    Namespace,
}
