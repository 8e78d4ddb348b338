//! Sends a `ClusterChange` as a gRPC call.

use std::time::Duration;

use kontiki_proto::{convert, v1};
use tonic::Status;

use super::Remote;
use crate::endpoint::cluster_change::{ClusterChange, Join};

type ClusterClient = v1::cluster_client::ClusterClient<tonic::transport::Channel>;

/// Sends a change over gRPC to a node of the intended cluster. Only a join returns a value.
pub(super) async fn send(
    asked: Remote,
    mut cluster: ClusterClient,
    change: ClusterChange,
    local_only: bool,
    timeout: Duration,
) -> Result<Option<v1::JoinResponse>, Status> {
    match change {
        ClusterChange::Join(Join { addr, store, zone, cluster_name, former, level }) => {
            let store_id = convert::store_id_text(Some(store));
            let former_node_id = former.map(|node| node.0);
            let message = v1::JoinRequest {
                addr,
                store_id,
                zone,
                cluster_name,
                former_node_id,
                local_only,
                known_level: level.into(),
            };
            cluster
                .join(asked.request(message, timeout))
                .await
                .map(|response| Some(response.into_inner()))
        }
        ClusterChange::Replicas { partition, conf, add, remove } => {
            let message = v1::ChangeReplicasRequest {
                partition_id: partition.0,
                conf,
                add_node_ids: add.into_iter().map(|node| node.0).collect(),
                remove_replica_ids: remove.into_iter().map(|replica| replica.0).collect(),
                local_only,
            };
            cluster.change_replicas(asked.request(message, timeout)).await.map(|_| None)
        }
        ClusterChange::Decommission(node) => {
            let message = v1::DecommissionRequest { node_id: node.0, local_only };
            cluster.decommission(asked.request(message, timeout)).await.map(|_| None)
        }
        ClusterChange::Remove { node, force } => {
            let message = v1::RemoveNodeRequest { node_id: node.0, local_only, force };
            cluster.remove_node(asked.request(message, timeout)).await.map(|_| None)
        }
    }
}
