//! `kontiki.v1.Kv`: keys and values over gRPC. If a request has a route (it names a partition and
//! its epoch), the caller has chosen this node, which serves or rejects the request. Without a
//! route, the node's own client finds the right node, with retries and sessions as for any embedded
//! caller.
//!
//! ```text
//!   route: Some ──> Local (this node's replica)
//!   route: None ──> Client ──> Local | another node
//! ```
//!
//! `calls` has the calls that can be made individually or over a multiplexed stream. `answers`
//! implements that stream.

mod answers;
mod calls;
mod pages;

use std::future::Future;
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt, TryFutureExt as _};
use kontiki_client::Client;
use kontiki_client::Seen;
use kontiki_client::rpc::request::{ListTransactions, OpenSession};
use kontiki_client::rpc::{Endpoint as _, EndpointExt as _, changes_options, scan_options};
use kontiki_proto::convert::namespace::Namespaced;
use kontiki_proto::convert::{self, Answerer, Space, header_with_token};
use kontiki_proto::v1::kv_server::Kv;
use kontiki_proto::v1::pinned_server::Pinned;
use kontiki_proto::wire::ITEM_BYTES;
use kontiki_proto::{ROWS_BYTES_METADATA, v1};
use kontiki_types::command::Route;
use kontiki_types::txn::{Branch, Txn};
use kontiki_types::{Bytes, CallError, Read, ReadLevel, Reject, Retry, Write, WriteReply};
use tonic::{Request, Response, Status, Streaming};

use self::answers::Answers;
use super::failure::Failure;
use super::forwarding;
use super::held::Holding;
use super::implement::implement;
use super::metered::{Calls, Undecoded};
use super::{NodeService, client_failed, failed, names_caller, origin, space_of, time_for};
use crate::state::admission::ForwardPlace;
use crate::state::buffers::{Hold, SMALL_REQUEST_BYTES_MAX};
use crate::state::origin::Origin;

/// The minimum number of bytes that protobuf tags and lengths add to each operation of an encoded
/// request.
const ITEM_FRAMING_BYTES: usize = 6;

/// Converts a request's route, or rejects the request if it has none.
fn route_of(route: Option<v1::Route>) -> Result<Route, Reject> {
    route.map(convert::route_from).ok_or_else(|| Reject::invalid("the request has no route"))
}

impl NodeService {
    /// Takes a request apart: the service that acts for its caller, its message, and its timeout.
    #[inline]
    fn accept<T>(&self, request: Request<T>) -> (Self, T, Duration) {
        let service = self.called_from(origin(request.extensions()));
        let time = time_for(&request);
        (service, request.into_inner(), time)
    }

    fn called_from(&self, origin: Origin) -> Self {
        Self { local: self.local.called_from(origin), client: self.client.clone() }
    }

    /// Counts the result of a call in the metrics. It is not an `async fn`, because that future
    /// would store `work` twice.
    fn count<T>(
        &self,
        method: &'static str,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> impl Future<Output = Result<T, Status>> {
        work.map_err(|failure| failure.0)
            .inspect(move |result| self.local.this().metrics.grpc(method, result))
    }

    pub(super) fn counted<T>(
        &self,
        method: &'static str,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> impl Future<Output = Result<Response<T>, Status>> {
        self.count(method, work).map_ok(Response::new)
    }

    fn answerer(&self, route: Route) -> Answerer {
        Answerer { node: self.local.this().node, partition: route.partition }
    }

    /// Returns the header of a forwarded call's response, which has the read token.
    fn header<T>(&self, seen: &Seen<T>) -> v1::ResponseHeader {
        header_with_token(self.local.this().node, &seen.token, seen.age_ms)
    }

    async fn write_here(
        &self,
        route: Route,
        write: Write<Bytes>,
        time: Duration,
    ) -> Result<WriteReply, CallError> {
        Ok(self.local.commit(route, write.into(), Vec::new(), time).await?.1)
    }

    #[inline]
    fn space(&self, request: &mut (impl Namespaced + Holding)) -> Result<Space, CallError> {
        space_of(&self.local, request)
    }

