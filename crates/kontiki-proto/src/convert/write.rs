//! Converts writes to and from protobuf. `Put`, `Delete`, `DeleteRange` (one page) and `Write` all
//! become a `Write<Bytes>`. This module also builds the response to `OpenSession`.

use bytes::Bytes;
use kontiki_types::command::{Committed, Route};
use kontiki_types::counter::{self, Increment};
use kontiki_types::lease::{LeaseId, LeaseRef, append_prefix, append_slot};
use kontiki_types::txn::Txn;
use kontiki_types::{
    CallError, Condition, Epoch, KeyRange, Op, OpResult, Reject, ReplicaId, SessionId, Version,
    Write, WriteReply, key, limits,
};

use super::lease::{lease_ref_from, lease_ref_in, life, life_to};
use super::{
    Answerer, Asked, Space, header, missing, request_id, request_id_to, route_from, route_to,
    session_to, user_key,
};
use crate::v1;

fn checked(
    route: Option<v1::Route>,
    request: Option<v1::RequestId>,
    conditions: Vec<Condition<Bytes>>,
    ops: Vec<Op<Bytes>>,
) -> Result<Asked<Write<Bytes>>, Reject> {
    let epoch = route.map_or_else(Epoch::default, |route| route_from(route).epoch);
    let asked = Asked::new(route, Write { epoch, request: request_id(request)?, conditions, ops });
    limits::check_write(&asked.body)?;
    Ok(asked)
}

/// Converts and validates a `Put` request. The value shares the request's buffer.
pub fn write_of_put(request: v1::PutRequest) -> Result<Asked<Write<Bytes>>, Reject> {
    let space = Space::named(request.namespace_id);
    let put = Op::Put { key: space.key(&request.key), value: request.value };
    checked(request.route, request.request_id, vec![], vec![put])
}

/// Converts and validates a `Delete` request.
pub fn write_of_delete(request: v1::DeleteRequest) -> Result<Asked<Write<Bytes>>, Reject> {
    let space = Space::named(request.namespace_id);
    let delete = Op::Delete { key: space.key(&request.key) };
    checked(request.route, request.request_id, vec![], vec![delete])
}

/// Converts and validates a `DeleteRange` request. If it is routed to one partition, it deletes one
/// page of keys.
pub fn write_of_delete_range(
    request: v1::DeleteRangeRequest,
) -> Result<Asked<Write<Bytes>>, Reject> {
    let space = Space::named(request.namespace_id);
    if request.request_id.is_some() && request.route.is_none() {
        return Err(Reject::invalid(
            "a request_id without a route: a DeleteRange over several partitions is more than one \
             request",
        ));
    }
    check_bounds(&request.start, &request.end, request.unbounded || request.route.is_some())?;
    let KeyRange { start, end } = space.range(&request.start, &request.end);
    checked(request.route, request.request_id, vec![], vec![Op::DeleteRange { start, end }])
}

/// Refuses an empty bound of a range delete, which is indistinguishable from a field that was left
/// out by mistake. A caller with a route has computed its bounds from the partition map.
fn check_bounds(start: &[u8], end: &[u8], may_be_empty: bool) -> Result<(), Reject> {
    if may_be_empty || !(start.is_empty() || end.is_empty()) {
        return Ok(());
    }
    let bound = if start.is_empty() { "start" } else { "end" };
    Err(Reject::invalid(format!(
        "the {bound} of the range to delete is empty; give a key, or set `unbounded`"
    )))
}

/// Returns the range deletes in both branches of a request.
fn range_deletes(request: &v1::WriteRequest) -> impl Iterator<Item = &v1::DeleteRangeOp> {
    let ops = request.ops.iter().chain(request.else_branch.iter().flat_map(|branch| &branch.ops));
    ops.filter_map(|op| {
        if let Some(v1::op::Op::DeleteRange(range)) = &op.op { Some(range) } else { None }
    })
}

/// Returns the start and end of the user keys that a delete by prefix covers. An empty prefix is
/// rejected, because it is indistinguishable from a field that was left out by mistake.
pub fn bounds_of_prefix(prefix: Bytes) -> Result<(Bytes, Bytes), Reject> {
    if prefix.is_empty() {
        return Err(Reject::invalid(
            "the prefix to delete is empty; give 1 byte or more, or delete a range to remove all \
             keys",
        ));
    }
    limits::at_most("prefix size in bytes", prefix.len(), limits::KEY_BYTES_MAX)?;
    let end = key::prefix_end(&prefix);
    Ok((prefix, end))
}

/// Returns whether a `Write` request asks for one page of a range delete. It must then contain
/// nothing else.
pub fn is_paged(request: &v1::WriteRequest) -> Result<bool, Reject> {
    let is_paged = range_deletes(request).any(|range| range.paged);
    if is_paged
        && (request.ops.len() != 1
            || !request.conditions.is_empty()
            || request.else_branch.is_some())
    {
        return Err(Reject::invalid(
            "a paged delete_range must be alone in its write; send the rest after its last page",
        ));
    }
    Ok(is_paged)
}

