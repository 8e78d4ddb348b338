//! The calls about readmissions and replication factors.

use std::time::Duration;

use kontiki_proto::v1;
use kontiki_types::replication::Replication;
use kontiki_types::{CallError, NamespaceId};

use super::Remote;
use crate::endpoint::request::NodeResponse;

impl Remote {
    pub(super) async fn send_readmit(
        self,
        addr: String,
        timeout: Duration,
    ) -> Result<NodeResponse, CallError> {
        let mut cluster = self.node.cluster.clone();
        let message = v1::ReadmitRequest { addr, local_only: true };
        self.call(timeout, false, cluster.readmit(self.request(message, timeout))).await?;
        Ok(NodeResponse::Done)
    }

    pub(super) async fn send_readmissions(
        self,
        timeout: Duration,
    ) -> Result<NodeResponse, CallError> {
        let mut cluster = self.node.cluster.clone();
        let message = v1::ReadmissionsRequest { local_only: true };
        let response = self
            .call(timeout, false, cluster.readmissions(self.request(message, timeout)))
            .await?
            .into_inner();
        Ok(NodeResponse::Readmissions(response.addrs))
    }

    pub(super) async fn send_replication(
        self,
        timeout: Duration,
    ) -> Result<NodeResponse, CallError> {
        let mut cluster = self.node.cluster.clone();
        let message = v1::ReplicationRequest { local_only: true };
        let response = self
            .call(timeout, false, cluster.replication(self.request(message, timeout)))
            .await?
            .into_inner();
        let namespaces = response
            .namespaces
            .into_iter()
            .map(|(id, replicas)| (NamespaceId(id), replicas))
            .collect();
        Ok(NodeResponse::Replication(Replication::new(response.replicas, namespaces)))
    }

    pub(super) async fn send_set_replicas(
        self,
        namespace: Option<String>,
        replicas: Option<u32>,
        timeout: Duration,
    ) -> Result<NodeResponse, CallError> {
        let message = v1::SetReplicasRequest {
            replicas: replicas.unwrap_or_default(),
            namespace: namespace.unwrap_or_default(),
            inherit: replicas.is_none(),
            local_only: true,
        };
        let mut cluster = self.node.cluster.clone();
        self.call(timeout, false, cluster.set_replicas(self.request(message, timeout))).await?;
        Ok(NodeResponse::Done)
    }
}
