//! Conditional writes to the system partition, by its leader: a decision is written only if what it was based on still
//! holds.

use kontiki_raft::Group;
use kontiki_storage::system;
use kontiki_types::{Bytes, CallError, Condition, Descriptor, NodeInfo, Op, PartitionId, Reject, Retry, Write};

use crate::state::this_node::ThisNode;

/// This node's replica of a partition, if it leads.
pub(crate) fn leading(this: &ThisNode, partition: PartitionId) -> Result<Group, CallError> {
    let group = this.replica(partition).ok_or(Retry::UnknownPartition { partition })?;
    if !group.is_leader() {
        return Err(Retry::NotLeader { partition, leader: group.leader() }.into());
    }
    Ok(group)
}

/// Writes if all conditions hold. `false`: one of them does not, and nothing was written.
pub(crate) async fn write_if(system: &Group, conditions: Vec<Condition<Bytes>>, ops: Vec<Op<Bytes>>) -> Result<bool, CallError> {
    let write = Write { epoch: system.descriptor().epoch, request: None, conditions, ops };
    match system.write(write).await {
        Ok(_) => Ok(true),
        Err(CallError::Reject(Reject::ConditionFailed { .. })) => Ok(false),
        Err(error) => Err(error),
    }
}

/// As [`write_if`], for callers that retry if something has changed.
pub(crate) async fn write(system: &Group, conditions: Vec<Condition<Bytes>>, ops: Vec<Op<Bytes>>) -> Result<(), CallError> {
    if write_if(system, conditions, ops).await? {
        return Ok(());
    }
    Err(CallError::unavailable("the nodes or rules of the cluster have changed meanwhile; ask again"))
}

/// Sets the entry of a node.
pub(crate) fn put_node(node: &NodeInfo) -> Op<Bytes> {
    Op::Put { key: system::node_key(node.id), value: system::encode_node(node) }
}

/// Demands that a node's entry is still this.
pub(crate) fn node_is(node: &NodeInfo) -> Condition<Bytes> {
    Condition::ValueIs { key: system::node_key(node.id), value: system::encode_node(node) }
}

/// Sets the map's copy of a descriptor.
pub(crate) fn put_descriptor(descriptor: &Descriptor) -> Op<Bytes> {
    Op::Put { key: system::map_key(descriptor.id), value: system::encode_descriptor(descriptor) }
}

/// Demands that the map's copy of a descriptor is still this.
pub(crate) fn descriptor_is(descriptor: &Descriptor) -> Condition<Bytes> {
    Condition::ValueIs { key: system::map_key(descriptor.id), value: system::encode_descriptor(descriptor) }
}
