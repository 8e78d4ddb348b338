//! The calls of [`Local`] about readmissions and replication factors. The leader of the system
//! partition serves them.

use kontiki_client::{NodeRequest, NodeResponse};
use kontiki_types::CallError;
use kontiki_types::access::Need;
use kontiki_types::replication::Replication;

use super::Local;
use crate::cluster::members::{readmission, replication};
use crate::cluster::system::system_write;
use crate::state::system_partition::Held;

impl Local {
    pub(super) async fn membership_now(
        &self,
        request: NodeRequest,
    ) -> Result<NodeResponse, CallError> {
        let Self { this, origin, .. } = self;
        match request {
            NodeRequest::Readmit(addr) => {
                readmission::readmit(this, origin, &addr).await.map(|()| NodeResponse::Done)
            }
            NodeRequest::Readmissions => {
                let held = self.newest_held("Cluster/Readmissions", Need::Map).await?;
                Ok(NodeResponse::Readmissions(readmission::open(&held)))
            }
            NodeRequest::Replication => {
                let held = self.newest_held("Cluster/Replication", Need::Observe).await?;
                Ok(NodeResponse::Replication(Replication::clone(&held.replication)))
            }
            NodeRequest::SetReplicas { namespace, replicas } => {
                replication::set(this, origin, namespace.as_deref(), replicas)
                    .await
                    .map(|()| NodeResponse::Done)
            }
            other => Err(other.unsupported()),
        }
    }

    /// Returns the current content of the system partition, if the access rules allow the call.
    async fn newest_held(
        &self,
        method: &'static str,
        need: Need<'static>,
    ) -> Result<Held, CallError> {
        let system = system_write::newest(&self.this).await?;
        self.authorize(method, need)?;
        Ok(self.this.system.read(&system).await?)
    }
}
