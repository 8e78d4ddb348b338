//! `kontiki.v1.Cluster`: the map, the status of nodes, and administrative changes.

use kontiki_client::rpc::request::{
    ChangeCluster, GetReplication, ListReadmissions, Readmit, SetReplicas, TransferLeader,
};
use kontiki_client::rpc::{ClusterChange, EndpointExt as _, Join};
use kontiki_proto::v1::cluster_server::Cluster;
use kontiki_proto::{CLUSTER_METADATA, convert, v1};
use kontiki_types::{NodeId, PartitionId, Reject, ReplicaId};
use tonic::{Request, Response, Status};

use super::implement::implement;
use super::{NodeService, administering, client_failed, counted, failed, origin};
use crate::state::status;

impl NodeService {
    async fn transfer(
        &self,
        request: Request<v1::TransferLeaderRequest>,
    ) -> Result<v1::TransferLeaderResponse, Status> {
        let (local, time, v1::TransferLeaderRequest { partition_id, to_node_id, local_only }) =
            self.open(request);
        let partition = PartitionId(partition_id);
        let to = NodeId(to_node_id);
        if local_only {
            local.send(TransferLeader { partition, to }, time).await.map_err(failed)?;
        } else {
            let done =
                administering(&self.client, &local, time).transfer_leader(partition, to).await;
            done.map_err(client_failed)?;
        }
        Ok(v1::TransferLeaderResponse {})
    }

    async fn take_in(&self, request: Request<v1::JoinRequest>) -> Result<v1::JoinResponse, Status> {
        let (local, time, message) = self.open(request);
        let v1::JoinRequest {
            addr,
            store_id,
            zone,
            cluster_name,
            former_node_id,
            local_only,
            known_level,
        } = message;
        let store = convert::store_id(&store_id).map_err(failed)?;
        let store = store.ok_or_else(|| {
            failed(Reject::invalid(
                "store_id is not set; a node joins with its data directory's id",
            ))
        })?;
        let addr = kontiki_types::address::without_url(&addr).to_owned();
        if addr.is_empty() {
            return Err(failed(Reject::invalid(
                "addr is not set; give the address that the node will serve at, as host:port",
            )));
        }
        // A member that has moved may be needed for the quorum that records its address.
        self.local.this().map.note_announced(store, &addr);
        let join = Join {
            addr,
            store,
            zone,
            cluster_name,
            former: former_node_id.map(NodeId),
            level: known_level.into(),
        };
        let change = ClusterChange::Join(join);
        let joined = self.ask(&local, ChangeCluster { change }, local_only, time).await?;
        let joined =
            joined.ok_or_else(|| Status::internal("the response to a join has no node id"))?;
        Ok(joined.into())
    }
}

