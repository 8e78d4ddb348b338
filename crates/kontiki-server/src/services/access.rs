//! `kontiki.v1.Access`: users, grants, refusals and audit rows.

use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use kontiki_client::rpc::EndpointExt as _;
use kontiki_client::rpc::request::{
    AwaitRules, ChangeAccess, ChangeLogins, CheckWrite, GetLogins, GetRefusals, GetRevokedKeys,
    GetUsers, ReadAudit,
};
use kontiki_proto::v1;
use kontiki_proto::v1::access_server::Access;
use kontiki_types::logins::LoginChange;
use kontiki_types::{Reject, encoding, limits};
use tonic::{Request, Response, Status};

use super::implement::implement;
use super::{NodeService, administering, client_failed, counted, failed, space_of};

implement!(
    #[async_trait]
    impl Access for NodeService {
        type AuditStream = BoxStream<'static, Result<v1::AuditResponse, Status>>;

        async fn users(
            &self,
            request: Request<v1::UsersRequest>,
        ) -> Result<Response<v1::UsersResponse>, Status> {
            let (local, time, v1::UsersRequest { without_users, local_only }) = self.open(request);
            let users =
                self.ask(&local, GetUsers { with_users: !without_users }, local_only, time).await;
            counted(&self.local, "Access/Users", users.map(Into::into))
        }

        async fn revoked_keys(
            &self,
            request: Request<v1::RevokedKeysRequest>,
        ) -> Result<Response<v1::RevokedKeysResponse>, Status> {
            let (local, time, v1::RevokedKeysRequest { local_only }) = self.open(request);
            let revoked = self.ask(&local, GetRevokedKeys, local_only, time).await;
            counted(&self.local, "Access/RevokedKeys", revoked.map(Into::into))
        }

        async fn change(
            &self,
            request: Request<v1::ChangeAccessRequest>,
        ) -> Result<Response<v1::ChangeAccessResponse>, Status> {
            let (local, time, message) = self.open(request);
            let changed = match (message.after_version, message.try_into()) {
                (_, Err(reject)) => Err(failed(reject)),
                (Some(after), Ok(change)) => local
                    .send(ChangeAccess { change, after }, time)
                    .await
                    .map(|version| (version, vec![]))
                    .map_err(failed),
                (None, Ok(change)) => {
                    let changed = administering(&self.client, &local, time)
                        .change_access(change)
                        .await
                        .map_err(client_failed);
                    changed.map(|changed| {
                        (changed.version, changed.unconfirmed.iter().map(|node| node.0).collect())
                    })
                }
            };
            let response = |(version, unconfirmed_node_ids)| v1::ChangeAccessResponse {
                version,
                unconfirmed_node_ids,
            };
            counted(&self.local, "Access/Change", changed.map(response))
        }

        async fn await_rules(
            &self,
            request: Request<v1::AwaitRulesRequest>,
        ) -> Result<Response<v1::AwaitRulesResponse>, Status> {
            let (local, time, message) = self.open(request);
            let kept = local.send(AwaitRules { version: message.version }, time).await;
            counted(
                &self.local,
                "Access/AwaitRules",
                kept.map(|()| v1::AwaitRulesResponse {}).map_err(failed),
            )
        }

        async fn check_write(
            &self,
            request: Request<v1::CheckWriteRequest>,
        ) -> Result<Response<v1::CheckWriteResponse>, Status> {
            let (local, time, mut message) = self.open(request);
            let allowed = async {
                let range = space_of(&local, &mut message)?.range(&message.start, &message.end);
                limits::check_range(&range)?;
                local.send(CheckWrite { range }, time).await
            };
            counted(
                &self.local,
                "Access/CheckWrite",
                allowed.await.map(|()| v1::CheckWriteResponse {}).map_err(failed),
            )
        }

        async fn refusals(
            &self,
            request: Request<v1::RefusalsRequest>,
        ) -> Result<Response<v1::RefusalsResponse>, Status> {
            let (local, time, _) = self.open(request);
            counted(
                &self.local,
                "Access/Refusals",
                local.send(GetRefusals, time).await.map(Into::into).map_err(failed),
            )
        }

        async fn logins(
            &self,
            request: Request<v1::LoginsRequest>,
        ) -> Result<Response<v1::LoginsResponse>, Status> {
            let (local, time, _) = self.open(request);
            let logins = local.send(GetLogins, time).await.map_err(failed);
            let response = |logins| v1::LoginsResponse { logins: encoding::encode(&logins).into() };
            counted(&self.local, "Access/Logins", logins.map(response))
        }

        async fn change_logins(
            &self,
            request: Request<v1::ChangeLoginsRequest>,
        ) -> Result<Response<v1::ChangeAccessResponse>, Status> {
            let (local, time, v1::ChangeLoginsRequest { change, after_version }) =
                self.open(request);
            let changed = match encoding::decode::<LoginChange>(&change) {
                Ok(change) => local
                    .send(ChangeLogins { change, after: after_version }, time)
                    .await
                    .map_err(failed),
                Err(error) => Err(failed(Reject::invalid(format!(
                    "the change cannot be read: {error}; use etcd's Auth service"
                )))),
            };
            let response =
                |version| v1::ChangeAccessResponse { version, unconfirmed_node_ids: Vec::new() };
            counted(&self.local, "Access/ChangeLogins", changed.map(response))
        }

        async fn audit(
            &self,
            request: Request<v1::AuditRequest>,
        ) -> Result<Response<Self::AuditStream>, Status> {
            let (local, time, v1::AuditRequest { after, follow, local_only }) = self.open(request);
            let rows = if local_only {
                local
                    .send(ReadAudit { after, follow }, time)
                    .await
                    .map(|rows| rows.map_err(failed).boxed())
                    .map_err(failed)
            } else {
                Ok(administering(&self.client, &local, time)
                    .audit(after, follow)
                    .map_err(client_failed)
                    .boxed())
            };
            counted(&self.local, "Access/Audit", rows.map(|rows| rows.map_ok(Into::into).boxed()))
        }
    }
);
