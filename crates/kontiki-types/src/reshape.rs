//! The commands for splits and merges, which change the ranges of partitions.
//! `docs/internals/design/partitions.md` describes the protocol. Keys are internal keys.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::key::{self, NAMESPACE_PREFIX_BYTES};
use crate::lease::LeaseId;
use crate::partition::Route;
use crate::{ClockKind, Descriptor, Epoch, KeyRange, NamespaceId, NodeId, PartitionId, Reject};

/// A command that performs or prepares a split or merge. Each carries the epoch (both membership
/// and range) on which the decision was based.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reshape {
    /// Gives one half of the range to a new partition. The reply is `Reply::Split`.
    Split {
        /// The split key and other parameters.
        split: Split,
        /// The position at which the Raft log of the new partition (the child) begins. Opaque to
        /// the storage layer.
        position: Bytes,
        /// The child's Raft membership. Opaque to storage.
        membership: Bytes,
    },
    /// Freezes the right partition of a merge, so that it serves no reads and accepts no command
    /// except `Unseal`. Rejected while transactions hold locks in the partition. The reply is
    /// `Reply::Sealed`.
    Seal {
        /// The right partition's epoch.
        epoch: Epoch,
        /// The left partition, and the only epoch at which it may absorb the right partition.
        into: Route,
    },
    /// Cancels a merge by unfreezing the right partition. May be proposed only after the left
    /// partition has moved past the epoch named in the seal without absorbing the right partition.
    /// The reply is `Reply::Descriptor`.
    Unseal {
        /// The seal (the record of the freeze) to remove. A later seal is not affected.
        seal: Seal,
    },
    /// Completes a merge, in which the left partition takes over the range and the state of its
    /// right neighbour. May be proposed only when the neighbour's seal is durable on all nodes of
    /// both partitions. The reply is `Reply::Descriptor`.
    Absorb {
        /// The right partition.
        right: PartitionId,
        /// The seal that froze the right partition.
        seal: Seal,
    },
    /// Like `Split`, but the child becomes the partition of a pinned (etcd-compatible) namespace.
    /// It gets one whole namespace that was never written, and its versions count changes, as
    /// etcd's revisions do.
    Pin {
        /// The split key and other parameters.
        split: Split,
        /// As in `Split`.
        position: Bytes,
        /// As in `Split`.
        membership: Bytes,
    },
}

/// The decision to split a partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Split {
    /// The parent's epoch.
    pub epoch: Epoch,
    /// The first key of the right half.
    pub at: Bytes,
    /// Whether the child gets the left half. The parent keeps the other half, and keeps its leader.
    pub child_is_left: bool,
    /// The child's id, which must never have been used.
    pub child: PartitionId,
    /// The node that campaigns first for the child's leadership.
    pub first: NodeId,
}

/// The record that a partition is frozen, waiting to be merged into its left neighbour.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seal {
    /// The left partition, and the only epoch at which it may absorb this partition.
    pub into: Route,
    /// The index of the log entry that sealed the partition.
    pub index: u64,
}

/// Whether an operator wants to add or remove the partition boundary at a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bound {
    /// A split.
    Add,
    /// A merge.
    Remove,
}

/// The outcome of a split or merge that an operator requested.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[doc(alias = "split", alias = "merge")]
pub struct Reshaped {
    /// Whether this call changed the boundaries. If not, they were already as requested, possibly
    /// because the cluster completed an attempt that had timed out.
    pub changed: bool,
    /// After a split, the partitions on both sides of the key, in key order. After a merge, the
    /// partition that holds the key.
    pub partitions: Vec<Descriptor>,
    /// The partition that this call's merge removed.
    pub gone: Option<PartitionId>,
}

impl Reshaped {
    /// Creates an outcome in which no partition was removed.
    pub fn new(changed: bool, partitions: Vec<Descriptor>) -> Self {
        Self { changed, partitions, gone: None }
    }
}

