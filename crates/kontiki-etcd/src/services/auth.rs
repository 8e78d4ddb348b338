//! `etcdserverpb.Auth`. Accounts and roles are part of the cluster's access rules. A change goes to
//! the leader of the system partition, and returns once the reachable members enforce it. The
//! read-only calls can therefore use this node's copy of the rules.

use std::collections::BTreeSet;
use std::sync::Once;
use std::time::Duration;

use futures::future::join_all;
use kontiki_types::access::Need;
use kontiki_types::logins::{LoginChange, LoginRefusal, Password, Permission};
use kontiki_types::pinned::Query;
use kontiki_types::{CallError, NodeId, Reject, Retry};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use super::{Call, password};
use crate::error::{etcd, failed, invalid};
use crate::pb::etcdserverpb::permission::Type;
use crate::pb::etcdserverpb::{self as pb, ResponseHeader};

/// The token that a login gets while authentication is disabled, if the node accepts any password.
const MEANINGLESS_TOKEN: &str = "unchecked.0";
/// How long a password waits to be hashed if its caller has set no deadline and stays connected.
const HASHING_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a change may take if its caller has set no longer deadline.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest wait for a member to confirm a change.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval at which that wait checks whether the member still answers pings.
const SILENCE_POLL_EVERY: Duration = Duration::from_millis(100);

/// Returns the header of a response. It queries with the node's own client, because the caller may
/// not have permission to read any key.
async fn header(call: &Call) -> Result<Option<ResponseHeader>, Status> {
    Ok(call.header(Box::pin(call.store.query_near(&call.store.client, Query::Members)).await?.0))
}

fn check_admin(call: &Call) -> Result<(), Status> {
    call.caller.judge("etcdserverpb.Auth", Need::Admin).map_err(failed)
}

fn refused(refusal: LoginRefusal) -> Status {
    match refusal {
        LoginRefusal::NotAllowed | LoginRefusal::EmptyUserName | LoginRefusal::EmptyRoleName => {
            Status::invalid_argument(refusal.message())
        }
        _ => Status::failed_precondition(refusal.message()),
    }
}

/// Converts the error of a change.
fn rejected(error: CallError) -> Status {
    match error {
        CallError::Reject(reject) if let Some(refusal) = LoginRefusal::of(&reject) => {
            refused(refusal)
        }
        CallError::Reject(Reject::Invalid { reason }) => {
            Status::failed_precondition(format!("kontiki: {reason}"))
        }
        CallError::Retry(Retry::Unavailable { reason }) => {
            Status::unavailable(format!("kontiki: {reason}"))
        }
        other => failed(other),
    }
}

/// The response to any change. etcd has a message for each, but all consist of the header alone, so
/// their encodings are the same.
type Changed = Result<pb::AuthEnableResponse, Status>;

/// Changes the users, roles or authentication state.
async fn change(call: &Call, change: LoginChange) -> Changed {
    let began = Instant::now();
    let within = call.timeout.unwrap_or(CHANGE_TIMEOUT);
    // The token may have been revoked while a new password was waiting to be hashed.
    call.identity.check()?;
    check_admin(call)?;
    let header = header(call).await?;
    let client = call.caller.administrator(&call.store.client);
    let version =
        Box::pin(client.with_timeout(within.max(CHANGE_TIMEOUT)).rpc().commit_logins(&change))
            .await
            .map_err(rejected)?;
    // The change is made, so the response must arrive before the caller's deadline.
    let left = CONFIRM_TIMEOUT.min(within.saturating_sub(began.elapsed()) / 2);
    let map = call.store.host.map();
    let members = map.nodes.iter().filter(|node| node.state.is_member());
    let confirmations: Vec<_> =
        members.map(|node| until_enforced(call, node.id, version, left)).collect();
    join_all(confirmations).await;
    Ok(pb::AuthEnableResponse { header })
}

/// Waits until a member enforces a version of the access rules, or has stopped answering pings.
async fn until_enforced(call: &Call, node: NodeId, version: u64, within: Duration) {
    let client = call.store.client.with_timeout(within);
    let silent = async {
        sleep(SILENCE_POLL_EVERY).await;
        while !call.store.host.is_silent(node) {
            sleep(SILENCE_POLL_EVERY).await;
        }
    };
    let is_confirmed = tokio::select! {
        biased;
        is_confirmed = Box::pin(client.rpc().is_enforced_by(node, version)) => is_confirmed,
        () = silent => false,
    };
    if !is_confirmed {
        tracing::warn!(
            %node,
            "a member has not confirmed a change of etcd's users; it enforces the previous ones \
             until it reconnects"
        );
    }
}

