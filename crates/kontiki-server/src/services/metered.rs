//! Counts the bytes of calls against the node's memory budget (`state/buffers.rs`), below the layer
//! that decodes them.
//!
//! ```text
//!   unary request ──── upload: counted from its announced length ── lists: items counted ──> decoder ──> service
//!   Kv.Stream ──────── calls: split into calls, each treated like a unary request ─────────────────────> service
//!   other streams ──── streamed: counted at their largest message ─────────────────────────> decoder ──> service
//!   large response <── download: counted until the last piece is taken <──────────────────── encoder <── service
//! ```
//!
//! A request that does not fit is rejected rather than queued, because HTTP/2 would buffer the
//! bytes of all waiting requests. Messages between replicas, transaction steps and lease renewals
//! are never counted. The limit on list items applies even without a budget.

mod calls;
mod download;
mod lists;
mod streamed;
#[cfg(test)]
mod tests;
mod upload;

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use http::{Request, Response};
use kontiki_proto::error;
use kontiki_types::CallError;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service};
use tonic::server::NamedService;

pub(super) use self::calls::{Arrival, Calls, Undecoded};
pub(super) use self::download::{Download, WhenFull};
use self::lists::{Checked, SCHEMA};
pub(super) use self::upload::Upload;
use crate::state::buffers::Buffers;
use crate::state::origin::Origin;

/// The size of the compression flag and the length that precede a gRPC message.
const PREFIX_BYTES: usize = 5;

fn status(error: CallError) -> Status {
    error::to_status(&error)
}

/// A service whose calls are counted against the node's memory budget, if it has one.
#[derive(Clone)]
pub(crate) struct Metered<S> {
    service: S,
    buffers: Option<Arc<Buffers>>,
}

impl<S> Metered<S> {
    pub(crate) fn new(service: S, buffers: Option<&Arc<Buffers>>) -> Self {
        Self { service, buffers: buffers.cloned() }
    }
}

impl<S: NamedService> NamedService for Metered<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for Metered<S>
where
    S: Service<
            Request<Body>,
            Response = Response<Body>,
            Error = Infallible,
            Future = BoxFuture<Response<Body>, Infallible>,
        >,
    S: NamedService,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = S::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let (mut head, mut body) = request.into_parts();
        let name = head.uri.path().trim_start_matches('/');
        if name == "kontiki.v1.Kv/Stream" {
            head.extensions.insert(Undecoded::new(body));
            return self.service.call(Request::from_parts(head, Body::empty()));
        }

        let account = head.extensions.get::<Origin>().map_or(0, Origin::account);

        // Transaction steps and lease renewals are exempt. A step's coordinator has already been
        // admitted and must be able to finish, and a refused renewal would let leases expire.
        let buffers = self
            .buffers
            .as_ref()
            .filter(|_| !matches!(name, "kontiki.v1.Kv/Step" | "kontiki.v1.Leases/Renew"));
        let is_data = matches!(S::NAME, "kontiki.v1.Kv" | "kontiki.v1.Pinned");
        let upload = buffers.map(|buffers| {
            Upload::new(if is_data { &buffers.requests } else { &buffers.control }.clone(), account)
        });
        if let Some(upload) = &upload {
            let is_stream = name == "kontiki.v1.Watch/Stream";
            body = if is_stream {
                upload.count_stream(body, true, status)
            } else {
                upload.count(body, true, status)
            };
        }

        if let Some(lists) = SCHEMA.lists(name) {
            body = Checked::wrap(body, lists, upload.clone());
        }

        let is_read = matches!(
            name.strip_prefix("kontiki.v1.Kv/"),
            Some("Get" | "BatchGet" | "Scan" | "Changes")
        );
        let responses = buffers.filter(|_| is_read).map(|buffers| buffers.responses.clone());
        let response = self.service.call(Request::from_parts(head, body));
        let Some(upload) = upload else { return response };
        Box::pin(async move {
            let response = response.await?;
            drop(upload);
            Ok(match responses {
                Some(pool) => {
                    response.map(|body| Download::count(body, pool, account, WhenFull::Refuse))
                }
                None => response,
            })
        })
    }
}
