//! Changes of a cluster's membership and replica placement. Each change is made by the leader of
//! the responsible partition, and is idempotent.

use kontiki_proto::{convert, v1};
use kontiki_types::{
    CallError, ClusterId, Level, NodeId, NodeInfo, PartitionId, ReplicaId, StoreId,
};

/// A change of the cluster's membership or replica placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterChange {
    /// Adds a node.
    Join(Join),
    /// Moves replicas of one partition.
    Replicas {
        /// The partition.
        partition: PartitionId,
        /// The partition's membership epoch (`epoch.conf` in its descriptor) as the caller last saw
        /// it, or 0 to accept any epoch.
        conf: u64,
        /// The nodes on which to add a replica.
        add: Vec<NodeId>,
        /// The replicas to remove.
        remove: Vec<ReplicaId>,
    },
    /// Moves all replicas off a node, so that it can be shut down.
    Decommission(NodeId),
    /// Removes a node that is permanently lost.
    Remove {
        /// The node.
        node: NodeId,
        /// Whether to remove the node even if it still responds.
        force: bool,
    },
}

/// A node's request to join a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Join {
    /// The address at which it will serve: `host:port`.
    pub addr: String,
    /// The id of its data directory.
    pub store: StoreId,
    /// Its failure domain, or empty if it has none.
    pub zone: String,
    /// The name of the cluster that it joins.
    pub cluster_name: String,
    /// Its previous node id, if it is rejoining after losing its disk.
    pub former: Option<NodeId>,
    /// The highest cluster level that its binary supports.
    pub level: Level,
}

/// The response to a join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joined {
    /// The id of the cluster.
    pub cluster: ClusterId,
    /// The name of the cluster.
    pub cluster_name: String,
    /// The new node's id.
    pub node: NodeId,
    /// The nodes of the cluster, including the new one.
    pub nodes: Vec<NodeInfo>,
}

impl ClusterChange {
    /// Returns the partition whose leader is responsible for this change.
    pub fn partition(&self) -> PartitionId {
        match self {
            Self::Replicas { partition, .. } => *partition,
            Self::Join(_) | Self::Decommission(_) | Self::Remove { .. } => PartitionId::SYSTEM,
        }
    }
}

impl TryFrom<v1::JoinResponse> for Joined {
    type Error = CallError;

    fn try_from(wire: v1::JoinResponse) -> Result<Self, CallError> {
        Ok(Self {
            cluster: convert::cluster_id(&wire.cluster_id)?,
            cluster_name: wire.cluster_name,
            node: NodeId(wire.node_id),
            nodes: wire.nodes.into_iter().map(convert::node_info).collect::<Result<_, _>>()?,
        })
    }
}

impl From<Joined> for v1::JoinResponse {
    fn from(joined: Joined) -> Self {
        Self {
            cluster_id: joined.cluster.to_string(),
            node_id: joined.node.0,
            cluster_name: joined.cluster_name,
            nodes: joined.nodes.iter().map(convert::node_info_to).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_new_node_is_told_survives_the_wire() {
        let joined = Joined {
            cluster: ClusterId([3; 16]),
            cluster_name: "name".to_owned(),
            node: NodeId(4),
            nodes: vec![NodeInfo { id: NodeId(4), zone: "a".to_owned(), ..NodeInfo::default() }],
        };
        assert_eq!(
            Joined::try_from(v1::JoinResponse::from(joined.clone())).expect("complete"),
            joined
        );
        assert!(Joined::try_from(v1::JoinResponse::default()).is_err());
    }
}