/// Runs `work`, which hashes a password, once the caller reaches the front of the hashing queue.
async fn hashing<T: Send + 'static>(
    call: &Call,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    let (sender, result) = oneshot::channel();
    let queued = call.caller.run_hashing(Box::new(move || drop(sender.send(work()))));
    // After a timeout, the work has either been dropped with its sender, or is about to finish.
    let _ = timeout(call.timeout.unwrap_or(HASHING_TIMEOUT), queued).await;
    // The Go client logs in before each stream, and closes a watch permanently on any code other
    // than `Unavailable`.
    result.await.map_err(|_| Status::unavailable("kontiki: too many logins are waiting; try again"))
}

/// Returns what to store for a new password, which a request supplies in plain text or as a hash.
async fn new_password(call: &Call, plain: String, hashed: &str) -> Result<Password, Status> {
    check_admin(call)?;
    if plain.is_empty() && !hashed.is_empty() {
        return password::supplied(hashed);
    }
    password::check(&plain)?;
    hashing(call, move || password::hash(&plain)).await?
}

pub(super) async fn status(
    call: &Call,
    _: pb::AuthStatusRequest,
) -> Result<pb::AuthStatusResponse, Status> {
    let policy = call.store.host.policy();
    let enabled = policy.logins().enabled;
    let auth_revision = policy.logins().revision();
    if enabled {
        check_admin(call)?;
    }
    Ok(pb::AuthStatusResponse { header: header(call).await?, enabled, auth_revision })
}

/// Exchanges a password for a token. While authentication is disabled, it fails with etcd's exact
/// error, after which most clients continue without a token.
pub(super) async fn authenticate(
    call: &Call,
    request: pb::AuthenticateRequest,
) -> Result<pb::AuthenticateResponse, Status> {
    static WARNED: Once = Once::new();
    let pb::AuthenticateRequest { name, password: given } = request;
    let policy = call.store.host.policy();
    if !policy.logins().enabled {
        WARNED.call_once(|| {
            tracing::warn!(
                "an etcd client has sent a password, which is not checked until \
                 `etcdctl auth enable`"
            )
        });
        if !call.caller.may_use_any_password() {
            return Err(etcd(Code::FailedPrecondition, "authentication is not enabled"));
        }
        return Ok(pb::AuthenticateResponse {
            header: header(call).await?,
            token: MEANINGLESS_TOKEN.to_owned(),
        });
    }
    let stored = policy
        .logins()
        .accounts
        .get(&name)
        .map(|account| account.password.clone())
        .unwrap_or_default();
    if stored == Password::Never {
        call.caller.count_failed_login(&name);
        return Err(Status::unknown(
            "auth: authentication failed, password was given for no password user",
        ));
    }
    if !hashing(call, move || password::matches(&stored, &given)).await? {
        call.caller.count_failed_login(&name);
        return Err(invalid("authentication failed, invalid user ID or password"));
    }
    // The token is bound to the password that was checked, so it is invalid if the password has
    // been changed meanwhile.
    Ok(pb::AuthenticateResponse {
        header: header(call).await?,
        token: call.store.host.token_for(&policy, &name),
    })
}

pub(super) async fn enable(call: &Call, _: pb::AuthEnableRequest) -> Changed {
    change(call, LoginChange::Enable).await
}

pub(super) async fn disable(call: &Call, _: pb::AuthDisableRequest) -> Changed {
    change(call, LoginChange::Disable).await
}

pub(super) async fn user_add(call: &Call, request: pb::AuthUserAddRequest) -> Changed {
    let password = if request.options.is_some_and(|options| options.no_password) {
        Password::Never
    } else {
        new_password(call, request.password, &request.hashed_password).await?
    };
    change(call, LoginChange::AddUser { user: request.name, password }).await
}

/// Returns a user's roles. Every user may ask for its own roles.
pub(super) async fn user_get(
    call: &Call,
    request: pb::AuthUserGetRequest,
) -> Result<pb::AuthUserGetResponse, Status> {
    if call.caller.name().as_ref() != Some(&request.name) {
        check_admin(call)?;
    }
    let policy = call.store.host.policy();
    let roles = match policy.logins().accounts.get(&request.name) {
        Some(account) => account.roles.iter().cloned().collect(),
        None if policy.rules().users.contains_key(&request.name) => Vec::new(),
        None => return Err(refused(LoginRefusal::NoUser)),
    };
    Ok(pb::AuthUserGetResponse { header: header(call).await?, roles })
}

