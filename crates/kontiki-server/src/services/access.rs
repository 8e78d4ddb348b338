//! `kontiki.v1.Access`: users, grants, refusals and audit rows.

use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use kontiki_client::{Endpoint as _, NodeRequest, NodeResponse};
use kontiki_proto::v1;
use kontiki_proto::v1::access_server::Access;
use kontiki_types::logins::LoginChange;
use kontiki_types::{Reject, encoding, limits};
use tonic::{Request, Response, Status};

use super::implement::implement;
use super::{NodeService, administering, client_failed, counted, failed, space_of};

const MIXED_UP: &str = "the response type does not match the request";

implement!(
    #[async_trait]
    impl Access for NodeService {
        type AuditStream = BoxStream<'static, Result<v1::AuditResponse, Status>>;

        async fn users(
            &self,
            request: Request<v1::UsersRequest>,
        ) -> Result<Response<v1::UsersResponse>, Status> {
            let (local, time, v1::UsersRequest { without_users, local_only }) = self.open(request);
            let mut users = if local_only {
                local.users(!without_users, time).await.map_err(failed)
            } else {
                administering(&self.client, &local, time).users().await.map_err(client_failed)
            };
            if without_users && let Ok(all) = &mut users {
                all.users.clear();
            }
            counted(&self.local, "Access/Users", users.map(Into::into))
        }

        async fn revoked_keys(
            &self,
            request: Request<v1::RevokedKeysRequest>,
        ) -> Result<Response<v1::RevokedKeysResponse>, Status> {
            let (local, time, v1::RevokedKeysRequest { local_only }) = self.open(request);
            let revoked = if local_only {
                local.revoked_node_keys(time).await.map_err(failed)
            } else {
                administering(&self.client, &local, time)
                    .revoked_node_keys()
                    .await
                    .map_err(client_failed)
            };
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
                    .change_access(change, after, time)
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
            let kept = local.await_rules(message.version, time).await;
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
                local.check_write(range, time).await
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
                local.refusals(time).await.map(Into::into).map_err(failed),
            )
        }

        async fn logins(
            &self,
            request: Request<v1::LoginsRequest>,
        ) -> Result<Response<v1::LoginsResponse>, Status> {
            let (local, time, _) = self.open(request);
            let logins = local.handle(NodeRequest::Logins, time).await.map_err(failed).and_then(
                |response| match response {
                    NodeResponse::Logins(logins) => {
                        Ok(v1::LoginsResponse { logins: encoding::encode(&logins).into() })
                    }
                    _ => Err(Status::internal(MIXED_UP)),
                },
            );
            counted(&self.local, "Access/Logins", logins)
        }

        async fn change_logins(
            &self,
            request: Request<v1::ChangeLoginsRequest>,
        ) -> Result<Response<v1::ChangeAccessResponse>, Status> {
            let (local, time, v1::ChangeLoginsRequest { change, after_version }) =
                self.open(request);
            let changed = match encoding::decode::<LoginChange>(&change) {
                Ok(change) => local
                    .handle(NodeRequest::ChangeLogins(Box::new(change), after_version), time)
                    .await
                    .map_err(failed),
                Err(error) => Err(failed(Reject::invalid(format!(
                    "the change cannot be read: {error}; use etcd's Auth service"
                )))),
            };
            let response = changed.and_then(|response| match response {
                NodeResponse::ChangeLogins(version) => {
                    Ok(v1::ChangeAccessResponse { version, unconfirmed_node_ids: Vec::new() })
                }
                _ => Err(Status::internal(MIXED_UP)),
            });
            counted(&self.local, "Access/ChangeLogins", response)
        }

        async fn audit(
            &self,
            request: Request<v1::AuditRequest>,
        ) -> Result<Response<Self::AuditStream>, Status> {
            let (local, time, v1::AuditRequest { after, follow, local_only }) = self.open(request);
            let rows = if local_only {
                local
                    .audit(after, follow, time)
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
