//! The layer in front of all gRPC services. It identifies each call's original caller from the
//! request metadata, and checks the permission that the method requires. Access to keys is
//! authorized later, where a replica is read or written (`local`).
//!
//! **Invariant:** a method that is not among the [`rows`] is not served.

mod reauthorized;

use std::sync::Arc;

use futures::FutureExt as _;
use http::header::{CONTENT_TYPE, ORIGIN};
use http::{Method, Request};
use kontiki_proto::{ATTEMPT_METADATA, CALLER_METADATA, EXPLAIN_METADATA};
use kontiki_types::access::{Caller, Need, OnBehalf};
use kontiki_types::{CallError, Reject, browser};
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::MetadataMap;

use self::reauthorized::reauthorized;
use super::explain::{self, Explain};
use super::routes::{Answer, Routes, refuse};
use super::table::{self, PACKAGE};
use super::{access, cluster, diagnostics, failed, leases, namespaces, partitioning};
use crate::state::origin::Origin;
use crate::state::this_node::ThisNode;
use crate::transport::KEEP_ALIVE;

/// The methods of the generated services and the permission that each requires, most frequent
/// first.
const METHODS: &[(&str, Need<'static>)] = &[
    ("Kv/Get", Need::Known),
    ("Kv/Put", Need::Known),
    ("Kv/Write", Need::Known),
    ("Kv/Scan", Need::Known),
    ("Kv/BatchGet", Need::Known),
    ("Kv/Delete", Need::Known),
    ("Kv/DeleteRange", Need::Known),
    ("Kv/DeletePrefix", Need::Known),
    ("Kv/Clock", Need::Known),
    ("Kv/Changes", Need::Known),
    ("Kv/OpenSession", Need::Known),
    ("Kv/Stream", Need::Known),
    ("Kv/Validate", Need::Known),
    ("Pinned/Call", Need::Known),
    ("Kv/Step", Need::Node),
    ("Kv/Transactions", Need::Admin),
    ("Watch/Stream", Need::Known),
    ("Watch/Partitions", Need::Map),
    ("Peer/Ping", Need::Node),
    ("Peer/Append", Need::Node),
    ("Peer/Converse", Need::Node),
    ("Peer/Snapshot", Need::Node),
    ("Peer/OpenReplica", Need::Node),
    ("Peer/Rules", Need::Node),
    ("Peer/Record", Need::Node),
];

/// The methods of the other services.
const TABLES: &[&[table::Method]] = &[
    leases::METHODS,
    cluster::METHODS,
    diagnostics::METHODS,
    partitioning::METHODS,
    namespaces::METHODS,
    access::METHODS,
];

/// Returns each method of the `kontiki.v1` package, with the permission that it requires.
fn rows() -> impl Iterator<Item = &'static (&'static str, Need<'static>)> {
    METHODS.iter().chain(TABLES.iter().copied().flatten().map(|method| &method.row))
}

/// The services that need no authorization.
const PUBLIC: [&str; 3] = [
    "/grpc.health.v1.Health/",
    "/grpc.reflection.v1.ServerReflection/",
    "/grpc.reflection.v1alpha.ServerReflection/",
];

/// Authorizes each gRPC call by its method before passing it to a service.
#[derive(Clone)]
pub(super) struct Gate {
    pub(super) this: ThisNode,
    pub(super) routes: Routes,
}

impl Gate {
    pub(super) fn call(&self, request: Request<Body>) -> Answer {
        self.this.dormancy.wake();
        if is_from_page(&request) {
            return refuse(Status::permission_denied(browser::OTHER_ORIGIN));
        }
        let path = request.uri().path();
        let Some(&row) =
            path.strip_prefix(PACKAGE).and_then(|name| rows().find(|(method, _)| *method == name))
        else {
            let is_public = PUBLIC.iter().any(|service| path.starts_with(service));
            return if is_public {
                self.pass_public(request)
            } else {
                refuse(Status::unimplemented(""))
            };
        };
        let origin = match named_origin(&request) {
            Ok(origin) if self.this.authorizer.lags_behind(&origin) => origin,
            Ok(origin) => return self.pass(request, origin, row),
            Err(error) => return refuse(failed(error)),
        };
        let gate = self.clone();
        Box::pin(async move {
            match gate.this.authorizer.catch_up(&origin).await {
                Ok(()) => gate.pass(request, origin, row).await,
                Err(error) => refuse(failed(error)).await,
            }
        })
    }

    fn pass_public(&self, request: Request<Body>) -> Answer {
        let link = super::origin(request.extensions()).link;
        let Some(stranger) =
            link.filter(|link| self.this.access.is_closed() && link.admitted.get().is_none())
        else {
            return self.routes.call(request);
        };
        match stranger.public_calls.clone().try_acquire_owned() {
            Ok(place) => self
                .routes
                .call(request)
                .map(|answer| Ok(super::relay::holding(answer?, place)))
                .boxed(),
            Err(_) => refuse(Status::resource_exhausted(
                "this connection has too many calls under way; end some",
            )),
        }
    }

