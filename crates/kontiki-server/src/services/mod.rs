//! The gRPC services. They only convert requests into calls to the layer below, and results into
//! responses. This node serves the requests that have a route (that name a partition and its
//! epoch). The others go to the node's own client, which finds the right node.

mod access;
mod cluster;
mod diagnostics;
#[cfg(feature = "etcd")]
pub(crate) mod etcd;
mod explain;
mod failure;
mod gate;
pub(crate) mod grpc;
mod held;
pub(crate) mod http;
mod implement;
mod kv;
mod leases;
mod metered;
mod namespaces;
mod partitioning;
mod peer;
mod relay;
mod routes;
mod table;
mod watch;

use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt as _};
use kontiki_client::Client;
use kontiki_proto::convert::Space;
use kontiki_proto::convert::namespace::Namespaced;
use kontiki_proto::{ATTEMPT_METADATA, CLUSTER_METADATA, error};
use kontiki_types::access::Proof;
use kontiki_types::{CallError, ClusterId, Error, Reject, Version};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status};

use self::held::Holding;
use crate::local::Local;
use crate::state::origin::{Link, Origin};
use crate::state::this_node::ThisNode;

/// What every service but `Peer` works with. Cheap to clone.
#[derive(Clone)]
struct NodeService {
    /// Serves the calls that this node can answer.
    local: Local,
    /// Sends the calls that need another node.
    client: Client,
}

/// Converts the error of an endpoint, or a rejection, into a gRPC status.
fn failed(error: impl Into<CallError>) -> Status {
    error::to_status(&error.into())
}

/// Converts an error of the node's own client into a gRPC status.
fn client_failed(error: Error) -> Status {
    error::error_to_status(&error)
}

fn stopping() -> Status {
    Status::unavailable("the node is stopping")
}

/// Ends a stream with an error once `stop` is cancelled. Otherwise a caller would mistake a partial
/// result for a complete one.
fn until_stopped<T: Send + 'static>(
    stop: &CancellationToken,
    items: impl Stream<Item = Result<T, Status>> + Send + 'static,
) -> BoxStream<'static, Result<T, Status>> {
    let stop = stop.clone();
    let items = items.take_until(stop.clone().cancelled_owned());
    let ending = stream::once(async move { stop.is_cancelled().then(|| Err(stopping())) });
    items.chain(ending.filter_map(std::future::ready)).boxed()
}

/// Returns the origin of a request (its connection and callers), as recorded by the connection and
/// by `Gate`.
fn origin(extensions: &::http::Extensions) -> Origin {
    extensions.get().cloned().unwrap_or_else(|| Origin::over(Link::new("", Proof::PLAIN)))
}

/// Returns whether a browser makes a request for a web page of another origin.
fn is_other_origin<B>(request: &::http::Request<B>) -> bool {
    let header =
        |name: &'static str| request.headers().get(name).map(::http::HeaderValue::as_bytes);
    let authority = request.uri().authority().map(::http::uri::Authority::as_str);
    kontiki_types::browser::is_other_origin(
        request.method() == ::http::Method::GET,
        authority,
        header,
    )
}

/// Resolves a request's namespace. A name is replaced by the id, which is the field that the
/// conversions read.
#[inline]
fn space_of(local: &Local, request: &mut (impl Namespaced + Holding)) -> Result<Space, CallError> {
    let (name, id) = request.namespace_fields();
    match (name.is_empty(), *id) {
        (true, 0) => {}
        (true, _) => local.this().authorizer.check_namespace_known(Space::named(*id).id())?,
        (false, 0) => {
            let found =
                local.this().authorizer.namespace_called(local.origin(), &std::mem::take(name))?;
            *id = found.0;
            let named_at = local
                .this()
                .access
                .policy()
                .namespaces()
                .get(found)
                .map_or(Version::ZERO, |one| one.named_at);
            if named_at > Version::ZERO {
                request.held().into_iter().try_for_each(|held| held.check(named_at))?;
            }
            return Ok(Space::named(found.0));
        }
        (false, _) => {
            return Err(Reject::invalid(
                "the request has a namespace and a namespace_id; give one of them",
            )
            .into());
        }
    }
    Ok(Space::named(*id))
}

/// Returns whether a forwarded call must identify its original caller. A node with TLS always does
/// so, because the receiver may already know that the cluster requires authentication, and would
/// otherwise give the call a node's permissions.
fn names_caller(this: &ThisNode, origin: &Origin) -> bool {
    !this.access.is_unused() || origin.on_behalf.is_some()
}