/// Converts a `Write` request into a transaction.
pub fn txn_of(mut request: v1::WriteRequest) -> Result<Asked<Txn>, Reject> {
    if request.route.is_none() {
        range_deletes(&request)
            .try_for_each(|range| check_bounds(&range.start, &range.end, range.unbounded))?;
    }

    let space = Space::named(request.namespace_id);
    let after = Version(request.after_version);
    let otherwise = request.else_branch.take().map(|branch| ops(space, branch.ops)).transpose()?;
    let Asked { route, body: write } = write_of(request)?;
    Ok(Asked { route, body: Txn { write, otherwise, after } })
}

fn ops(space: Space, ops: Vec<v1::Op>) -> Result<Vec<Op<Bytes>>, Reject> {
    (0..).zip(ops).map(|(at, change)| op(space, at, change)).collect()
}

/// Converts and validates a `Write` request, ignoring its else branch and `after_version`.
pub fn write_of(request: v1::WriteRequest) -> Result<Asked<Write<Bytes>>, Reject> {
    let space = Space::named(request.namespace_id);
    let conditions = (0..)
        .zip(request.conditions)
        .map(|(at, test)| condition(space, at, test))
        .collect::<Result<_, _>>()?;
    checked(request.route, request.request_id, conditions, ops(space, request.ops)?)
}

fn condition(
    space: Space,
    at: usize,
    condition: v1::Condition,
) -> Result<Condition<Bytes>, Reject> {
    use v1::condition::Test;
    let key = space.key(&condition.key);
    let test = condition.test.ok_or_else(|| {
        Reject::invalid(format!(
            "condition {at} has no test; give it one of exists, absent, version_is, value_is, \
             version_above, version_below, unchanged"
        ))
    })?;
    match test {
        Test::Exists(true) => Ok(Condition::Exists { key }),
        Test::Absent(true) => Ok(Condition::Absent { key }),
        // `exists: false` could be read as "absent"; reject it rather than guess what the caller
        // meant.
        Test::Exists(false) => {
            Err(Reject::invalid(format!("condition {at} has `exists: false`; say `absent: true`")))
        }
        Test::Absent(false) => {
            Err(Reject::invalid(format!("condition {at} has `absent: false`; say `exists: true`")))
        }
        Test::VersionIs(version) => Ok(Condition::VersionIs { key, version: Version(version) }),
        Test::ValueIs(value) => Ok(Condition::ValueIs { key, value }),
        Test::VersionAbove(version) => {
            Ok(Condition::VersionAbove { key, version: Version(version) })
        }
        Test::VersionBelow(version) => {
            Ok(Condition::VersionBelow { key, version: Version(version) })
        }
        Test::Unchanged(unchanged) => {
            let KeyRange { start, end } = space.range(&condition.key, &unchanged.end);
            Ok(Condition::Unchanged { start, end, since: Version(unchanged.since_version) })
        }
    }
}

fn op(space: Space, at: usize, op: v1::Op) -> Result<Op<Bytes>, Reject> {
    use v1::op::Op as Change;

    match op.op {
        Some(Change::Put(put)) => Ok(Op::Put { key: space.key(&put.key), value: put.value }),
        Some(Change::Delete(delete)) => Ok(Op::Delete { key: space.key(&delete.key) }),
        Some(Change::DeleteRange(range)) => {
            let KeyRange { start, end } = space.range(&range.start, &range.end);
            Ok(Op::DeleteRange { start, end })
        }
        Some(Change::DeletePrefix(delete)) => {
            let (start, end) = bounds_of_prefix(delete.prefix)?;
            let KeyRange { start, end } = space.range(&start, &end);
            Ok(Op::DeleteRange { start, end })
        }
        Some(Change::PutFor(put)) => Ok(Op::PutFor {
            key: space.key(&put.key),
            value: put.value,
            life: life(space, put.life)?,
        }),
        Some(Change::Append(append)) => {
            let life = append.life.map(|given| life(space, Some(given))).transpose()?;
            Ok(Op::Append {
                slot: append_slot(&space.key(&append.prefix)),
                value: append.value,
                life,
            })
        }
        Some(Change::Grant(grant)) => {
            let LeaseRef { id, at } = lease_ref_in(space, grant.lease.unwrap_or_default());
            Ok(Op::Grant { lease: id, at, ttl_ms: grant.ttl_ms })
        }
        Some(Change::EndLease(lease)) => {
            Ok(Op::End { lease: LeaseId(lease.id), at: space.key(&lease.at) })
        }
        Some(Change::Touch(touch)) => {
            Ok(Op::Touch { key: space.key(&touch.key), ttl_ms: touch.ttl_ms })
        }
        Some(Change::Add(add)) => {
            let mut increment = Box::new(Increment::by(add.delta));
            increment.min = add.min;
            increment.max = add.max;
            increment.ttl_ms = add.ttl_ms;
            Ok(Op::Add { key: space.key(&add.key), increment })
        }
        Some(Change::PutKeepingTtl(put)) => {
            Ok(Op::PutKeepingTtl { key: space.key(&put.key), value: put.value })
        }
        None => Err(Reject::invalid(format!(
            "operation {at} is empty; give it one of put, delete, delete_range, delete_prefix, \
             put_for, append, grant, end_lease, add, put_keeping_ttl, touch"
        ))),
    }
}

