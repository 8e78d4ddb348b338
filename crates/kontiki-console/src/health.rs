//! The words and colours for the states of nodes and partitions.

use kontiki_client::NodeState;
pub(crate) use kontiki_client::health::{Health, Partition, ReplicaState};
use kontiki_client::health::{Member, PartitionState};

use crate::layout::Tone;

pub(crate) fn of_node(node: &Member) -> (Tone, &'static str) {
    match &node.status {
        Err(_) => (Tone::Critical, "unreachable"),
        Ok(status) if status.fault.is_some() => (Tone::Critical, "fault"),
        Ok(status) if !status.ready => (Tone::Warning, "not ready"),
        Ok(_) if node.info.state == NodeState::Leaving => (Tone::Note, "leaving"),
        Ok(_) => (Tone::Good, "ready"),
    }
}

pub(crate) fn of_partition(partition: &Partition) -> (Tone, &'static str) {
    match partition.state {
        PartitionState::Healthy => (Tone::Good, "healthy"),
        PartitionState::Moving => (Tone::Note, "moving"),
        PartitionState::UnderReplicated => (Tone::Warning, "under-replicated"),
        PartitionState::NoLeader => (Tone::Critical, "no leader"),
        PartitionState::NoMajority => (Tone::Critical, "no majority"),
        _ => (Tone::Warning, "unknown"),
    }
}
