//! `v3lockpb.Lock` and `v3electionpb.Election`. Each caller creates a key with the lock's or
//! election's name as its prefix, and the keys form a wait queue ordered by create revision. etcd's
//! client libraries use the same keys, so their locks and these services share one queue.

use std::mem::DropGuard;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use kontiki_types::pinned::{
    Block, Compare, Delete, Field, NO_LEASE, Op, OpReply, Order, Pair, Put, Range, Relation,
    Revision, Target, Txn, TxnReply,
};
use kontiki_types::{KeyRange, key};
use prost::Message as _;
use tonic::{Code, Status};

use super::{Call, Messages, encoded, kv, lease, watch};
use crate::error::{invalid, mixed_up};
use crate::pb::etcdserverpb::watch_request::RequestUnion;
use crate::pb::etcdserverpb::{LeaseGrantRequest, WatchCreateRequest, WatchRequest, WatchResponse};
use crate::pb::mvccpb::KeyValue;
use crate::pb::v3electionpb::{self as election, LeaderKey};
use crate::pb::v3lockpb as lock;

/// The TTL in seconds of the lease that is granted if the caller specifies none. That lease is
/// never renewed.
const OWN_TTL: i64 = 60;

/// Changes an error's code to `Unknown`, because etcd's lock and election services forward only the
/// message of an underlying error. `Unavailable` is kept, so that callers know when to retry.
fn passed_on(status: Status) -> Status {
    if status.code() == Code::Unavailable { status } else { Status::unknown(status.message()) }
}

fn queue_of(name: &[u8]) -> KeyRange {
    let prefix = Bytes::from([name, b"/"].concat());
    KeyRange::new(prefix.clone(), key::prefix_end(&prefix))
}

fn was_created(key: &[u8], revision: Revision) -> Vec<Compare> {
    vec![Compare {
        range: KeyRange::of_key(key),
        relation: Relation::Equal,
        target: Target::Created(revision),
    }]
}

fn put(key: &Bytes, value: Bytes, lease: i64) -> Op {
    Op::Put(Put { key: key.clone(), value: Some(value), lease: Some(lease), with_previous: false })
}

fn delete(key: &[u8]) -> Op {
    Op::Delete(Delete { range: KeyRange::of_key(key), with_previous: false })
}

/// Builds a read of the first or last key of a wait queue, among the keys created up to the
/// revision `created_upto`.
fn end_of(queue: &KeyRange, order: Order, created_upto: Revision) -> Op {
    Op::Range(Range {
        range: queue.clone(),
        limit: 1,
        sort: (Field::Created, order),
        created: (0, created_upto),
        ..Range::default()
    })
}

fn found(reply: Option<OpReply>) -> Option<Pair> {
    if let Some(OpReply::Range(_, mut page)) = reply { page.pairs.pop() } else { None }
}

async fn run(
    call: &Call,
    compares: Vec<Compare>,
    success: Vec<Op>,
    failure: Vec<Op>,
) -> Result<(Revision, TxnReply), Status> {
    kv::run(call, Block { compares, success, failure }.into(), false).await
}

/// Streams the changes to the key ranges, starting at `start_revision`. The stream ends if that
/// revision has been compacted.
fn changes(
    call: &Call,
    ranges: Vec<KeyRange>,
    start_revision: Revision,
) -> BoxStream<'static, Result<KeyValue, Status>> {
    let create = move |KeyRange { start, end }| {
        let asked = WatchCreateRequest {
            key: start,
            range_end: end,
            start_revision,
            ..WatchCreateRequest::default()
        };
        Ok(WatchRequest { request_union: Some(RequestUnion::CreateRequest(asked)) })
    };
    let responses =
        call.until_aborted(watch::watch(call.clone(), stream::iter(ranges).map(create).boxed()));
    let responses = responses.map(move |response| {
        match WatchResponse::decode(response?).map_err(|_| mixed_up())? {
            WatchResponse { canceled: true, compact_revision: 0, cancel_reason, .. } => {
                Err(Status::unknown(cancel_reason))
            }
            response => Ok(response),
        }
    });
    let going = responses.try_take_while(|response| std::future::ready(Ok(!response.canceled)));
    going
        .map_ok(|response| {
            stream::iter(response.events.into_iter().filter_map(|event| event.kv).map(Ok))
        })
        .try_flatten()
        .boxed()
}

