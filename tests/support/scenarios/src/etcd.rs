//! etcd clients. They use etcd's gRPC API on any node, and switch to another node after an error or
//! at random.

pub mod judge;

use std::sync::Arc;
use std::time::Duration;

use futures::channel::mpsc;
use hyper_util::rt::TokioIo;
use kontiki_client::Dial;
use kontiki_client::admin::Credentials;
use kontiki_etcd::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kontiki_etcd::pb::etcdserverpb::watch_request::RequestUnion;
use kontiki_etcd::pb::etcdserverpb::{self as pb, request_op::Request};
use kontiki_etcd::pb::mvccpb::KeyValue;
use kontiki_types::{Bytes, Error};
use prost::Message;
use tokio::time::timeout;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use tonic_prost::ProstCodec;

use self::judge::{Told, Watched};
use crate::{Actor, CALL_TIMEOUT};

/// The name of the count of compare-and-swaps that succeeded.
pub const SWAPS: &str = "swaps through etcd's API";

/// The number of keys. Each key is a single digit.
const KEYS: u64 = 8;
/// A watcher that has received nothing for this long requests a progress notification. After three
/// such periods it disconnects.
const QUIET: Duration = Duration::from_millis(200);

fn digit(number: u64) -> Bytes {
    number.to_string().into()
}

fn revision(header: Option<pb::ResponseHeader>) -> i64 {
    header.unwrap_or_default().revision
}

/// A caller with its connection.
struct Etcd {
    actor: Actor,
    grpc: Grpc<Channel>,
}

async fn connect(actor: &mut Actor) -> Grpc<Channel> {
    Grpc::new(actor.world.etcd(&mut actor.dice).await)
}

/// Returns a gRPC channel that connects to `addr` on its first call.
///
/// # Errors
/// If TLS cannot be set up with the credentials.
pub fn channel(
    dial: Arc<dyn Dial>,
    credentials: Option<Credentials>,
    addr: String,
) -> Result<Channel, Error> {
    let guard = credentials.map(|credentials| dial.guard(credentials)).transpose()?;
    let connector = tower::service_fn(move |_| {
        let dial = Arc::clone(&dial);
        let addr = addr.clone();
        let guard = guard.clone();
        async move {
            let io = dial.dial(addr.clone()).await?;
            let io = if let Some(guard) = guard { guard.connect(io, &addr).await? } else { io };
            Ok::<_, std::io::Error>(TokioIo::new(io))
        }
    });
    Ok(Endpoint::from_static("http://node").connect_with_connector_lazy(connector))
}

/// Writes, reads and compacts until the clients stop.
pub async fn write(mut actor: Actor) {
    let mut etcd = Etcd { grpc: connect(&mut actor).await, actor };
    while etcd.actor.turn().await {
        let done = match etcd.actor.dice.below(20) {
            0 if etcd.actor.world.setting().compacts_etcd => etcd.compact().await,
            0..3 => etcd.delete().await,
            3..8 => etcd.read().await.map(drop),
            8 => etcd.lease().await,
            _ => etcd.put(0).await,
        };
        if done.is_none() || etcd.actor.dice.chance(1, 30) {
            etcd.grpc = connect(&mut etcd.actor).await;
        }
    }
    // This final put must eventually succeed, or the run fails.
    while etcd.put(0).await.is_none() {
        etcd.actor.breathe().await;
        etcd.grpc = connect(&mut etcd.actor).await;
    }
}

/// Replaces the value of one key by compare-and-swap, until the clients stop.
pub async fn swap(mut actor: Actor) {
    let mut etcd = Etcd { grpc: connect(&mut actor).await, actor };
    while etcd.actor.turn().await {
        if etcd.swap().await.is_none() || etcd.actor.dice.chance(1, 30) {
            etcd.grpc = connect(&mut etcd.actor).await;
        }
    }
}

/// Watches until the clients stop, and all acknowledged changes have been seen.
pub async fn watch(mut actor: Actor) {
    let mut etcd = Etcd { grpc: connect(&mut actor).await, actor };
    while etcd.actor.turn().await || etcd.actor.world.seen().etcd.lacks_events() {
        if etcd.watch().await.is_none() {
            etcd.actor.breathe().await;
        }
        etcd.grpc = connect(&mut etcd.actor).await;
    }
}

