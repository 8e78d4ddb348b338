//! The `Access` service of the fake cluster, which a client asks before it deletes a range of
//! several partitions.

use futures::stream::BoxStream;
use kontiki_proto::v1;
use kontiki_proto::v1::access_server::Access;
use tonic::{Request, Response, Status};

type Answer<T> = Result<Response<T>, Status>;

/// Lets everybody write.
#[derive(Clone)]
pub(super) struct Open;

fn unused<T>() -> Answer<T> {
    Err(Status::unimplemented("no part of these tests"))
}

#[tonic::async_trait]
impl Access for Open {
    type AuditStream = BoxStream<'static, Result<v1::AuditResponse, Status>>;

    async fn check_write(
        &self,
        _: Request<v1::CheckWriteRequest>,
    ) -> Answer<v1::CheckWriteResponse> {
        Ok(Response::new(Default::default()))
    }

    async fn users(&self, _: Request<v1::UsersRequest>) -> Answer<v1::UsersResponse> {
        unused()
    }

    async fn change(
        &self,
        _: Request<v1::ChangeAccessRequest>,
    ) -> Answer<v1::ChangeAccessResponse> {
        unused()
    }

    async fn await_rules(
        &self,
        _: Request<v1::AwaitRulesRequest>,
    ) -> Answer<v1::AwaitRulesResponse> {
        unused()
    }

    async fn refusals(&self, _: Request<v1::RefusalsRequest>) -> Answer<v1::RefusalsResponse> {
        unused()
    }

    async fn revoked_keys(
        &self,
        _: Request<v1::RevokedKeysRequest>,
    ) -> Answer<v1::RevokedKeysResponse> {
        unused()
    }

    async fn audit(&self, _: Request<v1::AuditRequest>) -> Answer<Self::AuditStream> {
        unused()
    }

    async fn logins(&self, _: Request<v1::LoginsRequest>) -> Answer<v1::LoginsResponse> {
        unused()
    }

    async fn change_logins(
        &self,
        _: Request<v1::ChangeLoginsRequest>,
    ) -> Answer<v1::ChangeAccessResponse> {
        unused()
    }
}
