//! `etcdserverpb.KV`. Each call except `Compact` is one transaction of the partition.

use kontiki_types::pinned::{Body, Change, Op, Query, Range, Refusal, Revision, Txn, TxnReply};
use prost::Message;
use tonic::Status;

use super::Call;
use crate::convert;
use crate::error::{mixed_up, refused};
use crate::pb::etcdserverpb as pb;
use crate::pb::etcdserverpb::response_op::Response;

pub(super) fn check_size(call: &Call, request: &impl Message) -> Result<(), Status> {
    if request.encoded_len() > call.store.host.tuning().request_bytes_max {
        Err(refused(Refusal::RequestTooLarge))
    } else {
        Ok(())
    }
}

/// Runs a transaction. A read-only transaction needs no log entry.
pub(super) async fn run(
    call: &Call,
    txn: Txn,
    is_serializable: bool,
) -> Result<(Revision, TxnReply), Status> {
    txn.check_raised().map_err(refused)?;
    let answer = if txn.writes() {
        call.change(Change::Txn(txn)).await
    } else {
        call.query(Query::Read(txn), is_serializable).await
    };
    if let (revision, Body::Txn(reply)) = answer? { Ok((revision, reply)) } else { Err(mixed_up()) }
}

async fn respond(call: &Call, op: Op, is_serializable: bool) -> Result<Response, Status> {
    let (_, mut reply) = run(call, op.into(), is_serializable).await?;
    let reply = reply.replies.pop().ok_or_else(mixed_up)?;
    Ok(convert::response(reply, |revision| call.header(revision)))
}

/// Whether a range read may return more than one key-value pair.
fn is_list(range: &Range) -> bool {
    !range.count_only && range.limit != 1 && !range.range.is_one_key()
}

pub(super) async fn range(
    call: &Call,
    request: pb::RangeRequest,
) -> Result<pb::RangeResponse, Status> {
    let is_serializable = request.serializable;
    let asked = convert::range(request)?;
    if is_list(&asked) {
        call.reserve_list(is_serializable).await?;
    }
    match respond(call, Op::Range(asked), is_serializable).await? {
        Response::ResponseRange(response) => Ok(response),
        _ => Err(mixed_up()),
    }
}

pub(super) async fn put(call: &Call, request: pb::PutRequest) -> Result<pb::PutResponse, Status> {
    check_size(call, &request)?;
    match respond(call, convert::put(request)?, false).await? {
        Response::ResponsePut(response) => Ok(response),
        _ => Err(mixed_up()),
    }
}

pub(super) async fn delete_range(
    call: &Call,
    request: pb::DeleteRangeRequest,
) -> Result<pb::DeleteRangeResponse, Status> {
    check_size(call, &request)?;
    match respond(call, convert::delete(request)?, false).await? {
        Response::ResponseDeleteRange(response) => Ok(response),
        _ => Err(mixed_up()),
    }
}

pub(super) async fn txn(call: &Call, request: pb::TxnRequest) -> Result<pb::TxnResponse, Status> {
    let fits = check_size(call, &request);
    let (txn, is_serializable) = convert::txn(request, call.store.host.tuning().txn_ops_max)?;
    if txn.writes() {
        fits?;
    } else if txn.ops().any(|op| matches!(op, Op::Range(range) if is_list(range))) {
        call.reserve_list(is_serializable).await?;
    }
    let (revision, reply) = run(call, txn, is_serializable).await?;
    Ok(convert::txn_response(call.header(revision), reply))
}

/// Compacts the history. With `physical`, waits until the history has been deleted. The storage
/// engine reclaims the space when it next rewrites its files.
pub(super) async fn compact(
    call: &Call,
    request: pb::CompactionRequest,
) -> Result<pb::CompactionResponse, Status> {
    let (revision, _) = call.change(Change::Compact(request.revision)).await?;
    while request.physical && call.change(Change::Trim).await?.1 != Body::Trimmed(true) {}
    Ok(pb::CompactionResponse { header: call.header(revision) })
}