/// Returns the node's client with the permissions of `local`'s caller. The client identifies the
/// caller even where other calls would not, because a watch is long-lived and the cluster may start
/// requiring authentication meanwhile.
fn forwarding(client: &Client, local: &Local) -> Client {
    client.rpc().on_behalf(local.this().authorizer.forwarded(local.origin()))
}

/// Rejects calls addressed to another cluster, before anything else is checked.
pub(crate) fn only_this_cluster(
    this: &ThisNode,
    metadata: &::http::HeaderMap,
) -> Result<(), Status> {
    let Some(said) = metadata.get(CLUSTER_METADATA) else { return Ok(()) };
    let asked = said.to_str().ok().and_then(ClusterId::parse);
    let asked = asked.ok_or_else(|| {
        Reject::invalid(format!(
            "the metadata {CLUSTER_METADATA} is not a UUID; give the cluster's id or leave it \
                 out"
        ))
    });
    asked.and_then(|asked| this.own.check_cluster(Some(asked))).map_err(failed)
}

/// Like [`only_this_cluster`], for the services that have streams or data. It also rejects calls
/// that carry a cluster id while this node's cluster id is provisional. The provisional id may also
/// be that of a former cluster with the same members, and that cluster's clients must not open a
/// stream that survives into the new cluster.
pub(crate) fn only_this_founded_cluster(
    this: &ThisNode,
    metadata: &::http::HeaderMap,
) -> Result<(), Status> {
    if this.own.is_id_provisional() && metadata.contains_key(CLUSTER_METADATA) {
        let why =
            format!("{} does not know its cluster yet: the cluster is being created", this.node);
        return Err(failed(CallError::unavailable(why)));
    }
    only_this_cluster(this, metadata)
}

/// The timeout for callers that set no deadline.
const DEADLINE_DEFAULT: Duration = Duration::from_secs(10);
/// The maximum timeout of a call, whatever its caller requests.
const DEADLINE_MAX: Duration = Duration::from_secs(300);
/// Subtracted from the caller's timeout, so that a response that explains the outcome still arrives
/// in time.
const DEADLINE_MARGIN: Duration = Duration::from_millis(20);

/// Returns a call's timeout: that of the `grpc-timeout` header, or the per-attempt timeout if it is
/// shorter.
fn time_for<T>(request: &Request<T>) -> Duration {
    let header = |name: &str| request.metadata().get(name)?.to_str().ok();
    let attempt =
        header(ATTEMPT_METADATA).and_then(|ms| ms.parse().ok()).map(Duration::from_millis);
    time_within(
        header("grpc-timeout")
            .and_then(kontiki_types::grpc_timeout::parse)
            .into_iter()
            .chain(attempt)
            .min(),
    )
}

/// Returns a call's effective timeout, given the one that its caller requested, if any.
fn time_within(stated: Option<Duration>) -> Duration {
    let time = stated.unwrap_or(DEADLINE_DEFAULT).min(DEADLINE_MAX);
    time.saturating_sub(DEADLINE_MARGIN.min(time / 4))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_timeout(value: &'static str) -> tonic::Request<()> {
        let mut request = tonic::Request::new(());
        request
            .metadata_mut()
            .insert("grpc-timeout", tonic::metadata::MetadataValue::from_static(value));
        request
    }

    #[test]
    fn the_callers_deadline_rules_within_bounds() {
        assert_eq!(time_for(&with_timeout("2S")), Duration::from_millis(1980));
        assert_eq!(time_for(&with_timeout("8m")), Duration::from_millis(6));
        assert_eq!(time_for(&with_timeout("99999999H")), DEADLINE_MAX - DEADLINE_MARGIN);
        for nonsense in ["", "S", "1", "1x", "123456789S", "-1S"] {
            assert_eq!(
                time_for(&with_timeout(nonsense)),
                DEADLINE_DEFAULT - DEADLINE_MARGIN,
                "{nonsense}"
            );
        }
        let mut attempt = with_timeout("60S");
        attempt.metadata_mut().insert(ATTEMPT_METADATA, 2000.into());
        assert_eq!(time_for(&attempt), Duration::from_millis(1980));
        assert_eq!(time_for(&tonic::Request::new(())), DEADLINE_DEFAULT - DEADLINE_MARGIN);
    }
}
