//! Clients of the etcd API. Each connects to a random node, and switches nodes after an error or at
//! random. Two clients increment a counter by compare-and-swap, and the third watches it.
//!
//! Each put adds one, so the counter's value must always equal the etcd `version` of its key.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use kontiki_etcd::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kontiki_etcd::pb::etcdserverpb::{self as pb, request_op, watch_request};
use kontiki_etcd::pb::mvccpb::KeyValue;
use kontiki_types::Bytes;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::{sleep, timeout};
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use super::{AFTER_ERROR, Case};
use crate::dice::Dice;
use crate::operator::Operator;

pub(super) const PROMISE: &str =
    "Clients of etcd lose no update, read the newest, and get each event once";
pub(super) const COUNTED: &[&str] = &[SWAPS, READS, EVENTS];
const SWAPS: &str = "swaps through etcd's API";
const READS: &str = "reads of its counter";
const EVENTS: &str = "events of its counter";

const KEY: Bytes = Bytes::from_static(b"counter");
/// How long to wait for a call, or on a silent watch, before trying another node.
const PATIENCE: Duration = Duration::from_secs(2);
/// The maximum pause between two increments by one client.
const REST_MS_MAX: u64 = 100;

/// The counter values written by acknowledged compare-and-swaps.
pub(super) type Acknowledged = Arc<Mutex<BTreeSet<i64>>>;

struct Caller {
    case: Arc<Case>,
    operator: Operator,
    /// The client machine that this etcd client runs on.
    machine: u64,
    acknowledged: Acknowledged,
    dice: Dice,
}

/// The last event that the watcher received.
#[derive(Default)]
struct Position {
    value: i64,
    revision: i64,
}

pub(super) async fn call(
    case: Arc<Case>,
    operator: Operator,
    (number, machine): (u64, u64),
    acknowledged: Acknowledged,
    dice: Dice,
) {
    let mut caller = Caller { case, operator, machine, acknowledged, dice };
    let mut position = Position::default();
    loop {
        let channel = caller.operator.cluster().await.etcd(caller.machine, &mut caller.dice);
        let done = match channel {
            Ok(channel) if number == 0 => caller.watch(Grpc::new(channel), &mut position).await,
            Ok(channel) => caller.count(Grpc::new(channel)).await,
            Err(why) => return caller.case.wrong(why),
        };
        if done.is_some() {
            return;
        }
        sleep(AFTER_ERROR).await;
    }
}

/// The async methods return `None` if another node should be tried.
impl Caller {
    fn newest(&self) -> i64 {
        self.acknowledged.lock().last().copied().unwrap_or(0)
    }

    /// Records a violation if no fault explains the error.
    fn failed(&self, what: &str, status: &Status) {
        let is_of_transport = std::error::Error::source(status).is_some();
        if !is_of_transport
            && !matches!(
                status.code(),
                Code::Unavailable | Code::ResourceExhausted | Code::DeadlineExceeded
            )
        {
            self.case.wrong(format!("{what} fails in a way that no fault explains: {status}"));
        }
    }

    async fn unary<Q, A>(
        &self,
        grpc: &mut Grpc<Channel>,
        method: &'static str,
        request: Q,
    ) -> Option<A>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let called = async {
            grpc.ready().await.ok()?;
            Some(
                grpc.unary(Request::new(request), method.parse().ok()?, ProstCodec::default())
                    .await,
            )
        };
        let answer = timeout(PATIENCE, called).await.ok()??;
        Some(answer.inspect_err(|status| self.failed(method, status)).ok()?.into_inner())
    }

    /// Checks that the counter's value equals the number of puts, and returns that number.
    fn value_of(&self, pair: &KeyValue) -> i64 {
        if pair.value != pair.version.to_string() {
            self.case.wrong(format!("the counter is {:?} after {} puts", pair.value, pair.version));
        }
        pair.version
    }

    /// Keeps incrementing the counter until a compare-and-swap succeeds after the faults are
    /// healed.
    async fn count(&mut self, mut grpc: Grpc<Channel>) -> Option<()> {
        while !self.dice.chance(1, 50) {
            let is_last = self.case.stops();
            let least = self.newest();
            let range = pb::RangeRequest { key: KEY, ..Default::default() };
            let read: pb::RangeResponse =
                self.unary(&mut grpc, "/etcdserverpb.KV/Range", range).await?;
            let (value, modified) =
                read.kvs.first().map_or((0, 0), |pair| (self.value_of(pair), pair.mod_revision));
            self.case.count(READS, 1);
            if value < least {
                self.case.wrong(format!(
                    "the counter is read as {value} after {least} was acknowledged"
                ));
            }

            let swapped: pb::TxnResponse =
                self.unary(&mut grpc, "/etcdserverpb.KV/Txn", swap(modified, value + 1)).await?;
            if swapped.succeeded {
                self.case.count(SWAPS, 1);
                if !self.acknowledged.lock().insert(value + 1) {
                    self.case.wrong(format!("two swaps from {value} were acknowledged"));
                }
                if is_last {
                    return Some(());
                }
            }
            sleep(Duration::from_millis(self.dice.below(REST_MS_MAX))).await;
        }

        None
    }

    /// Watches from `position` until the faults are healed and all acknowledged values have
    /// arrived.
    async fn watch(&self, mut grpc: Grpc<Channel>, position: &mut Position) -> Option<()> {
        let create = pb::WatchCreateRequest {
            key: KEY,
            start_revision: position.revision + 1,
            ..Default::default()
        };
        let create = pb::WatchRequest {
            request_union: Some(watch_request::RequestUnion::CreateRequest(create)),
        };
        let opened = async {
            grpc.ready().await.ok()?;
            let requests = stream::iter([create]).chain(stream::pending());
            let path = "/etcdserverpb.Watch/Watch".parse().ok()?;
            Some(
                grpc.streaming(
                    Request::new(requests),
                    path,
                    ProstCodec::<_, pb::WatchResponse>::default(),
                )
                .await,
            )
        };
        let mut responses = timeout(PATIENCE, opened)
            .await
            .ok()??
            .inspect_err(|status| self.failed("a watch", status))
            .ok()?
            .into_inner();

        while !(self.case.stops() && position.value >= self.newest().max(1)) {
            let response = timeout(PATIENCE, responses.message()).await.ok()?;
            let response = response.inspect_err(|status| self.failed("a watch", status)).ok()??;
            if response.compact_revision > 0 {
                self.case.wrong(format!(
                    "a watch ends as compacted at {}, and no client compacts",
                    response.compact_revision
                ));
                return Some(());
            }

            for pair in response.events.iter().filter_map(|event| event.kv.as_ref()) {
                let value = self.value_of(pair);
                if value != position.value + 1 || pair.mod_revision <= position.revision {
                    let Position { value: before, revision } = position;
                    self.case.wrong(format!(
                        "a watch delivers {value} at {} after {before} at {revision}",
                        pair.mod_revision
                    ));
                }
                *position = Position { value, revision: pair.mod_revision };
                self.case.count(EVENTS, 1);
            }
        }
        Some(())
    }
}

/// Builds a transaction that puts `value` if the counter was last modified at revision `modified`.
fn swap(modified: i64, value: i64) -> pb::TxnRequest {
    let compare = pb::Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: KEY,
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::ModRevision(modified)),
    };
    let put = pb::PutRequest { key: KEY, value: value.to_string().into(), ..Default::default() };
    let put = pb::RequestOp { request: Some(request_op::Request::RequestPut(put)) };
    pb::TxnRequest { compare: vec![compare], success: vec![put], failure: Vec::new() }
}
