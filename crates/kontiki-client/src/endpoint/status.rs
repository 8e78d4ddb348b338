//! The status of a node and its replicas, for operators: the response of the gRPC call
//! `Cluster.Status` as plain Rust types.

use std::collections::BTreeMap;

use kontiki_proto::convert;
use kontiki_proto::v1;
use kontiki_types::access::AccessStatus;
use kontiki_types::{
    CallError, ClusterId, Descriptor, Incarnation, Level, Lineage, NodeId, NodeInfo, PartitionId,
    Reject, ReplicaId, Version,
};

/// The status of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// The node.
    pub node: NodeInfo,
    /// The id of its cluster.
    pub cluster: ClusterId,
    /// The name of its cluster. Empty if the node's binary is too old to report it.
    pub cluster_name: String,
    /// The version of the node's binary.
    pub version: String,
    /// The time since the node started, in ms.
    pub uptime_ms: u64,
    /// Whether the node is ready to serve: its replicas have caught up at least once since it
    /// started, and none of them has a fault.
    pub ready: bool,
    /// Whether the node has joined the cluster, and has not been restarted since its first ten
    /// minutes. It may be the successor of another member.
    pub is_new: bool,
    /// Whether the node is about to end.
    pub is_stopping: bool,
    /// Its replicas, ordered by partition id.
    pub partitions: Vec<PartitionStatus>,
    /// The size of the Raft log on disk, in bytes.
    pub log_bytes: u64,
    /// The estimated size of the data on disk, in bytes.
    pub data_bytes: u64,
    /// The reason why the whole node has stopped working, if it has.
    pub fault: Option<String>,
    /// The median duration of recent fsyncs of the Raft log, in microseconds, or 0 if there has
    /// been none.
    pub fsync_us: u64,
    /// A moving average of the round-trip time to each other member, in microseconds.
    pub round_trips_us: BTreeMap<NodeId, u64>,
    /// The highest cluster level that the node's binary supports.
    pub known_level: Level,
    /// The current cluster level, as known to this node.
    pub cluster_level: Level,
    /// The earlier starts (incarnations) of a node on this data directory, oldest first, from the
    /// last one that the cluster had registered. Empty if the node's binary does not report them.
    pub earlier_starts: Vec<Incarnation>,
    /// The cluster's replication factor, or 0 if the node does not know it.
    pub replicas: u32,
    /// The state of its encryption and access rules.
    pub access: AccessStatus,
}

impl NodeStatus {
    /// Returns whether the node is running on an outdated copy of its data directory. `known` is
    /// the latest start of the node that the cluster has registered for that directory.
    pub fn is_older_copy_of(&self, known: Incarnation) -> bool {
        let starts = self.earlier_starts.iter().copied().chain([self.node.incarnation]).collect();
        Lineage::from_starts(starts).is_some_and(|lineage| lineage.is_older_copy_of(known))
    }
}

/// The status of one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionStatus {
    /// The partition.
    pub id: PartitionId,
    /// The replica's id in its Raft group.
    pub replica: ReplicaId,
    /// The leader, as known to this replica.
    pub leader: Option<NodeId>,
    /// The Raft term.
    pub term: u64,
    /// The index of the last log entry that the replica has applied.
    pub applied_index: u64,
    /// The index of the last log entry that it knows to be committed.
    pub committed_index: u64,
    /// The index of the last entry in its log.
    pub last_index: u64,
    /// The version of the newest write that it has applied.
    pub clock: Version,
    /// The approximate number of keys, if known.
    pub keys_hint: Option<u64>,
    /// The reason why this replica has stopped, if it has.
    pub fault: Option<String>,
    /// Whether it has stopped because its history differs from that of the majority.
    pub has_diverged: bool,
    /// The partition's descriptor as the replica itself stores it. Present only if the replica
    /// believes that it is the leader.
    pub descriptor: Option<Descriptor>,
    /// The current voters. Present only if a quorum has just confirmed that this replica is the
    /// leader. While replicas are being moved, this list differs from the voters in the descriptor.
    pub voters: Vec<NodeId>,
}

impl From<&NodeStatus> for v1::NodeStatus {
    fn from(status: &NodeStatus) -> Self {
        let trips = status.round_trips_us.iter();
        Self {
            node: Some(convert::node_info_to(&status.node)),
            cluster_id: status.cluster.to_string(),
            cluster_name: status.cluster_name.clone(),
            version: status.version.clone(),
            uptime_ms: status.uptime_ms,
            ready: status.ready,
            is_new: status.is_new,
            is_stopping: status.is_stopping,
            partitions: status.partitions.iter().map(v1::PartitionStatus::from).collect(),
            log_bytes: status.log_bytes,
            data_bytes: status.data_bytes,
            fault: status.fault.clone(),
            fsync_us: status.fsync_us,
            round_trips: trips
                .map(|(node, took_us)| v1::RoundTrip { node_id: node.0, took_us: *took_us })
                .collect(),
            known_level: status.known_level.into(),
            cluster_level: status.cluster_level.into(),
            earlier_starts: status
                .earlier_starts
                .iter()
                .map(|start| v1::Start { starts: start.starts, nonce: start.nonce })
                .collect(),
            replicas: status.replicas,
            access: Some(status.access.clone().into()),
        }
    }
}

