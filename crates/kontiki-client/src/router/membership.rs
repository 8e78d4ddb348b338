//! Routes the calls about readmissions and replication factors to the leader of the system
//! partition.

use kontiki_types::CallError;

use super::access::system;
use super::{Aim, Call, Failure, Router, Target};
use crate::endpoint::request::{NodeRequest, NodeResponse};

impl Router {
    /// Sends a request about readmissions or replication factors. All of them are idempotent.
    pub(crate) async fn ask_membership(
        &self,
        request: NodeRequest,
        mut call: Call,
    ) -> Result<NodeResponse, CallError> {
        let send = |target: &Target, (), time| target.endpoint.handle(request.clone(), time);
        Ok(self.perform(&mut call, Aim::Leader, system, send).await.map_err(Failure::into_call)?.1)
    }
}