    /// Returns the node's own client with the caller's namespace, timeout and permissions, and an
    /// admission slot for a forwarded call.
    fn forward(&self, space: Space, time: Duration) -> Result<(Client, ForwardPlace), Retry> {
        let this = self.local.this();
        let place = this.admission.forward_in(this.access.tenants(), space.id())?;
        let mut client = self.client.rpc().in_namespace(space.id()).with_timeout(time);
        if names_caller(this, self.local.origin()) {
            client = forwarding(&client, &self.local);
        }
        Ok((client, place))
    }

    /// Reserves memory for a write that is being forwarded. The memory is charged to the write's
    /// namespace, so that one namespace cannot use up the whole pool while its quota delays its
    /// writes.
    fn count_forwarded(&self, txn: &Txn) -> Result<Option<Hold>, Retry> {
        // Charge for each list item as the `requests` pool does, so that the `requests` pool cannot
        // fill up before the `forwarded` pool.
        let items = txn.write.conditions.len()
            + txn.write.ops.len()
            + txn.otherwise.as_ref().map_or(0, Vec::len);
        let encoded = txn.size_bytes() + items * ITEM_FRAMING_BYTES;
        let bytes =
            if encoded > SMALL_REQUEST_BYTES_MAX { encoded + items * ITEM_BYTES } else { encoded };
        self.local.this().buffers.forwarded.admit(txn.namespace().0 as usize, bytes)
    }

    /// Returns the reader of the caller's multiplexed stream.
    fn calls_of(&self, body: &Undecoded) -> Calls {
        let this = self.local.this();
        let origin = self.local.origin();
        let may_step =
            !this.access.is_closed() || (origin.is_from_node() && origin.on_behalf.is_none());
        Calls::new(body, (this.buffers.requests.clone(), origin.account()), may_step)
    }

    /// Sends a write to the right node on the caller's behalf. Returns the branch taken, the reply,
    /// and a header with the read token.
    async fn write_anywhere(
        &self,
        txn: Txn,

        time: Duration,
    ) -> Result<((Branch, WriteReply), v1::ResponseHeader), Failure> {
        let (client, _place) = self.forward(Space::named(txn.namespace().0), time)?;
        let _counted = self.count_forwarded(&txn)?;
        let seen = client.rpc().commit_or_page(txn).await?;
        let header = self.header(&seen);
        Ok((seen.value, header))
    }

    async fn scan_page(
        &self,
        mut request: v1::ScanRequest,
        time: Duration,
    ) -> Result<v1::ScanResponse, Failure> {
        let route = route_of(request.route)?;
        let turn = request.turn.take().map(convert::turn).transpose()?;
        let (level, read) = convert::read_of_scan(request)?.body;
        let (reply, held) = match turn {
            Some(turn) => self.local.read_in_turn(route, level, read, turn, time).await?,
            None => (self.local.read(route, level, read, time).await?, Vec::new()),
        };
        let response = convert::scan_response(self.answerer(route), reply)?;
        Ok(v1::ScanResponse { has_turn: !held.is_empty(), ..response })
    }

    fn scan_all(
        &self,
        space: Space,
        request: v1::ScanRequest,
        time: Duration,
    ) -> Result<Scanned, Failure> {
        let count_only = request.count_only;
        let options = scan_options(request)?;
        let (client, place) = self.forward(space, time)?;
        let node = self.local.this().node;
        let pages = client.scan_pages(options).map(move |page| {
            let page = page.map_err(client_failed)?;
            Ok(v1::ScanResponse {
                header: Some(header_with_token(node, &page.token, page.age_ms)),
                rows: page.rows.into_iter().map(convert::user_row).collect(),
                resume: page.resume,
                snapshot_version: page.version.0,
                has_turn: false,
                count: count_only.then_some(page.count),
            })
        });
        Ok(pages::paced(self.local.this().clone(), (space.id(), place), pages))
    }

    async fn changes_page(
        &self,
        request: v1::ChangesRequest,
        time: Duration,
    ) -> Result<v1::ChangesResponse, Failure> {
        let route = route_of(request.route)?;
        let (at, changes) = convert::read_of_changes(request)?.body;
        let reply =
            self.local.read(route, ReadLevel::Snapshot(at), Read::Changes(changes), time).await?;
        Ok(convert::changes_response(self.answerer(route), reply)?)
    }

