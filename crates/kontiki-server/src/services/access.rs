//! `kontiki.v1.Access`: users, grants, refusals and audit rows.

use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use kontiki_client::rpc::request::{
    AwaitRules, ChangeAccess, ChangeLogins, CheckWrite, GetLogins, GetRefusals, GetRevokedKeys,
    GetUsers, ReadAudit,
};
use kontiki_proto::v1;
use kontiki_types::access::Need;
use kontiki_types::{Reject, encoding, limits};
use tonic::Status;

use super::failure::Failure;
use super::table::{Call, Method};
use super::{client_failed, failed, space_of};

pub(super) const METHODS: &[Method] = &[
    Method::new("Access/Users", Need::Known, |call| call.unary(users)),
    Method::new("Access/Change", Need::Known, |call| call.unary(change)),
    Method::new("Access/AwaitRules", Need::Known, |call| call.unary(await_rules)),
    Method::new("Access/CheckWrite", Need::Known, |call| call.unary(check_write)),
    Method::new("Access/Refusals", Need::Admin, |call| call.unary(refusals)),
    Method::new("Access/RevokedKeys", Need::Admin, |call| call.unary(revoked_keys)),
    Method::new("Access/Audit", Need::Admin, |call| call.streaming(audit)),
    Method::new("Access/Logins", Need::Known, |call| call.unary(logins)),
    Method::new("Access/ChangeLogins", Need::Admin, |call| call.unary(change_logins)),
];

async fn users(call: Call, asked: v1::UsersRequest) -> Result<v1::UsersResponse, Failure> {
    Ok(call.ask(GetUsers { with_users: !asked.without_users }, asked.local_only).await?.into())
}

async fn change(
    call: Call,
    asked: v1::ChangeAccessRequest,
) -> Result<v1::ChangeAccessResponse, Failure> {
    let after = asked.after_version;
    let change = asked.try_into()?;
    if let Some(after) = after {
        let version = call.here(ChangeAccess { change, after }).await?;
        return Ok(v1::ChangeAccessResponse { version, unconfirmed_node_ids: Vec::new() });
    }

    let changed = call.client().change_access(change).await?;
    let unconfirmed_node_ids = changed.unconfirmed.iter().map(|node| node.0).collect();
    Ok(v1::ChangeAccessResponse { version: changed.version, unconfirmed_node_ids })
}

async fn await_rules(
    call: Call,
    asked: v1::AwaitRulesRequest,
) -> Result<v1::AwaitRulesResponse, Failure> {
    call.here(AwaitRules { version: asked.version }).await?;
    Ok(v1::AwaitRulesResponse {})
}

async fn check_write(
    call: Call,
    mut asked: v1::CheckWriteRequest,
) -> Result<v1::CheckWriteResponse, Failure> {
    let space = space_of(&call.local, &mut asked)?;
    let range = space.range(&asked.start, &asked.end);
    limits::check_range(&range)?;
    call.here(CheckWrite { range }).await?;
    Ok(v1::CheckWriteResponse {})
}

async fn refusals(call: Call, _: v1::RefusalsRequest) -> Result<v1::RefusalsResponse, Failure> {
    Ok(call.here(GetRefusals).await?.into())
}

async fn revoked_keys(
    call: Call,
    asked: v1::RevokedKeysRequest,
) -> Result<v1::RevokedKeysResponse, Failure> {
    Ok(call.ask(GetRevokedKeys, asked.local_only).await?.into())
}

async fn audit(
    call: Call,
    asked: v1::AuditRequest,
) -> Result<BoxStream<'static, Result<v1::AuditResponse, Status>>, Failure> {
    let v1::AuditRequest { after, follow, local_only } = asked;
    let rows = if local_only {
        call.here(ReadAudit { after, follow }).await?.map_err(failed).boxed()
    } else {
        call.client().audit(after, follow).map_err(client_failed).boxed()
    };
    Ok(rows.map_ok(Into::into).boxed())
}

async fn logins(call: Call, _: v1::LoginsRequest) -> Result<v1::LoginsResponse, Failure> {
    let logins = call.here(GetLogins).await?;
    Ok(v1::LoginsResponse { logins: encoding::encode(&logins).into() })
}

async fn change_logins(
    call: Call,
    asked: v1::ChangeLoginsRequest,
) -> Result<v1::ChangeAccessResponse, Failure> {
    let change = encoding::decode(&asked.change).map_err(|error| {
        let why = format!("the change cannot be read: {error}; use etcd's Auth service");
        Reject::invalid(why)
    })?;
    let version = call.here(ChangeLogins { change, after: asked.after_version }).await?;
    Ok(v1::ChangeAccessResponse { version, unconfirmed_node_ids: Vec::new() })
}