/// Builds a transaction that deletes a waiter's key unless it is first in the wait queue. The first
/// key is kept, because its caller may have retried on another node and now hold the lock.
fn leaving(queue: &KeyRange, key: &[u8], created: Revision) -> Txn {
    let is_first = Compare {
        range: queue.clone(),
        relation: Relation::Greater,
        target: Target::Created(created - 1),
    };
    let is_own = Block {
        compares: was_created(key, created),
        success: vec![Op::Block(1)],
        failure: Vec::new(),
    };
    Txn {
        blocks: vec![
            is_own,
            Block { compares: vec![is_first], success: Vec::new(), failure: vec![delete(key)] },
        ],
    }
}

/// Joins the wait queue of a lock or election, and waits until the caller is first. For an
/// election, `value` is the candidate's value, and replaces any value that the candidate set
/// earlier.
async fn acquire(
    call: &Call,
    name: Bytes,
    mut lease: i64,
    value: Option<Bytes>,
) -> Result<(Revision, LeaderKey), Status> {
    if lease == NO_LEASE {
        lease = lease::grant(call, LeaseGrantRequest { ttl: OWN_TTL, id: 0 }).await?.id;
    }

    let queue = queue_of(&name);
    let sign = if lease < 0 { "-" } else { "" };
    let key = Bytes::from(
        [&queue.start, format!("{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat(),
    );
    let own = || Op::Range(Range { range: KeyRange::of_key(&key), ..Range::default() });
    let first = || end_of(&queue, Order::Ascending, 0);
    let entry = put(&key, value.clone().unwrap_or_default(), lease);
    let (mut revision, mut reply) =
        run(call, was_created(&key, 0), vec![entry, own(), first()], vec![own(), first()]).await?;
    let mut before = found(reply.replies.pop());

    let own_pair = found(reply.replies.pop()).ok_or_else(mixed_up)?;
    let rev = own_pair.created;
    // If the call is cancelled while it waits, its caller leaves the queue.
    let guard = DropGuard::new(leaving(&queue, &key, rev), |leaving| {
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let call = call.clone();
            runtime.spawn(async move { kv::run(&call, leaving, false).await });
        }
    });
    if let Some(value) = value.filter(|value| *value != own_pair.value) {
        revision =
            run(call, was_created(&key, rev), vec![put(&key, value, lease)], Vec::new()).await?.0;
    }

    while before.is_some_and(|before| before.created < rev) {
        let looked = run(
            call,
            was_created(&key, rev),
            vec![end_of(&queue, Order::Descending, rev - 1)],
            Vec::new(),
        )
        .await?;
        (revision, reply) = looked;
        if !reply.succeeded {
            DropGuard::dismiss(guard);
            return Err(Status::unknown("mutex: session is expired"));
        }
        before = found(reply.replies.pop());
        if let Some(before) = &before {
            let both = changes(
                call,
                vec![KeyRange::of_key(&before.key), KeyRange::of_key(&key)],
                revision + 1,
            );
            both.try_filter(|pair| std::future::ready(pair.version == 0)).try_next().await?;
        }
    }

    DropGuard::dismiss(guard);
    Ok((revision, LeaderKey { name, key, rev, lease }))
}

pub(super) async fn lock(
    call: &Call,
    request: lock::LockRequest,
) -> Result<lock::LockResponse, Status> {
    kv::check_size(call, &request)?;
    let (revision, held) =
        acquire(call, request.name, request.lease, None).await.map_err(passed_on)?;
    Ok(lock::LockResponse { header: call.header(revision), key: held.key })
}

pub(super) async fn unlock(
    call: &Call,
    request: lock::UnlockRequest,
) -> Result<lock::UnlockResponse, Status> {
    if request.key.is_empty() {
        return Err(passed_on(invalid("key is not provided")));
    }
    let (revision, _) =
        run(call, Vec::new(), vec![delete(&request.key)], Vec::new()).await.map_err(passed_on)?;
    Ok(lock::UnlockResponse { header: call.header(revision) })
}

pub(super) async fn campaign(
    call: &Call,
    request: election::CampaignRequest,
) -> Result<election::CampaignResponse, Status> {
    kv::check_size(call, &request)?;
    let (revision, held) =
        acquire(call, request.name, request.lease, Some(request.value)).await.map_err(passed_on)?;
    Ok(election::CampaignResponse { header: call.header(revision), leader: Some(held) })
}

/// Runs an operation only if the key of the election's leader still exists with the same create
/// revision. Returns the store's revision, and whether the operation ran.
async fn as_leader(
    call: &Call,
    leader: Option<LeaderKey>,
    op: impl FnOnce(&LeaderKey) -> Op,
) -> Result<(Revision, bool), Status> {
    let leader = leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))?;
    // Use -1 instead of 0, because an absent key has create revision 0 and would pass the
    // comparison.
    let created = if leader.rev > 0 { leader.rev } else { -1 };
    let (revision, reply) =
        run(call, was_created(&leader.key, created), vec![op(&leader)], Vec::new())
            .await
            .map_err(passed_on)?;
    Ok((revision, reply.succeeded))
}