/// Builds the request for a write. Values are shared, not copied.
pub fn txn_request(route: Route, txn: &Txn) -> Result<v1::WriteRequest, Reject> {
    let space = Space::named(txn.namespace().0);
    let ops_to = |ops: &[Op<Bytes>]| -> Result<Vec<v1::Op>, Reject> {
        ops.iter().map(|op| op_to(space, op)).collect()
    };
    let otherwise = txn.otherwise.as_deref().map(ops_to).transpose()?;
    let conditions = txn.write.conditions.iter().map(|condition| condition_to(space, condition));
    let mut request = v1::WriteRequest {
        conditions: conditions.collect::<Result<_, _>>()?,
        ops: ops_to(&txn.write.ops)?,
        request_id: txn.write.request.as_ref().map(request_id_to),
        route: Some(route_to(route)),
        else_branch: otherwise.map(|ops| v1::ElseBranch { ops }),
        after_version: txn.after.0,

        client_level: kontiki_types::Level::NEWEST.into(),
        namespace_id: space.field(),
        ..Default::default()
    };
    if let [v1::Op { op: Some(v1::op::Op::DeleteRange(range)) }] = &mut request.ops[..] {
        range.paged = txn.is_page();
    }
    Ok(request)
}

fn condition_to(space: Space, condition: &Condition<Bytes>) -> Result<v1::Condition, Reject> {
    use v1::condition::Test;
    let (key, test) = match condition {
        Condition::Exists { key } => (key, Test::Exists(true)),
        Condition::Absent { key } => (key, Test::Absent(true)),
        Condition::VersionIs { key, version } => (key, Test::VersionIs(version.0)),
        Condition::ValueIs { key, value } => (key, Test::ValueIs(value.clone())),
        Condition::VersionAbove { key, version } => (key, Test::VersionAbove(version.0)),
        Condition::VersionBelow { key, version } => (key, Test::VersionBelow(version.0)),
        Condition::Unchanged { start, since, .. } => (
            start,
            Test::Unchanged(v1::Unchanged {
                end: space.user_range(&condition.span())?.1,
                since_version: since.0,
            }),
        ),
    };
    Ok(v1::Condition { key: space.user_key(key)?, test: Some(test) })
}

fn op_to(space: Space, op: &Op<Bytes>) -> Result<v1::Op, Reject> {
    use v1::op::Op as Change;

    let change = match op {
        Op::Put { key, value } => {
            Change::Put(v1::PutOp { key: space.user_key(key)?, value: value.clone() })
        }
        Op::Delete { key } => Change::Delete(v1::DeleteOp { key: space.user_key(key)? }),
        Op::DeleteRange { start, end } => {
            let (start, end) = space.user_range(&KeyRange::new(start.clone(), end.clone()))?;
            let unbounded = start.is_empty() || end.is_empty();
            Change::DeleteRange(v1::DeleteRangeOp { start, end, unbounded, paged: false })
        }
        Op::PutFor { key, value, life } => Change::PutFor(v1::PutForOp {
            key: space.user_key(key)?,
            value: value.clone(),
            life: Some(life_to(space, life)?),
        }),
        Op::Append { slot, value, life } => {
            let prefix = space.user_key(&slot.slice_ref(append_prefix(slot)))?;
            Change::Append(v1::AppendOp {
                prefix,
                value: value.clone(),
                life: life.as_deref().map(|life| life_to(space, life)).transpose()?,
            })
        }
        Op::Grant { lease, at, ttl_ms } => Change::Grant(v1::GrantOp {
            lease: Some(lease_ref_from(space, *lease, at)?),
            ttl_ms: *ttl_ms,
        }),
        Op::End { lease, at } => Change::EndLease(lease_ref_from(space, *lease, at)?),
        Op::Touch { key, ttl_ms } => {
            Change::Touch(v1::TouchOp { key: space.user_key(key)?, ttl_ms: *ttl_ms })
        }
        Op::Add { key, increment } => {
            let Increment { delta, min, max, ttl_ms, .. } = **increment;
            Change::Add(v1::AddOp { key: space.user_key(key)?, delta, min, max, ttl_ms })
        }
        Op::PutKeepingTtl { key, value } => {
            Change::PutKeepingTtl(v1::PutOp { key: space.user_key(key)?, value: value.clone() })
        }
    };
    Ok(v1::Op { op: Some(change) })
}