impl From<&PartitionStatus> for v1::PartitionStatus {
    fn from(status: &PartitionStatus) -> Self {
        Self {
            partition_id: status.id.0,
            replica_id: status.replica.0,
            leader_node_id: status.leader.map(|node| node.0),
            term: status.term,
            applied_index: status.applied_index,
            committed_index: status.committed_index,
            last_index: status.last_index,
            clock: status.clock.0,
            keys_hint: status.keys_hint,
            fault: status.fault.clone(),
            has_diverged: status.has_diverged,
            descriptor: status.descriptor.as_ref().map(convert::descriptor_to),
            voter_node_ids: status.voters.iter().map(|node| node.0).collect(),
        }
    }
}

impl TryFrom<v1::NodeStatus> for NodeStatus {
    type Error = CallError;

    fn try_from(wire: v1::NodeStatus) -> Result<Self, CallError> {
        let node = wire.node.ok_or_else(|| Reject::invalid("the status has no node id"))?;
        Ok(Self {
            cluster: convert::cluster_id(&wire.cluster_id)?,
            node: convert::node_info(node)?,
            cluster_name: wire.cluster_name,
            version: wire.version,
            uptime_ms: wire.uptime_ms,
            ready: wire.ready,
            is_new: wire.is_new,
            is_stopping: wire.is_stopping,
            partitions: wire.partitions.into_iter().map(PartitionStatus::from).collect(),
            log_bytes: wire.log_bytes,
            data_bytes: wire.data_bytes,
            fault: wire.fault,
            fsync_us: wire.fsync_us,
            round_trips_us: wire
                .round_trips
                .into_iter()
                .map(|trip| (NodeId(trip.node_id), trip.took_us))
                .collect(),
            known_level: wire.known_level.into(),
            cluster_level: wire.cluster_level.into(),
            earlier_starts: wire
                .earlier_starts
                .into_iter()
                .map(|start| Incarnation { starts: start.starts, nonce: start.nonce })
                .collect(),
            replicas: wire.replicas,
            access: wire.access.map(Into::into).unwrap_or_default(),
        })
    }
}

impl From<v1::PartitionStatus> for PartitionStatus {
    fn from(wire: v1::PartitionStatus) -> Self {
        Self {
            id: PartitionId(wire.partition_id),
            replica: ReplicaId(wire.replica_id),
            leader: wire.leader_node_id.map(NodeId),
            term: wire.term,
            applied_index: wire.applied_index,
            committed_index: wire.committed_index,
            last_index: wire.last_index,
            clock: Version(wire.clock),
            keys_hint: wire.keys_hint,
            fault: wire.fault,
            has_diverged: wire.has_diverged,
            descriptor: wire.descriptor.map(convert::descriptor),
            voters: wire.voter_node_ids.into_iter().map(NodeId).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use kontiki_types::KeyRange;

    use super::*;

    #[test]
    fn a_status_survives_the_wire() {
        let status = NodeStatus {
            node: NodeInfo { id: NodeId(3), addr: "127.0.0.1:7601".into(), ..NodeInfo::default() },
            cluster: ClusterId([7; 16]),
            cluster_name: "prod".into(),
            version: "0.1.0".into(),
            uptime_ms: 9,
            ready: true,
            partitions: vec![PartitionStatus {
                id: PartitionId(2),
                replica: ReplicaId(1),
                leader: None,
                term: 4,
                applied_index: 5,
                committed_index: 6,
                last_index: 7,
                clock: Version(8),
                keys_hint: Some(0),
                fault: Some("disk".into()),
                has_diverged: true,
                descriptor: Some(Descriptor::new(
                    PartitionId(2),
                    KeyRange::new("a", "b"),
                    &[NodeId(3)],
                )),
                voters: vec![NodeId(3), NodeId(4)],
            }],
            log_bytes: 10,
            data_bytes: 11,
            fault: None,
            fsync_us: 12,
            round_trips_us: [(NodeId(1), 13), (NodeId(2), 14)].into(),
            known_level: Level(3),
            cluster_level: Level(2),
            earlier_starts: vec![
                Incarnation { starts: 5, nonce: 50 },
                Incarnation { starts: 6, nonce: 60 },
            ],
            replicas: 5,
            is_new: true,
            is_stopping: true,
            access: AccessStatus {
                has_tls: true,
                rules_version: 7,
                rules_age_ms: Some(0),
                ..AccessStatus::default()
            },
        };
        let back = NodeStatus::try_from(v1::NodeStatus::from(&status)).expect("complete");
        assert_eq!(back, status);

        let error = NodeStatus::try_from(v1::NodeStatus::default()).expect_err("has no node id");
        assert!(error.to_string().contains("has no node id"));
    }
}