/// A request to one replica, usually a step of a split or merge that the leader of the system
/// partition sends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReshapeStep {
    /// On the leader: proposes [`Reshape::Split`].
    Split(Split),
    /// On the leader: proposes one of the commands that make up a merge.
    Propose(Reshape),
    /// On the leader: increments the range epoch if the partition's epoch equals the given one. A
    /// delayed `Absorb` (merge) for the old epoch then fails.
    Fence(Epoch),
    /// On any replica: waits until the replica has state at this range epoch and, if `seal` is
    /// given, is frozen by that seal. Then flushes the node's storage engine to disk.
    Flush {
        /// The target node.
        node: NodeId,
        /// The range epoch to wait for.
        bounds: u64,
        /// The seal by which the replica must be frozen, if any.
        seal: Option<Seal>,
    },
    /// On the leader: proposes [`Reshape::Pin`].
    Pin(Split),
    /// Sent by a follower to its leader to compare their lease clocks. The reply is `Reply::None`
    /// if they agree, and an empty `Reply::Steps` if the follower should ask again.
    CompareTime {
        /// The index of a log entry that the follower had applied before it read its lease clock.
        applied_index: u64,
        /// The follower's lease clock, in ms.
        led_ms: u64,
    },
    /// Requests the versions at which these leases were granted. A partition that holds keys of the
    /// leases sends this request to any replica of the partition that holds their home keys. The
    /// reply is `StepReply::GrantVersions`.
    GrantVersions {
        /// The lease ids and home keys.
        leases: Vec<(LeaseId, Bytes)>,
    },
}

impl Split {
    /// Returns the descriptors of the parent and the child after the split, or the reason why the
    /// split is invalid.
    pub fn halves(&self, of: &Descriptor) -> Result<(Descriptor, Descriptor), Reject> {
        check_may_reshape(of, self.epoch)?;
        if self.at.len() < NAMESPACE_PREFIX_BYTES
            || self.at == of.range.start
            || !of.range.contains(&self.at)
        {
            let at = key::display_internal(&self.at);
            return Err(Reject::invalid(format!(
                "`{at}` is not a key inside {} {}; split at one that is",
                of.id, of.range
            )));
        }
        if self.child <= of.id {
            return Err(Reject::invalid(format!(
                "the child of {} needs a new id, and {} is not new",
                of.id, self.child
            )));
        }
        let left = KeyRange::new(of.range.start.clone(), self.at.clone());
        let right = KeyRange::new(self.at.clone(), of.range.end.clone());
        let (kept, given) = if self.child_is_left { (right, left) } else { (left, right) };
        let parent = Descriptor {
            range: kept,
            epoch: Epoch { bounds: of.epoch.bounds + 1, ..of.epoch },
            ..of.clone()
        };
        let mut child = Descriptor { id: self.child, range: given, ..parent.clone() };
        child.replicas.sort_by_key(|replica| replica.node != self.first);
        Ok((parent, child))
    }

    /// Like [`Split::halves`], for [`Reshape::Pin`].
    pub fn pinned_halves(&self, of: &Descriptor) -> Result<(Descriptor, Descriptor), Reject> {
        let (parent, child) = self.halves(of)?;
        let namespace = key::namespace_of(&child.range.start);
        if namespace <= NamespaceId::DEFAULT || child.range != KeyRange::namespace(namespace) {
            return Err(Reject::invalid(format!(
                "a pinned partition holds one created namespace, and {} is not one",
                child.range
            )));
        }
        Ok((parent, Descriptor { clock: ClockKind::Counter, ..child }))
    }
}

/// Checks the preconditions that splits and merges have in common.
pub fn check_may_reshape(descriptor: &Descriptor, epoch: Epoch) -> Result<(), Reject> {
    let id = descriptor.id;
    if descriptor.epoch != epoch {
        return Err(Reject::StaleEpoch { partition: id, descriptors: vec![descriptor.clone()] });
    }
    if id == PartitionId::SYSTEM || descriptor.clock == ClockKind::Counter {
        return Err(Reject::invalid(format!(
            "{id} keeps its bounds: it is the system partition, or holds a pinned namespace"
        )));
    }
    if descriptor.is_changing() {
        return Err(Reject::invalid(format!("{id} is moving a replica; ask again in a moment")));
    }
    Ok(())
}

/// Returns the descriptor of the left partition after it has absorbed the right partition.
pub fn merged(left: &Descriptor, right: &Descriptor) -> Descriptor {
    let range = KeyRange::new(left.range.start.clone(), right.range.end.clone());
    let bounds = left.epoch.bounds.max(right.epoch.bounds) + 1;
    Descriptor { range, epoch: Epoch { bounds, ..left.epoch }, ..left.clone() }
}