/// Builds one partition's response to a `Put`.
pub fn put_response(from: Answerer, reply: &WriteReply) -> v1::PutResponse {
    v1::PutResponse { header: Some(header(from, reply.version, 0)), version: reply.version.0 }
}

/// Builds one partition's response to a `Delete`.
pub fn delete_response(from: Answerer, reply: &WriteReply) -> v1::DeleteResponse {
    let existed = matches!(reply.results.first(), Some(OpResult::Deleted { existed: true }));
    v1::DeleteResponse {
        header: Some(header(from, reply.version, 0)),
        version: reply.version.0,
        existed,
    }
}

/// Builds the response to a `DeleteRange` that the client routed to one partition.
pub fn delete_range_response(
    from: Answerer,
    reply: &WriteReply,
) -> Result<v1::DeleteRangeResponse, Reject> {
    let (deleted, resume) = match reply.results.first() {
        Some(OpResult::DeletedRange { count, resume }) => {
            (*count, resume.as_ref().map(user_key).transpose()?)
        }
        _ => (0, None),
    };
    Ok(v1::DeleteRangeResponse { header: Some(header(from, reply.version, 0)), deleted, resume })
}

/// Builds one partition's response to a `Write`.
pub fn write_response(from: Answerer, reply: &WriteReply) -> Result<v1::WriteResponse, Reject> {
    let results = reply.results.iter().map(op_result_to).collect::<Result<_, _>>()?;
    let resumes = reply.results.iter().filter_map(|result| match result {
        OpResult::DeletedRange { resume, .. } => resume.as_ref(),
        _ => None,
    });
    let header = v1::ResponseHeader {
        namespace_id: Space::of_first(resumes).field(),
        ..header(from, reply.version, 0)
    };
    Ok(v1::WriteResponse {
        header: Some(header),
        version: reply.version.0,
        results,
        took_else: false,
        committed: None,
    })
}

impl From<Committed> for v1::LogId {
    fn from(Committed { term, leader, index }: Committed) -> Self {
        Self { term, leader_replica_id: leader.0, index }
    }
}

impl From<v1::LogId> for Committed {
    fn from(entry: v1::LogId) -> Self {
        Self { term: entry.term, leader: ReplicaId(entry.leader_replica_id), index: entry.index }
    }
}

fn op_result_to(result: &OpResult) -> Result<v1::OpResult, Reject> {
    use v1::op_result::Result as Outcome;
    let outcome = match result {
        OpResult::Put => Outcome::Put(v1::PutResult {}),
        OpResult::Deleted { existed } => Outcome::Delete(v1::DeleteResult { existed: *existed }),
        OpResult::DeletedRange { count, resume } => {
            let resume = resume.as_ref().map(user_key).transpose()?;
            Outcome::DeleteRange(v1::DeleteRangeResult { deleted: *count, resume })
        }
    };
    Ok(v1::OpResult { result: Some(outcome) })
}

/// Extracts the reply from the response to a routed `Write`.
pub fn write_reply(response: v1::WriteResponse) -> Result<WriteReply, CallError> {
    use v1::op_result::Result as Outcome;
    let space = Space::named(response.header.as_ref().map_or(0, |header| header.namespace_id));
    let one = |result: v1::OpResult| match result.result {
        Some(Outcome::Put(_)) => Ok(OpResult::Put),
        Some(Outcome::Delete(delete)) => Ok(OpResult::Deleted { existed: delete.existed }),
        Some(Outcome::DeleteRange(range)) => Ok(OpResult::DeletedRange {
            count: range.deleted,
            resume: range.resume.map(|key| space.key(&key)),
        }),
        Some(Outcome::Add(add)) => Ok(counter::result(add.value)),
        None => Err(missing("result of an operation")),
    };
    let results = response.results.into_iter().map(one).collect::<Result<_, _>>()?;
    Ok(WriteReply { version: Version(response.version), results })
}

/// Builds the response to `OpenSession`, with this build's session limits.
pub fn open_session_response(from: Answerer, session: SessionId) -> v1::OpenSessionResponse {
    v1::OpenSessionResponse {
        header: Some(header(from, session.opened, 0)),
        session: Some(session_to(session)),
        limits: Some(v1::SessionLimits {
            replies_max: limits::SESSION_REPLIES_MAX as u32,
            sessions_max: limits::SESSIONS_MAX as u32,
            table_bytes_max: limits::SESSION_TABLE_BYTES_MAX as u64,
            idle_ms_max: limits::SESSION_AGE_MS_MAX,
        }),
    }
}
