//! Decides whose permissions apply to a call: those of a token, of the connection, or of any trusted certificate.

use std::sync::Arc;

use http::HeaderMap;
use http::header::{AUTHORIZATION, HeaderName};
use kontiki_types::access::Need;
use tonic::{Code, Status};

use crate::error::{etcd, failed};
use crate::host::Caller;

/// The headers that may carry a token, in gRPC and in the gateway.
static TOKEN_HEADERS: [HeaderName; 3] =
    [HeaderName::from_static("token"), AUTHORIZATION, HeaderName::from_static("grpc-metadata-token")];

/// The name prefixes of the methods that any trusted certificate may call, if the node is configured to accept all trusted
/// certificates. The other methods change the cluster itself.
const OF_THE_KEYS: [&str; 12] = [
    "etcdserverpb.KV/",
    "etcdserverpb.Watch/",
    "etcdserverpb.Lease/",
    "v3lockpb.Lock/",
    "v3electionpb.Election/",
    "etcdserverpb.Cluster/MemberList",
    "etcdserverpb.Maintenance/Status",
    "etcdserverpb.Maintenance/Alarm",
    "etcdserverpb.Maintenance/Defragment",
    "etcdserverpb.Maintenance/Hash",
    "etcdserverpb.Maintenance/Snapshot",
    "etcdserverpb.Auth/AuthStatus",
];

/// Returns whether a method needs no identity. Clients with a password look for members before they log in.
pub(super) fn is_public(method: &str, has_auth: bool) -> bool {
    match method {
        "etcdserverpb.Auth/Authenticate" => true,
        "etcdserverpb.Cluster/MemberList" | "etcdserverpb.Maintenance/Status" => has_auth,
        _ => false,
    }
}

/// Returns the token of a request. A token that is not valid text is returned as the empty token, which no user has.
fn token_of(headers: &HeaderMap) -> Option<&str> {
    let value = TOKEN_HEADERS.iter().find_map(|name| headers.get(name).filter(|value| !value.is_empty()))?;
    let text = value.to_str().unwrap_or_default();
    Some(text.strip_prefix("Bearer ").unwrap_or(text))
}

/// Returns the caller whose permissions apply, and checks that the cluster knows this caller. As in etcd, a token takes
/// precedence over a certificate, and is ignored while authentication is disabled.
pub(super) fn identify(
    connection: Arc<dyn Caller>,
    method: &'static str,
    has_auth: bool,
    headers: &HeaderMap,
) -> Result<Arc<dyn Caller>, Status> {
    let other = if has_auth {
        let invalid = || etcd(Code::Unauthenticated, "invalid auth token");
        // Accept an expired token for lease renewals. A client that only renews a lease never logs in again, and must not lose
        // the lease when it reconnects.
        let may_be_expired = method.ends_with("/LeaseKeepAlive");
        token_of(headers).map(|token| connection.with_token(token, may_be_expired).ok_or_else(invalid)).transpose()?
    } else {
        connection.by_certificate().filter(|_| OF_THE_KEYS.iter().any(|start| method.starts_with(start)))
    };
    let caller = other.unwrap_or(connection);
    caller.judge(method, Need::Known).map_err(failed)?;
    Ok(caller)
}