    fn changes_all(
        &self,
        space: Space,
        request: v1::ChangesRequest,
        time: Duration,
    ) -> Result<Changed, Failure> {
        let options = changes_options(request)?;
        let (client, place) = self.forward(space, time)?;
        let node = self.local.this().node;
        let pages = client.changes(options).map(move |page| {
            let page = page.map_err(client_failed)?;
            Ok(v1::ChangesResponse {
                header: Some(header_with_token(node, &page.token, 0)),
                changes: page.changes.into_iter().map(convert::user_change).collect(),
                resume: page.resume,
                snapshot_version: page.version.0,
            })
        });
        Ok(pages::paced(self.local.this().clone(), (space.id(), place), pages))
    }
}

type Scanned = BoxStream<'static, Result<v1::ScanResponse, Status>>;
type Changed = BoxStream<'static, Result<v1::ChangesResponse, Status>>;

implement!(
    #[async_trait]
    impl Pinned for NodeService {
        async fn call(
            &self,
            request: Request<v1::PinnedRequest>,
        ) -> Result<Response<v1::PinnedResponse>, Status> {
            let (service, request, time) = self.accept(request);
            service.answer_pinned(request, time).await.map(Response::new)
        }
    }
);

implement!(
    #[async_trait]
    impl Kv for NodeService {
        type ScanStream = Scanned;
        type ChangesStream = Changed;
        type StreamStream = Answers;

        async fn get(
            &self,
            request: Request<v1::GetRequest>,
        ) -> Result<Response<v1::GetResponse>, Status> {
            let (kv, request, time) = self.accept(request);
            kv.answer_get(request, time).await.map(Response::new)
        }

        async fn batch_get(
            &self,
            request: Request<v1::BatchGetRequest>,
        ) -> Result<Response<v1::BatchGetResponse>, Status> {
            let (kv, request, time) = self.accept(request);
            kv.answer_batch_get(request, time).await.map(Response::new)
        }

        async fn put(
            &self,
            request: Request<v1::PutRequest>,
        ) -> Result<Response<v1::PutResponse>, Status> {
            let (kv, request, time) = self.accept(request);
            kv.answer_put(request, time).await.map(Response::new)
        }

        async fn delete(
            &self,
            request: Request<v1::DeleteRequest>,
        ) -> Result<Response<v1::DeleteResponse>, Status> {
            let (kv, request, time) = self.accept(request);
            kv.answer_delete(request, time).await.map(Response::new)
        }

        async fn delete_range(
            &self,
            request: Request<v1::DeleteRangeRequest>,
        ) -> Result<Response<v1::DeleteRangeResponse>, Status> {
            let (kv, mut request, time) = self.accept(request);
            kv.counted("Kv/DeleteRange", async {
                let space = kv.space(&mut request)?;
                let (start, end) = (request.start.clone(), request.end.clone());
                let asked = convert::write_of_delete_range(request)?;
                if let Some(route) = asked.route {
                    let reply = kv.write_here(route, asked.body, time).await?;
                    return Ok(convert::delete_range_response(kv.answerer(route), &reply)?);
                }
                let (client, _place) = kv.forward(space, time)?;
                let seen = client.rpc().delete_pages(start, end).await?;
                let header = Some(kv.header(&seen));
                Ok(v1::DeleteRangeResponse { header, deleted: seen.value, resume: None })
            })
            .await
        }

        async fn delete_prefix(
            &self,
            request: Request<v1::DeletePrefixRequest>,
        ) -> Result<Response<v1::DeletePrefixResponse>, Status> {
            let (kv, mut request, time) = self.accept(request);
            kv.counted("Kv/DeletePrefix", async {
                let space = kv.space(&mut request)?;
                let (start, end) = convert::bounds_of_prefix(request.prefix)?;
                let (client, _place) = kv.forward(space, time)?;
                let seen = client.rpc().delete_pages(start, end).await?;
                let header = Some(kv.header(&seen));
                Ok(v1::DeletePrefixResponse { header, deleted: seen.value })
            })
            .await
        }

        async fn scan(
            &self,
            request: Request<v1::ScanRequest>,
        ) -> Result<Response<Self::ScanStream>, Status> {
            let (kv, mut request, time) = self.accept(request);
            kv.counted("Kv/Scan", async {
                let space = kv.space(&mut request)?;
                if request.route.is_some() {
                    let page = kv.scan_page(request, time).await?;
                    return Ok(stream::iter([Ok(page)]).boxed());
                }
                kv.scan_all(space, request, time)
            })
            .await
        }

        async fn changes(
            &self,
            request: Request<v1::ChangesRequest>,
        ) -> Result<Response<Self::ChangesStream>, Status> {
            let (kv, mut request, time) = self.accept(request);
            kv.counted("Kv/Changes", async {
                let space = kv.space(&mut request)?;
                if request.route.is_some() {
                    let page = kv.changes_page(request, time).await?;
                    return Ok(stream::iter([Ok(page)]).boxed());
                }
                kv.changes_all(space, request, time)
            })
            .await
        }

        async fn write(
            &self,
            request: Request<v1::WriteRequest>,
        ) -> Result<Response<v1::WriteResponse>, Status> {
            let (kv, request, time) = self.accept(request);
            kv.answer_write(request, time).await.map(Response::new)
        }

        async fn validate(
            &self,
            request: Request<v1::ValidateRequest>,
        ) -> Result<Response<v1::ValidateResponse>, Status> {
            let (kv, request, time) = self.accept(request);
            kv.answer_validate(request, time).await.map(Response::new)
        }

        async fn step(
            &self,
            request: Request<v1::StepRequest>,
        ) -> Result<Response<v1::StepResponse>, Status> {
            let (kv, request, time) = self.accept(request);
            kv.answer_step(request, time).await.map(Response::new)
        }

        async fn transactions(
            &self,
            request: Request<v1::TransactionsRequest>,
        ) -> Result<Response<v1::TransactionsResponse>, Status> {
            let (kv, _, time) = self.accept(request);
            kv.counted("Kv/Transactions", async {
                let listed = kv.local.send(ListTransactions, time).await?;
                Ok(v1::TransactionsResponse {
                    transactions: listed.into_iter().map(Into::into).collect(),
                })
            })
            .await
        }

        async fn open_session(
            &self,
            request: Request<v1::OpenSessionRequest>,
        ) -> Result<Response<v1::OpenSessionResponse>, Status> {
            let (kv, mut request, time) = self.accept(request);
            kv.counted("Kv/OpenSession", async {
                let space = kv.space(&mut request)?;
                if let Some(route) = request.route.map(convert::route_from) {
                    let session = kv.local.send(OpenSession { route }, time).await?;
                    return Ok(convert::open_session_response(kv.answerer(route), session));
                }
                let (client, _place) = kv.forward(space, time)?;
                let seen = client.open_session(request.key).await?;
                let from = Answerer { node: kv.local.this().node, partition: seen.value.partition };
                let header = Some(header_with_token(kv.local.this().node, &seen.token, 0));
                Ok(v1::OpenSessionResponse {
                    header,
                    ..convert::open_session_response(from, seen.value)
                })
            })
            .await
        }

        async fn clock(
            &self,
            request: Request<v1::ClockRequest>,
        ) -> Result<Response<v1::ClockResponse>, Status> {
            let (kv, request, time) = self.accept(request);
            kv.answer_clock(request, time).await.map(Response::new)
        }

        async fn stream(
            &self,
            request: Request<Streaming<v1::StreamRequest>>,
        ) -> Result<Response<Self::StreamStream>, Status> {
            let mut kv = self.called_from(origin(request.extensions()));
            let stated = request
                .metadata()
                .get(ROWS_BYTES_METADATA)
                .and_then(|bytes| bytes.to_str().ok()?.parse().ok());
            kv.local.rows_bytes_max = stated.unwrap_or(u32::MAX);

            let body = request
                .extensions()
                .get::<Undecoded>()
                .expect("invariant: the service is called through `metered`");
            let calls = kv.calls_of(body);
            kv.counted("Kv/Stream", async { Ok(Answers::new(kv.clone(), calls)) }).await
        }
    }
);