impl Etcd {
    /// Reports a violation if no fault can explain the error.
    fn failed(&self, what: &str, status: &Status) {
        let is_of_transport = std::error::Error::source(status).is_some();
        let is_expected = match status.code() {
            Code::Unavailable | Code::ResourceExhausted | Code::NotFound => true,
            Code::OutOfRange => what == "KV/Compact",
            _ => is_of_transport,
        };
        if !is_expected {
            self.actor.world.violated(format!("etcd: {what} gets {status}"));
        }
    }

    async fn call<Q: Message + 'static, A: Message + Default + 'static>(
        &mut self,
        method: &str,
        request: Q,
    ) -> Option<A> {
        let path = format!("/etcdserverpb.{method}").parse().ok()?;
        let called = async {
            self.grpc.ready().await.ok()?;
            Some(self.grpc.unary(tonic::Request::new(request), path, ProstCodec::default()).await)
        };
        let answer = timeout(CALL_TIMEOUT, called).await.ok()??;
        Some(answer.inspect_err(|status| self.failed(method, status)).ok()?.into_inner())
    }

    fn range(&mut self) -> (Bytes, Bytes) {
        let start = self.actor.dice.below(KEYS);
        (digit(start), digit(self.actor.dice.between(start + 1, KEYS)))
    }

    /// Puts up to three keys in descending order, to check that events follow the order of the
    /// operations.
    async fn put(&mut self, lease: i64) -> Option<()> {
        let first = self.actor.dice.below(KEYS - 2);
        let count = self.actor.dice.between(1, 3);
        let pairs: Vec<_> = (first..first + count)
            .rev()
            .map(|key| (digit(key), Bytes::from(self.actor.value())))
            .collect();
        let put = |(key, value)| pb::RequestOp {
            request: Some(Request::RequestPut(pb::PutRequest {
                key,
                value,
                lease,
                ..Default::default()
            })),
        };
        let txn = pb::TxnRequest {
            success: pairs.iter().cloned().map(put).collect(),
            ..Default::default()
        };
        let answer: pb::TxnResponse = self.call("KV/Txn", txn).await?;
        self.actor.world.seen().etcd.acknowledged.push((revision(answer.header), pairs));
        Some(())
    }

    async fn swap(&mut self) -> Option<()> {
        let key = digit(0);
        let pairs = self.read().await?;
        let modified =
            pairs.iter().find(|pair| pair.key == key).map_or(0, |pair| pair.mod_revision);
        let compare = pb::Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: key.clone(),
            range_end: Bytes::new(),
            target_union: Some(TargetUnion::ModRevision(modified)),
        };

