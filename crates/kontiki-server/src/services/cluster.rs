//! `kontiki.v1.Cluster`: the map, the status of nodes, and administrative changes.

use std::time::Duration;

use kontiki_client::{Client, ClusterChange, Join, Joined, NodeRequest, NodeResponse};
use kontiki_proto::v1;
use kontiki_proto::v1::cluster_server::Cluster;
use kontiki_proto::{CLUSTER_METADATA, convert};
use kontiki_types::{NodeId, PartitionId, Reject, ReplicaId};
use tonic::{Request, Response, Status};

use super::implement::implement;
use super::{administering, client_failed, counted, failed, origin, time_for};
use crate::local::Local;
use crate::state::metrics::Metrics;
use crate::state::status;

/// `kontiki.v1.Cluster`.
pub(crate) struct ClusterService {
    local: Local,
    client: Client,
    metrics: Metrics,
}

impl ClusterService {
    /// Serves calls through `local`, and sends calls that need another node through `client`.
    pub(crate) fn new(local: Local, client: Client, metrics: Metrics) -> Self {
        Self { local, client, metrics }
    }

    /// Returns the local endpoint for a request's caller, and the request's timeout.
    fn caller<T>(&self, request: &Request<T>) -> (Local, Duration) {
        (self.local.called_from(origin(request.extensions())), time_for(request))
    }

    async fn transfer(
        &self,
        request: Request<v1::TransferLeaderRequest>,
    ) -> Result<Response<v1::TransferLeaderResponse>, Status> {
        let (local, time) = self.caller(&request);
        let v1::TransferLeaderRequest { partition_id, to_node_id, local_only } = request.into_inner();
        let partition = PartitionId(partition_id);
        let to = NodeId(to_node_id);
        if local_only {
            use kontiki_client::Endpoint as _;
            local.transfer_leader(partition, to, time).await.map_err(failed)?;
        } else {
            let done = administering(&self.client, &local, time).transfer_leader(partition, to).await;
            done.map_err(client_failed)?;
        }
        Ok(Response::new(v1::TransferLeaderResponse {}))
    }
}

impl ClusterService {
    /// Executes a cluster change on this node, or forwards it to the node that decides it.
    async fn change(
        &self,
        local: Local,
        change: ClusterChange,
        local_only: bool,
        time: Duration,
    ) -> Result<Option<Joined>, Status> {
        use kontiki_client::Endpoint as _;
        if local_only {
            return local.change_cluster(change, time).await.map_err(failed);
        }
        let client = administering(&self.client, &local, time);
        let done = match change {
            ClusterChange::Join(join) => client.join(join).await.map(Some),
            ClusterChange::Replicas { partition, conf, add, remove } => {
                client.change_replicas(partition, conf, add, remove).await.map(|()| None)
            }
            ClusterChange::Decommission(node) => client.decommission(node).await.map(|()| None),
            ClusterChange::Remove { node, force } => client.remove_node(node, force).await.map(|()| None),
        };
        done.map_err(client_failed)
    }

    /// Serves a request about readmissions or replication factors on this node, or forwards it to the node that decides it.
    async fn ask(
        &self,
        (local, time): (Local, Duration),
        request: NodeRequest,
        local_only: bool,
    ) -> Result<NodeResponse, Status> {
        use kontiki_client::Endpoint as _;
        if local_only {
            return local.handle(request, time).await.map_err(failed);
        }
        administering(&self.client, &local, time).ask_membership(request).await.map_err(client_failed)
    }

    async fn take_in(&self, request: Request<v1::JoinRequest>) -> Result<Response<v1::JoinResponse>, Status> {
        let (local, time) = self.caller(&request);
        let v1::JoinRequest { addr, store_id, zone, cluster_name, former_node_id, local_only, known_level } =
            request.into_inner();
        let store = convert::store_id(&store_id).map_err(failed)?;
        let store =
            store.ok_or_else(|| failed(Reject::invalid("store_id is not set; a node joins with its data directory's id")))?;
        let addr = kontiki_types::address::without_url(&addr).to_owned();
        if addr.is_empty() {
            return Err(failed(Reject::invalid("addr is not set; give the address that the node will serve at, as host:port")));
        }
        // A member that has moved may be needed for the quorum that records its address.
        self.local.this().map.note_announced(store, &addr);
        let join = Join { addr, store, zone, cluster_name, former: former_node_id.map(NodeId), level: known_level.into() };
        let joined = self.change(local, ClusterChange::Join(join), local_only, time).await?;
        let joined = joined.ok_or_else(|| Status::internal("the response to a join has no node id"))?;
        Ok(Response::new(joined.into()))
    }
}