    fn pass(
        &self,
        mut request: Request<Body>,
        mut origin: Origin,
        (method, need): (&'static str, Need<'static>),
    ) -> Answer {
        let this = &self.this;
        let link = origin.link.as_deref();
        if let Some(link) =
            link.filter(|link| link.proof.caller == Caller::Anonymous && this.access.has_tls())
        {
            link.keyless.get_or_init(|| {
                this.access.refusals.lock().note_keyless(&link.host, this.wall_ms())
            });
        }
        origin.is_counted = match this.authorizer.authorize_counting(&origin, method, need) {
            Ok(is_counted) => is_counted,
            Err(error) => return refuse(failed(error)),
        };

        if let Some(link) = link {
            link.admitted.get_or_init(|| ());
            if method.starts_with("Peer/") {
                link.activity.set_timeout(KEEP_ALIVE.timeout);
                link.activity.enable_reports();
            } else if !link.activity.sends_reports()
                && request.headers().contains_key(ATTEMPT_METADATA)
            {
                link.activity.enable_reports();
            }
        }

        let explain = match request.headers().contains_key(EXPLAIN_METADATA) {
            false => Explain::Nothing,
            true if this.authorizer.may(&origin, Need::Observe) => Explain::Causes,
            true => Explain::Times,
        };

        let span = kontiki_observe::may_trace()
            .then(|| explain::span_of(method, explain::traceparent(request.headers())));

        // The frequent calls are spared this cost, because `local` authorizes each of them when it
        // runs.
        if !matches!(method, "Kv/Get" | "Kv/Put" | "Kv/Write" | "Kv/Stream" | "Pinned/Call") {
            request = request
                .map(|body| reauthorized(body, this.clone(), origin.clone(), (method, need)));
        }

        if origin.is_counted || origin.on_behalf.is_some() {
            request.extensions_mut().insert(origin);
        }

        match span.filter(|span| !span.is_disabled()) {
            None if explain == Explain::Nothing => self.routes.call(request),
            span => explain::observed(
                self.routes.call(request),
                span.unwrap_or_else(tracing::Span::none),
                explain,
            ),
        }
    }
}

/// Returns whether a request must be refused because a web page has caused it. A page cannot send
/// gRPC's content type to this port by itself, so a call that has that type and no certificate
/// comes from a gRPC-Web proxy.
fn is_from_page(request: &Request<Body>) -> bool {
    let is_grpc = || {
        request
            .headers()
            .get(CONTENT_TYPE)
            .is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
    };
    // Browsers name the origin of every POST, so a program's call costs one lookup.
    (request.headers().contains_key(ORIGIN) || request.method() != Method::POST)
        && super::is_other_origin(request)
        && (!is_grpc() || super::origin(request.extensions()).has_certificate())
}

/// Returns the origin of a request, including the callers named in its metadata.
fn named_origin(request: &Request<Body>) -> Result<Origin, CallError> {
    let origin = super::origin(request.extensions());
    if !request.headers().contains_key(CALLER_METADATA) {
        return Ok(origin);
    }
    let bytes = MetadataMap::from_headers(request.headers().clone())
        .get_bin(CALLER_METADATA)
        .and_then(|value| value.to_bytes().ok());
    let bytes = bytes.ok_or_else(|| {
        Reject::invalid(format!("the metadata {CALLER_METADATA} is not valid base64; leave it out"))
    })?;
    Ok(origin.naming(Arc::new(OnBehalf::decode(&bytes)?)))
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use prost_types::FileDescriptorSet;

    use super::*;

    #[test]
    fn each_method_has_one_row_and_each_row_a_method() {
        let files = FileDescriptorSet::decode(kontiki_proto::FILE_DESCRIPTOR_SET).unwrap().file;
        let services = files.iter().flat_map(|file| &file.service);
        let mut methods: Vec<_> = services
            .flat_map(|service| {
                service.method.iter().map(|method| format!("{}/{}", service.name(), method.name()))
            })
            .collect();
        let mut rows: Vec<_> = rows().map(|(method, _)| *method).collect();
        methods.sort();
        rows.sort_unstable();
        assert_eq!(methods, rows);

        for request in files
            .iter()
            .flat_map(|file| &file.message_type)
            .filter(|message| message.name().ends_with("Request"))
        {
            let has = |name: &str| request.field.iter().any(|field| field.name() == name);
            let has_keys =
                ["key", "keys", "prefix", "start", "ops", "reads", "leases"].into_iter().any(has);
            assert!(
                !has_keys || (has("namespace") && has("namespace_id")),
                "{} names no namespace",
                request.name()
            );
        }

        // The gate authorizes only the multiplexed stream as a whole, so no call inside it may
        // require a higher permission than the stream does. A transaction step is the exception and
        // is authorized again where it is served, which
        // `tests/integration/security/transactions.rs` checks.
        let call = files
            .iter()
            .flat_map(|file| &file.message_type)
            .find(|message| message.name() == "StreamCall")
            .unwrap();
        for kind in
            call.field.iter().filter(|field| field.oneof_index.is_some() && field.name() != "step")
        {
            let name = kind
                .type_name()
                .replace(".kontiki.v1.", "Kv/")
                .replace("Request", "")
                .replace("Kv/Pinned", "Pinned/Call");
            assert!(
                METHODS.iter().any(|(method, need)| *method == name && matches!(need, Need::Known)),
                "{name}"
            );
        }
    }
}