pub(super) async fn proclaim(
    call: &Call,
    request: election::ProclaimRequest,
) -> Result<election::ProclaimResponse, Status> {
    kv::check_size(call, &request)?;
    match as_leader(call, request.leader, |leader| put(&leader.key, request.value, leader.lease))
        .await?
    {
        (revision, true) => Ok(election::ProclaimResponse { header: call.header(revision) }),
        (_, false) => Err(Status::unknown("election: not leader")),
    }
}

pub(super) async fn resign(
    call: &Call,
    request: election::ResignRequest,
) -> Result<election::ResignResponse, Status> {
    let (revision, _) = as_leader(call, request.leader, |leader| delete(&leader.key)).await?;
    Ok(election::ResignResponse { header: call.header(revision) })
}

async fn first_of(call: &Call, queue: &KeyRange) -> Result<(Revision, Option<Pair>), Status> {
    let (revision, mut reply) =
        run(call, Vec::new(), vec![end_of(queue, Order::Ascending, 0)], Vec::new())
            .await
            .map_err(passed_on)?;
    Ok((revision, found(reply.replies.pop())))
}

pub(super) async fn leader(
    call: &Call,
    request: election::LeaderRequest,
) -> Result<election::LeaderResponse, Status> {
    match first_of(call, &queue_of(&request.name)).await? {
        (revision, Some(first)) => {
            Ok(election::LeaderResponse { header: call.header(revision), kv: Some(first.into()) })
        }
        (_, None) => Err(Status::unknown("election: no leader")),
    }
}

/// Streams the current leader of an election, and then each change of its value and each new
/// leader.
pub(super) fn observe(
    call: Call,
    requests: BoxStream<'static, Result<election::LeaderRequest, Status>>,
) -> Messages {
    let terms = move |request: election::LeaderRequest| {
        let terms = stream::repeat((call.clone(), queue_of(&request.name)));
        terms.then(|(call, queue)| term(call, queue)).try_flatten()
    };
    requests.take(1).map_ok(terms).try_flatten().boxed()
}

/// Streams the values of one election leader until its key is deleted. That is the current leader
/// or, if there is none, the next one.
async fn term(call: Call, queue: KeyRange) -> Result<Messages, Status> {
    let (revision, first) = first_of(&call, &queue).await?;
    let first = match first {
        Some(first) => Some((revision, first.into())),
        None => changes(&call, vec![queue], revision + 1)
            .try_next()
            .await?
            .map(|first| (first.mod_revision, first)),
    };
    let Some((revision, first)) = first else { return Ok(stream::empty().boxed()) };
    let later = changes(&call, vec![KeyRange::of_key(&first.key)], revision + 1);
    let later = later
        .try_take_while(|pair| std::future::ready(Ok(pair.version > 0)))
        .map_ok(|pair| (pair.mod_revision, pair));
    let to_response = move |(revision, pair)| {
        encoded(&election::LeaderResponse { header: call.header(revision), kv: Some(pair) })
    };
    Ok(stream::iter([Ok((revision, first))]).chain(later).map_ok(to_response).boxed())
}