pub(super) async fn user_list(
    call: &Call,
    _: pb::AuthUserListRequest,
) -> Result<pb::AuthUserListResponse, Status> {
    check_admin(call)?;
    let policy = call.store.host.policy();
    let users: BTreeSet<String> =
        policy.rules().users.keys().chain(policy.logins().accounts.keys()).cloned().collect();
    Ok(pb::AuthUserListResponse { header: header(call).await?, users: users.into_iter().collect() })
}

pub(super) async fn user_delete(call: &Call, request: pb::AuthUserDeleteRequest) -> Changed {
    change(call, LoginChange::RemoveUser { user: request.name }).await
}

/// Replaces a password. As in etcd, an empty password leaves the user unable to log in.
pub(super) async fn user_change_password(
    call: &Call,
    request: pb::AuthUserChangePasswordRequest,
) -> Changed {
    let pb::AuthUserChangePasswordRequest { name: user, password: plain, hashed_password: hashed } =
        request;
    let password = if plain.is_empty() && hashed.is_empty() {
        Password::Unset
    } else {
        new_password(call, plain, &hashed).await?
    };
    change(call, LoginChange::SetPassword { user, password }).await
}

pub(super) async fn user_grant_role(call: &Call, request: pb::AuthUserGrantRoleRequest) -> Changed {
    let grant = LoginChange::GrantRole { user: request.user, role: request.role };
    change(call, grant).await
}

pub(super) async fn user_revoke_role(
    call: &Call,
    request: pb::AuthUserRevokeRoleRequest,
) -> Changed {
    let revoke = LoginChange::RevokeRole { user: request.name, role: request.role };
    change(call, revoke).await
}

pub(super) async fn role_add(call: &Call, request: pb::AuthRoleAddRequest) -> Changed {
    change(call, LoginChange::AddRole { role: request.name }).await
}

/// Returns a role's permissions. Every user may ask for the permissions of its own roles.
pub(super) async fn role_get(
    call: &Call,
    request: pb::AuthRoleGetRequest,
) -> Result<pb::AuthRoleGetResponse, Status> {
    let policy = call.store.host.policy();
    let own = call.caller.name().and_then(|name| policy.logins().accounts.get(&name));
    if !own.is_some_and(|account| account.roles.contains(&request.role)) {
        check_admin(call)?;
    }
    let to_wire = |one: &Permission| {
        let kind = match (one.reads, one.writes) {
            (true, true) => Type::Readwrite,
            (true, false) => Type::Read,
            (false, _) => Type::Write,
        };
        pb::Permission { perm_type: kind.into(), key: one.key.clone(), range_end: one.end.clone() }
    };
    let perm = policy
        .logins()
        .roles
        .get(&request.role)
        .ok_or_else(|| refused(LoginRefusal::NoRole))?
        .iter()
        .map(to_wire)
        .collect();
    Ok(pb::AuthRoleGetResponse { header: header(call).await?, perm })
}

pub(super) async fn role_list(
    call: &Call,
    _: pb::AuthRoleListRequest,
) -> Result<pb::AuthRoleListResponse, Status> {
    check_admin(call)?;
    let roles = call.store.host.policy().logins().roles.keys().cloned().collect();
    Ok(pb::AuthRoleListResponse { header: header(call).await?, roles })
}

pub(super) async fn role_delete(call: &Call, request: pb::AuthRoleDeleteRequest) -> Changed {
    change(call, LoginChange::RemoveRole { role: request.role }).await
}

pub(super) async fn role_grant_permission(
    call: &Call,
    request: pb::AuthRoleGrantPermissionRequest,
) -> Changed {
    let permission =
        crate::convert::permission(&request.perm.ok_or_else(|| invalid("permission not given"))?);
    let grant = LoginChange::GrantPermission { role: request.name, permission };
    change(call, grant).await
}

pub(super) async fn role_revoke_permission(
    call: &Call,
    request: pb::AuthRoleRevokePermissionRequest,
) -> Changed {
    let revoke = LoginChange::RevokePermission {
        role: request.role,
        key: request.key,
        end: request.range_end,
    };
    change(call, revoke).await
}
