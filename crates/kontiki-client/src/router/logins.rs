//! Routes the calls about etcd's accounts and roles to the leader of the system partition.

use std::time::Duration;

use kontiki_types::CallError;
use kontiki_types::logins::{LoginChange, Logins};

use super::access::system;
use super::{Aim, Call, Failure, Router, Target};
use crate::endpoint::request::{NodeRequest, NodeResponse};
use crate::endpoint::{Answer, Endpoint};

impl Router {
    /// Returns the current accounts and roles.
    pub(crate) async fn logins(&self, mut call: Call) -> Result<Logins, CallError> {
        let send = |target: &Target, (), time| target.endpoint.handle(NodeRequest::Logins, time);
        match self
            .perform(&mut call, Aim::Leader, system, send)
            .await
            .map_err(Failure::into_call)?
            .1
        {
            NodeResponse::Logins(logins) => Ok(*logins),
            other => Err(other.unexpected()),
        }
    }

    /// Changes the accounts and roles exactly once, and returns the new version of the access
    /// rules.
    pub(crate) async fn change_logins(
        &self,
        change: &LoginChange,
        call: Call,
    ) -> Result<u64, CallError> {
        let send = |endpoint: &dyn Endpoint, after: u64, time: Duration| -> Answer<u64> {
            let response =
                endpoint.handle(NodeRequest::ChangeLogins(Box::new(change.clone()), after), time);
            Box::pin(async move {
                match response.await? {
                    NodeResponse::ChangeLogins(version) => Ok(version),
                    other => Err(other.unexpected()),
                }
            })
        };
        self.change_rules(call, send).await
    }
}