implement!(
    #[async_trait]
    impl Cluster for NodeService {
        async fn status(
            &self,
            _: Request<v1::StatusRequest>,
        ) -> Result<Response<v1::StatusResponse>, Status> {
            let status = status::now(self.local.this());
            counted(
                &self.local,
                "Cluster/Status",
                Ok(v1::StatusResponse { status: Some((&status).into()) }),
            )
        }

        async fn nodes(
            &self,
            _: Request<v1::NodesRequest>,
        ) -> Result<Response<v1::NodesResponse>, Status> {
            let map = self.local.this().standing.verified_map().await.map_err(failed);
            let response = map.map(|map| v1::NodesResponse {
                nodes: map.nodes.iter().map(convert::node_info_to).collect(),
            });
            counted(&self.local, "Cluster/Nodes", response)
        }

        async fn partitions(
            &self,
            request: Request<v1::PartitionsRequest>,
        ) -> Result<Response<v1::PartitionsResponse>, Status> {
            let map = match self.local.this().standing.verified_map().await {
                Ok(map) => self.local.this().authorizer.map_for(&origin(request.extensions()), map),
                Err(error) => {
                    return counted(&self.local, "Cluster/Partitions", Err(failed(error)));
                }
            };
            let mut response = Response::new(convert::partitions_response(
                &map,
                &self.local.this().replicas.leaders(),
            ));
            // Omit the cluster id while it is provisional, because a client keeps the first id that
            // it receives.
            if !self.local.this().own.is_id_provisional()
                && let Ok(cluster) = self.local.this().own.identity().cluster.to_string().parse()
            {
                response.metadata_mut().insert(CLUSTER_METADATA, cluster);
            }
            let result = Ok(response);
            self.local.this().metrics.grpc("Cluster/Partitions", &result);
            result
        }

        async fn transfer_leader(
            &self,
            request: Request<v1::TransferLeaderRequest>,
        ) -> Result<Response<v1::TransferLeaderResponse>, Status> {
            counted(&self.local, "Cluster/TransferLeader", self.transfer(request).await)
        }

        async fn join(
            &self,
            request: Request<v1::JoinRequest>,
        ) -> Result<Response<v1::JoinResponse>, Status> {
            counted(&self.local, "Cluster/Join", self.take_in(request).await)
        }

        async fn change_replicas(
            &self,
            request: Request<v1::ChangeReplicasRequest>,
        ) -> Result<Response<v1::ChangeReplicasResponse>, Status> {
            let (local, time, message) = self.open(request);
            let v1::ChangeReplicasRequest {
                partition_id,
                conf,
                add_node_ids,
                remove_replica_ids,
                local_only,
            } = message;
            let change = ClusterChange::Replicas {
                partition: PartitionId(partition_id),
                conf,
                add: add_node_ids.into_iter().map(NodeId).collect(),
                remove: remove_replica_ids.into_iter().map(ReplicaId).collect(),
            };
            let done = self.ask(&local, ChangeCluster { change }, local_only, time).await;
            counted(
                &self.local,
                "Cluster/ChangeReplicas",
                done.map(|_| v1::ChangeReplicasResponse {}),
            )
        }

        async fn decommission(
            &self,
            request: Request<v1::DecommissionRequest>,
        ) -> Result<Response<v1::DecommissionResponse>, Status> {
            let (local, time, v1::DecommissionRequest { node_id, local_only }) = self.open(request);
            let change = ClusterChange::Decommission(NodeId(node_id));
            let done = self.ask(&local, ChangeCluster { change }, local_only, time).await;
            counted(&self.local, "Cluster/Decommission", done.map(|_| v1::DecommissionResponse {}))
        }

        async fn remove_node(
            &self,
            request: Request<v1::RemoveNodeRequest>,
        ) -> Result<Response<v1::RemoveNodeResponse>, Status> {
            let (local, time, v1::RemoveNodeRequest { node_id, local_only, force }) =
                self.open(request);
            let change = ClusterChange::Remove { node: NodeId(node_id), force };
            let done = self.ask(&local, ChangeCluster { change }, local_only, time).await;
            counted(&self.local, "Cluster/RemoveNode", done.map(|_| v1::RemoveNodeResponse {}))
        }

        async fn readmit(
            &self,
            request: Request<v1::ReadmitRequest>,
        ) -> Result<Response<v1::ReadmitResponse>, Status> {
            let (local, time, v1::ReadmitRequest { addr, local_only }) = self.open(request);
            let done = self.ask(&local, Readmit { addr }, local_only, time).await;
            counted(&self.local, "Cluster/Readmit", done.map(|_| v1::ReadmitResponse {}))
        }

        async fn readmissions(
            &self,
            request: Request<v1::ReadmissionsRequest>,
        ) -> Result<Response<v1::ReadmissionsResponse>, Status> {
            let (local, time, message) = self.open(request);
            let answer = self.ask(&local, ListReadmissions, message.local_only, time).await;
            let response = answer.map(|addrs| v1::ReadmissionsResponse { addrs });
            counted(&self.local, "Cluster/Readmissions", response)
        }

        async fn replication(
            &self,
            request: Request<v1::ReplicationRequest>,
        ) -> Result<Response<v1::ReplicationResponse>, Status> {
            let (local, time, message) = self.open(request);
            let answer = self.ask(&local, GetReplication, message.local_only, time).await;
            let response = answer.map(|factors| v1::ReplicationResponse {
                replicas: factors.cluster,
                namespaces: factors
                    .namespaces
                    .into_iter()
                    .map(|(id, replicas)| (id.0, replicas))
                    .collect(),
            });
            counted(&self.local, "Cluster/Replication", response)
        }

        async fn set_replicas(
            &self,
            request: Request<v1::SetReplicasRequest>,
        ) -> Result<Response<v1::SetReplicasResponse>, Status> {
            let (local, time, v1::SetReplicasRequest { replicas, namespace, inherit, local_only }) =
                self.open(request);
            let done = if inherit && replicas != 0 {
                Err(failed(Reject::invalid(
                    "the request has both replicas and inherit; give one of them",
                )))
            } else {
                let namespace = (!namespace.is_empty()).then_some(namespace);
                let replicas = (!inherit).then_some(replicas);
                self.ask(&local, SetReplicas { namespace, replicas }, local_only, time).await
            };
            counted(&self.local, "Cluster/SetReplicas", done.map(|_| v1::SetReplicasResponse {}))
        }
    }
);
