//! The calls about etcd's accounts and roles.

use std::time::Duration;

use kontiki_proto::v1;
use kontiki_types::logins::{LoginChange, Logins};
use kontiki_types::{CallError, Reject, encoding};

use super::Remote;
use crate::endpoint::request::NodeResponse;

impl Remote {
    pub(super) async fn send_logins(self, timeout: Duration) -> Result<NodeResponse, CallError> {
        let mut access = self.node.access.clone();
        let response = self
            .call(timeout, false, access.logins(self.request(v1::LoginsRequest {}, timeout)))
            .await?
            .into_inner();
        let logins: Logins = encoding::decode(&response.logins).map_err(|error| {
            Reject::invalid(format!("the node's accounts and roles cannot be read: {error}"))
        })?;
        Ok(NodeResponse::Logins(Box::new(logins)))
    }

    pub(super) async fn send_change_logins(
        self,
        change: Box<LoginChange>,
        after: u64,
        timeout: Duration,
    ) -> Result<NodeResponse, CallError> {
        let message = v1::ChangeLoginsRequest {
            change: encoding::encode(&change).into(),
            after_version: after,
        };
        let mut access = self.node.access.clone();
        let response = self
            .call(timeout, true, access.change_logins(self.request(message, timeout)))
            .await?
            .into_inner();
        Ok(NodeResponse::ChangeLogins(response.version))
    }
}
