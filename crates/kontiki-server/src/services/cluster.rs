//! `kontiki.v1.Cluster`: the map, the status of nodes, and administrative changes.

use kontiki_client::rpc::request::{
    ChangeCluster, GetReplication, ListReadmissions, Readmit, SetReplicas, TransferLeader,
};
use kontiki_client::rpc::{ClusterChange, Endpoint as _, Join};
use kontiki_proto::{CLUSTER_METADATA, convert, v1};
use kontiki_types::access::Need;
use kontiki_types::{NodeId, PartitionId, Reject, ReplicaId, address};
use tonic::{Response, Status};

use super::failure::Failure;
use super::table::{Call, Method};
use crate::state;

pub(super) const METHODS: &[Method] = &[
    Method::new("Cluster/Partitions", Need::Map, |call| call.unary_with_metadata(partitions)),
    Method::new("Cluster/Status", Need::Observe, |call| call.unary(status)),
    Method::new("Cluster/Nodes", Need::Observe, |call| call.unary(nodes)),
    Method::new("Cluster/Join", Need::Node, |call| call.unary(join)),
    Method::new("Cluster/TransferLeader", Need::Admin, |call| call.unary(transfer_leader)),
    Method::new("Cluster/ChangeReplicas", Need::Admin, |call| call.unary(change_replicas)),
    Method::new("Cluster/Decommission", Need::Admin, |call| call.unary(decommission)),
    Method::new("Cluster/RemoveNode", Need::Admin, |call| call.unary(remove_node)),
    Method::new("Cluster/Readmit", Need::Admin, |call| call.unary(readmit)),
    Method::new("Cluster/Readmissions", Need::Map, |call| call.unary(readmissions)),
    Method::new("Cluster/Replication", Need::Observe, |call| call.unary(replication)),
    Method::new("Cluster/SetReplicas", Need::Admin, |call| call.unary(set_replicas)),
];

async fn partitions(
    call: Call,
    _: v1::PartitionsRequest,
) -> Result<Response<v1::PartitionsResponse>, Failure> {
    let this = call.local.this();
    let map = this.standing.verified_map().await?;
    let map = this.authorizer.map_for(call.local.origin(), map);
    let mut response = Response::new(convert::partitions_response(&map, &this.replicas.leaders()));

    // A provisional cluster id is omitted, because a client keeps the first id that it receives.
    if let Some(cluster) = call.local.cluster().and_then(|id| id.to_string().parse().ok()) {
        response.metadata_mut().insert(CLUSTER_METADATA, cluster);
    }
    Ok(response)
}

async fn status(call: Call, _: v1::StatusRequest) -> Result<v1::StatusResponse, Failure> {
    let status = state::status::now(call.local.this());
    Ok(v1::StatusResponse { status: Some((&status).into()) })
}

async fn nodes(call: Call, _: v1::NodesRequest) -> Result<v1::NodesResponse, Failure> {
    let map = call.local.this().standing.verified_map().await?;
    Ok(v1::NodesResponse { nodes: map.nodes.iter().map(convert::node_info_to).collect() })
}

async fn join(call: Call, asked: v1::JoinRequest) -> Result<v1::JoinResponse, Failure> {
    let store = convert::store_id(&asked.store_id)?.ok_or_else(|| {
        Reject::invalid("store_id is not set; a node joins with its data directory's id")
    })?;
    let addr = address::without_url(&asked.addr).to_owned();
    if addr.is_empty() {
        return Err(Reject::invalid(
            "addr is not set; give the address that the node will serve at, as host:port",
        )
        .into());
    }

    // A member that has moved may be needed for the quorum that records its address.
    call.local.this().map.note_announced(store, &addr);
    let change = ClusterChange::Join(Join {
        addr,
        store,
        zone: asked.zone,
        cluster_name: asked.cluster_name,
        former: asked.former_node_id.map(NodeId),
        level: asked.known_level.into(),
    });
    let joined = call.ask(ChangeCluster { change }, asked.local_only).await?;
    Ok(joined
        .ok_or_else(|| Failure(Status::internal("the response to a join has no node id")))?
        .into())
}

async fn transfer_leader(
    call: Call,
    asked: v1::TransferLeaderRequest,
) -> Result<v1::TransferLeaderResponse, Failure> {
    let partition = PartitionId(asked.partition_id);
    let to = NodeId(asked.to_node_id);
    if asked.local_only {
        call.here(TransferLeader { partition, to }).await?;
    } else {
        call.client().transfer_leader(partition, to).await?;
    }
    Ok(v1::TransferLeaderResponse {})
}

async fn change_replicas(
    call: Call,
    asked: v1::ChangeReplicasRequest,
) -> Result<v1::ChangeReplicasResponse, Failure> {
    let change = ClusterChange::Replicas {
        partition: PartitionId(asked.partition_id),
        conf: asked.conf,
        add: asked.add_node_ids.into_iter().map(NodeId).collect(),
        remove: asked.remove_replica_ids.into_iter().map(ReplicaId).collect(),
    };
    call.ask(ChangeCluster { change }, asked.local_only).await?;
    Ok(v1::ChangeReplicasResponse {})
}

async fn decommission(
    call: Call,
    asked: v1::DecommissionRequest,
) -> Result<v1::DecommissionResponse, Failure> {
    let change = ClusterChange::Decommission(NodeId(asked.node_id));
    call.ask(ChangeCluster { change }, asked.local_only).await?;
    Ok(v1::DecommissionResponse {})
}

async fn remove_node(
    call: Call,
    asked: v1::RemoveNodeRequest,
) -> Result<v1::RemoveNodeResponse, Failure> {
    let change = ClusterChange::Remove { node: NodeId(asked.node_id), force: asked.force };
    call.ask(ChangeCluster { change }, asked.local_only).await?;
    Ok(v1::RemoveNodeResponse {})
}

async fn readmit(call: Call, asked: v1::ReadmitRequest) -> Result<v1::ReadmitResponse, Failure> {
    call.ask(Readmit { addr: asked.addr }, asked.local_only).await?;
    Ok(v1::ReadmitResponse {})
}

async fn readmissions(
    call: Call,
    asked: v1::ReadmissionsRequest,
) -> Result<v1::ReadmissionsResponse, Failure> {
    Ok(v1::ReadmissionsResponse { addrs: call.ask(ListReadmissions, asked.local_only).await? })
}

async fn replication(
    call: Call,
    asked: v1::ReplicationRequest,
) -> Result<v1::ReplicationResponse, Failure> {
    let factors = call.ask(GetReplication, asked.local_only).await?;
    let namespaces = factors.namespaces.into_iter().map(|(id, replicas)| (id.0, replicas));
    Ok(v1::ReplicationResponse { replicas: factors.cluster, namespaces: namespaces.collect() })
}

async fn set_replicas(
    call: Call,
    asked: v1::SetReplicasRequest,
) -> Result<v1::SetReplicasResponse, Failure> {
    let v1::SetReplicasRequest { replicas, namespace, inherit, local_only } = asked;
    if inherit && replicas != 0 {
        return Err(
            Reject::invalid("the request has both replicas and inherit; give one of them").into()
        );
    }

    let namespace = (!namespace.is_empty()).then_some(namespace);
    let replicas = (!inherit).then_some(replicas);
    call.ask(SetReplicas { namespace, replicas }, local_only).await?;
    Ok(v1::SetReplicasResponse {})
}
