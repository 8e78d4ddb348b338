//! Conditional writes to the system partition, made by its leader. A decision is written only if
//! the state that it was based on still holds.

use std::time::Duration;

use kontiki_raft::Group;
use kontiki_storage::system;
use kontiki_types::{
    Bytes, CallError, Condition, Descriptor, NodeInfo, Op, PartitionId, Read, ReadLevel, Reject,
    Retry, Write,
};

use crate::state::Replicas;
use crate::state::this_node::ThisNode;

/// How long the leader waits for a quorum to confirm its leadership.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the system partition's group, after confirming that this node leads it and has the
/// latest rules.
pub(crate) async fn newest(this: &ThisNode) -> Result<Group, CallError> {
    let system = leading(&this.replicas, PartitionId::SYSTEM)?;
    system.read(&ReadLevel::Linearizable, &Read::Clock, CONFIRM_TIMEOUT).await?;
    this.system.read(&system).await?;
    Ok(system)
}

/// Returns this node's replica of a partition if it is the leader.
pub(crate) fn leading(replicas: &Replicas, partition: PartitionId) -> Result<Group, CallError> {
    let group = replicas.get(partition).ok_or(Retry::UnknownPartition { partition })?;
    if !group.is_leader() {
        return Err(Retry::NotLeader { partition, leader: group.leader() }.into());
    }
    Ok(group)
}

/// Writes if all conditions hold. Returns `false`, with nothing written, if one does not.
pub(crate) async fn write_if(
    system: &Group,
    conditions: Vec<Condition<Bytes>>,
    ops: Vec<Op<Bytes>>,
) -> Result<bool, CallError> {
    let write = Write { epoch: system.descriptor().epoch, request: None, conditions, ops };
    match system.write(write).await {
        Ok(_) => Ok(true),
        Err(CallError::Reject(Reject::ConditionFailed { .. })) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Like [`write_if`], but a failed condition is a transient error, so that the caller retries.
pub(crate) async fn write(
    system: &Group,
    conditions: Vec<Condition<Bytes>>,
    ops: Vec<Op<Bytes>>,
) -> Result<(), CallError> {
    if write_if(system, conditions, ops).await? {
        return Ok(());
    }
    Err(conflict())
}

/// Returns the transient error of a write that has lost to a concurrent one.
pub(crate) fn conflict() -> CallError {
    CallError::unavailable("the nodes or rules of the cluster have changed meanwhile; ask again")
}

pub(crate) fn put_node(node: &NodeInfo) -> Op<Bytes> {
    Op::Put { key: system::node_key(node.id), value: system::encode_node(node) }
}

/// Returns the condition that a node's entry still equals `node`.
pub(crate) fn node_is(node: &NodeInfo) -> Condition<Bytes> {
    Condition::ValueIs { key: system::node_key(node.id), value: system::encode_node(node) }
}

/// Sets the map's copy of a descriptor.
pub(crate) fn put_descriptor(descriptor: &Descriptor) -> Op<Bytes> {
    Op::Put { key: system::map_key(descriptor.id), value: system::encode_descriptor(descriptor) }
}

/// Returns the condition that the map's copy of a descriptor still equals `descriptor`.
pub(crate) fn descriptor_is(descriptor: &Descriptor) -> Condition<Bytes> {
    Condition::ValueIs {
        key: system::map_key(descriptor.id),
        value: system::encode_descriptor(descriptor),
    }
}