implement!(
    #[async_trait]
    impl Cluster for ClusterService {
        async fn status(&self, _: Request<v1::StatusRequest>) -> Result<Response<v1::StatusResponse>, Status> {
            let result = Ok(Response::new(v1::StatusResponse { status: Some((&status::now(self.local.this())).into()) }));
            self.metrics.grpc("Cluster/Status", &result);
            result
        }

        async fn nodes(&self, _: Request<v1::NodesRequest>) -> Result<Response<v1::NodesResponse>, Status> {
            let map = self.local.this().standing.verified_map().await.map_err(failed);
            let response = map.map(|map| v1::NodesResponse { nodes: map.nodes.iter().map(convert::node_info_to).collect() });
            counted(&self.local, "Cluster/Nodes", response)
        }

        async fn partitions(&self, request: Request<v1::PartitionsRequest>) -> Result<Response<v1::PartitionsResponse>, Status> {
            let map = match self.local.this().standing.verified_map().await {
                Ok(map) => self.local.this().authorizer.map_for(&origin(request.extensions()), map),
                Err(error) => return counted(&self.local, "Cluster/Partitions", Err(failed(error))),
            };
            let mut response = Response::new(convert::partitions_response(&map, &self.local.this().replicas.leaders()));
            // Omit the cluster id while it is provisional, because a client keeps the first id that it receives.
            if !self.local.this().own.is_id_provisional()
                && let Ok(cluster) = self.local.this().own.identity().cluster.to_string().parse()
            {
                response.metadata_mut().insert(CLUSTER_METADATA, cluster);
            }
            let result = Ok(response);
            self.metrics.grpc("Cluster/Partitions", &result);
            result
        }

        async fn transfer_leader(
            &self,
            request: Request<v1::TransferLeaderRequest>,
        ) -> Result<Response<v1::TransferLeaderResponse>, Status> {
            let result = self.transfer(request).await;
            self.metrics.grpc("Cluster/TransferLeader", &result);
            result
        }

        async fn join(&self, request: Request<v1::JoinRequest>) -> Result<Response<v1::JoinResponse>, Status> {
            let result = self.take_in(request).await;
            self.metrics.grpc("Cluster/Join", &result);
            result
        }

        async fn change_replicas(
            &self,
            request: Request<v1::ChangeReplicasRequest>,
        ) -> Result<Response<v1::ChangeReplicasResponse>, Status> {
            let (local, time) = self.caller(&request);
            let v1::ChangeReplicasRequest { partition_id, conf, add_node_ids, remove_replica_ids, local_only } =
                request.into_inner();
            let change = ClusterChange::Replicas {
                partition: PartitionId(partition_id),
                conf,
                add: add_node_ids.into_iter().map(NodeId).collect(),
                remove: remove_replica_ids.into_iter().map(ReplicaId).collect(),
            };
            let result = self.change(local, change, local_only, time).await.map(|_| Response::new(v1::ChangeReplicasResponse {}));
            self.metrics.grpc("Cluster/ChangeReplicas", &result);
            result
        }

        async fn decommission(
            &self,
            request: Request<v1::DecommissionRequest>,
        ) -> Result<Response<v1::DecommissionResponse>, Status> {
            let (local, time) = self.caller(&request);
            let v1::DecommissionRequest { node_id, local_only } = request.into_inner();
            let change = ClusterChange::Decommission(NodeId(node_id));
            let result = self.change(local, change, local_only, time).await.map(|_| Response::new(v1::DecommissionResponse {}));
            self.metrics.grpc("Cluster/Decommission", &result);
            result
        }

        async fn remove_node(&self, request: Request<v1::RemoveNodeRequest>) -> Result<Response<v1::RemoveNodeResponse>, Status> {
            let (local, time) = self.caller(&request);
            let v1::RemoveNodeRequest { node_id, local_only, force } = request.into_inner();
            let change = ClusterChange::Remove { node: NodeId(node_id), force };
            let result = self.change(local, change, local_only, time).await.map(|_| Response::new(v1::RemoveNodeResponse {}));
            self.metrics.grpc("Cluster/RemoveNode", &result);
            result
        }

        async fn readmit(&self, request: Request<v1::ReadmitRequest>) -> Result<Response<v1::ReadmitResponse>, Status> {
            let caller = self.caller(&request);
            let v1::ReadmitRequest { addr, local_only } = request.into_inner();
            let done = self.ask(caller, NodeRequest::Readmit(addr), local_only).await;
            counted(&self.local, "Cluster/Readmit", done.map(|_| v1::ReadmitResponse {}))
        }

        async fn readmissions(
            &self,
            request: Request<v1::ReadmissionsRequest>,
        ) -> Result<Response<v1::ReadmissionsResponse>, Status> {
            let answer = self.ask(self.caller(&request), NodeRequest::Readmissions, request.get_ref().local_only).await;
            let response = answer.and_then(|answer| match answer {
                NodeResponse::Readmissions(addrs) => Ok(v1::ReadmissionsResponse { addrs }),
                _ => Err(mixed_up()),
            });
            counted(&self.local, "Cluster/Readmissions", response)
        }

        async fn replication(
            &self,
            request: Request<v1::ReplicationRequest>,
        ) -> Result<Response<v1::ReplicationResponse>, Status> {
            let answer = self.ask(self.caller(&request), NodeRequest::Replication, request.get_ref().local_only).await;
            let response = answer.and_then(|answer| match answer {
                NodeResponse::Replication(factors) => Ok(v1::ReplicationResponse {
                    replicas: factors.cluster,
                    namespaces: factors.namespaces.into_iter().map(|(id, replicas)| (id.0, replicas)).collect(),
                }),
                _ => Err(mixed_up()),
            });
            counted(&self.local, "Cluster/Replication", response)
        }

        async fn set_replicas(
            &self,
            request: Request<v1::SetReplicasRequest>,
        ) -> Result<Response<v1::SetReplicasResponse>, Status> {
            let caller = self.caller(&request);
            let v1::SetReplicasRequest { replicas, namespace, inherit, local_only } = request.into_inner();
            let done = if inherit && replicas != 0 {
                Err(failed(Reject::invalid("the request has both replicas and inherit; give one of them")))
            } else {
                let namespace = (!namespace.is_empty()).then_some(namespace);
                let replicas = (!inherit).then_some(replicas);
                self.ask(caller, NodeRequest::SetReplicas { namespace, replicas }, local_only).await
            };
            counted(&self.local, "Cluster/SetReplicas", done.map(|_| v1::SetReplicasResponse {}))
        }
    }
);

fn mixed_up() -> Status {
    Status::internal("the response does not match the request")
}