        let value = Bytes::from(self.actor.value());
        let put = pb::PutRequest { key: key.clone(), value: value.clone(), ..Default::default() };
        let put = pb::RequestOp { request: Some(Request::RequestPut(put)) };
        let txn = pb::TxnRequest { compare: vec![compare], success: vec![put], failure: vec![] };
        let answer: pb::TxnResponse = self.call("KV/Txn", txn).await?;
        if answer.succeeded {
            self.actor.world.count(SWAPS, 1);
            self.actor.world.seen().etcd.swapped(key, value, modified, revision(answer.header));
        }
        Some(())
    }

    async fn delete(&mut self) -> Option<()> {
        let (key, range_end) = self.range();
        let answer: pb::DeleteRangeResponse = self
            .call("KV/DeleteRange", pb::DeleteRangeRequest { key, range_end, prev_kv: true })
            .await?;
        let pairs: Vec<_> =
            answer.prev_kvs.into_iter().map(|pair| (pair.key, Bytes::new())).collect();
        self.actor
            .world
            .seen()
            .etcd
            .acknowledged
            .extend((!pairs.is_empty()).then_some((revision(answer.header), pairs)));
        Some(())
    }

    /// Puts keys under a lease, and then revokes the lease or lets it expire.
    async fn lease(&mut self) -> Option<()> {
        let pb::LeaseGrantResponse { id, .. } =
            self.call("Lease/LeaseGrant", pb::LeaseGrantRequest { ttl: 2, id: 0 }).await?;
        self.put(id).await?;
        if self.actor.dice.chance(1, 2) {
            self.call::<_, pb::LeaseRevokeResponse>(
                "Lease/LeaseRevoke",
                pb::LeaseRevokeRequest { id },
            )
            .await?;
        }
        Some(())
    }

    async fn read(&mut self) -> Option<Vec<KeyValue>> {
        let serializable = self.actor.dice.chance(1, 3);
        let newest = self.actor.world.seen().etcd.newest();
        let all = pb::RangeRequest {
            key: digit(0),
            range_end: digit(KEYS),
            serializable,
            ..Default::default()
        };
        let pb::RangeResponse { header, kvs, .. } = self.call("KV/Range", all).await?;
        if !serializable && revision(header) < newest {
            self.actor.world.violated(format!(
                "etcd: a range is read at {}, after {newest} was acknowledged",
                revision(header)
            ));
        }
        self.actor.world.seen().etcd.reads.push((revision(header), kvs.clone()));
        Some(kvs)
    }

    /// Requests an etcd compaction, but only up to a revision whose events the checker has already
    /// seen.
    async fn compact(&mut self) -> Option<()> {
        let behind = self.actor.dice.below(40).cast_signed();
        let revision = self.actor.world.seen().etcd.will_compact(behind);
        self.call::<_, pb::CompactionResponse>(
            "KV/Compact",
            pb::CompactionRequest { revision, physical: false },
        )
        .await
        .map(drop)
    }

    /// Keeps one watch stream open for a while. One watcher covers all keys, starting after the
    /// last revision that the checker has seen. The other watchers have random options.
    async fn watch(&mut self) -> Option<()> {
        let (requests, sent) = mpsc::unbounded();
        let ask = |request| {
            requests.unbounded_send(pb::WatchRequest { request_union: Some(request) }).ok()
        };
        let known = self.actor.world.seen().etcd.known();
        let mut places = Vec::new();
        for number in 0..self.actor.dice.between(1, 4) {
            let (key, range_end) = if number == 0 { (digit(0), digit(KEYS)) } else { self.range() };
            let other = [0, known + 5, known - self.actor.dice.below(60).cast_signed()];
            let start_revision =
                if number == 0 { known + 1 } else { *self.actor.dice.pick(&other) }.max(0);
            let all = &mut self.actor.world.seen().etcd.watches;
            places.push(all.len());
            all.push(Watched {
                keys: key.clone()..range_end.clone(),
                has_all: number == 0,
                start: start_revision,
                told: Vec::new(),
            });

            let asked = pb::WatchCreateRequest {
                key,
                range_end,
                start_revision,
                prev_kv: true,
                progress_notify: true,
                ..Default::default()
            };
            ask(RequestUnion::CreateRequest(asked))?;
        }

        let path = "/etcdserverpb.Watch/Watch".parse().ok()?;
        let opened = async {
            self.grpc.ready().await.ok()?;
            Some(
                self.grpc
                    .streaming(
                        tonic::Request::new(sent),
                        path,
                        ProstCodec::<_, pb::WatchResponse>::default(),
                    )
                    .await,
            )
        };
        let opened = timeout(CALL_TIMEOUT, opened).await.ok()??;
        let mut responses =
            opened.inspect_err(|status| self.failed("a watch", status)).ok()?.into_inner();
        let mut quiet = 0;

        for _ in 0..self.actor.dice.between(5, 200) {
            let Ok(response) = timeout(QUIET, responses.message()).await else {
                quiet += 1;
                (quiet < 3 && !self.actor.world.is_stopping()).then_some(())?;
                ask(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}))?;
                continue;
            };
            let response = response.inspect_err(|status| self.failed("a watch", status)).ok()??;
            quiet *= i32::from(response.events.is_empty());

            let concerned =
                usize::try_from(response.watch_id).map_or(&places[..], |id| &places[id..=id]);
            let told = match response {
                pb::WatchResponse { canceled: true, compact_revision, .. } => {
                    Told::Compacted(compact_revision)
                }
                pb::WatchResponse { created: true, header, .. } => Told::Created(revision(header)),
                pb::WatchResponse { events, header, .. } if events.is_empty() => {
                    Told::Progress(revision(header))
                }
                pb::WatchResponse { events, .. } => Told::Events(events),
            };
            concerned
                .iter()
                .for_each(|place| self.actor.world.seen().etcd.tell(*place, told.clone()));
        }

        Some(())
    }
}
