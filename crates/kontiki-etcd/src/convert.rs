//! Converts etcd requests to transactions on the namespace's partition, and converts the replies
//! back. Requests are validated in the same order as in etcd, so that they fail with the same
//! error.

use bytes::Bytes;
use kontiki_types::KeyRange;
use kontiki_types::logins::Permission;
use kontiki_types::pinned::{
    Block, Compare, Delete, Field, NO_LEASE, Op, OpReply, Order, Pair, Put, Range, Refusal,
    Relation, Revision, Target, Txn, TxnReply,
};
use tonic::Status;

use crate::error::{invalid, refused};
use crate::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::pb::etcdserverpb::permission::Type;
use crate::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::pb::etcdserverpb::request_op::Request;
use crate::pb::etcdserverpb::response_op::Response;
use crate::pb::etcdserverpb::{self as pb, ResponseHeader};
use crate::pb::mvccpb::KeyValue;

/// Converts etcd's `key` and `range_end` to a key range.
pub(crate) fn keys(key: Bytes, end: Bytes) -> KeyRange {
    match &end[..] {
        [] => KeyRange::of_key(&key),
        [0] => KeyRange::new(key, Bytes::new()),
        _ if end < key => KeyRange::new(key.clone(), key),
        _ => KeyRange::new(key, end),
    }
}

/// Converts a role's permission. A permission of an unknown type allows nothing.
pub(crate) fn permission(
    pb::Permission { perm_type, key, range_end }: &pb::Permission,
) -> Permission {
    let allows = |one: Type| [i32::from(one), i32::from(Type::Readwrite)].contains(perm_type);
    Permission::new(key, range_end, allows(Type::Read), allows(Type::Write))
}

fn named_keys(key: Bytes, end: Bytes) -> Result<KeyRange, Status> {
    if key.is_empty() { Err(refused(Refusal::EmptyKey)) } else { Ok(keys(key, end)) }
}

pub(crate) fn range(wire: pb::RangeRequest) -> Result<Range, Status> {
    let range = named_keys(wire.key, wire.range_end)?;
    let (Ok(order), Ok(target)) =
        (SortOrder::try_from(wire.sort_order), SortTarget::try_from(wire.sort_target))
    else {
        return Err(invalid("invalid sort option"));
    };
    let order = match order {
        SortOrder::None => Order::Unstated,
        SortOrder::Ascend => Order::Ascending,
        SortOrder::Descend => Order::Descending,
    };

    let field = match target {
        SortTarget::Key => Field::Key,
        SortTarget::Version => Field::Version,
        SortTarget::Create => Field::Created,
        SortTarget::Mod => Field::Modified,
        SortTarget::Value => Field::Value,
    };
    Ok(Range {
        range,
        revision: wire.revision,
        limit: wire.limit.try_into().unwrap_or(0),
        sort: (field, order),
        keys_only: wire.keys_only,
        count_only: wire.count_only,
        skips_count: false,
        modified: (wire.min_mod_revision, wire.max_mod_revision),
        created: (wire.min_create_revision, wire.max_create_revision),
    })
}

pub(crate) fn put(wire: pb::PutRequest) -> Result<Op, Status> {
    let pb::PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease } = wire;
    if key.is_empty() {
        return Err(refused(Refusal::EmptyKey));
    }
    if ignore_value && !value.is_empty() {
        return Err(invalid("value is provided"));
    }
    if ignore_lease && lease != NO_LEASE {
        return Err(invalid("lease is provided"));
    }
    let value = (!ignore_value).then_some(value);
    let lease = (!ignore_lease).then_some(lease);
    Ok(Op::Put(Put { key, value, lease, with_previous: prev_kv }))
}

pub(crate) fn delete(wire: pb::DeleteRangeRequest) -> Result<Op, Status> {
    Ok(Op::Delete(Delete {
        range: named_keys(wire.key, wire.range_end)?,
        with_previous: wire.prev_kv,
    }))
}

/// Converts a comparison. If the operand's type does not match the comparison's target field, the
/// operand is treated as unset.
fn compare(wire: pb::Compare) -> Result<Compare, Status> {
    let range = named_keys(wire.key, wire.range_end)?;
    let (Ok(result), Ok(target)) =
        (CompareResult::try_from(wire.result), CompareTarget::try_from(wire.target))
    else {
        let why = format!(
            "kontiki: a compare has the result {} and the target {}; give 0 to 3, and 0 to 4",
            wire.result, wire.target
        );
        return Err(Status::invalid_argument(why));
    };

    let relation = match result {
        CompareResult::Equal => Relation::Equal,
        CompareResult::NotEqual => Relation::NotEqual,
        CompareResult::Less => Relation::Less,
        CompareResult::Greater => Relation::Greater,
    };

    let target = match (target, wire.target_union) {
        (CompareTarget::Version, Some(TargetUnion::Version(number))) => Target::Version(number),
        (CompareTarget::Version, _) => Target::Version(0),
        (CompareTarget::Create, Some(TargetUnion::CreateRevision(number))) => {
            Target::Created(number)
        }
        (CompareTarget::Create, _) => Target::Created(0),
        (CompareTarget::Mod, Some(TargetUnion::ModRevision(number))) => Target::Modified(number),
        (CompareTarget::Mod, _) => Target::Modified(0),
        (CompareTarget::Lease, Some(TargetUnion::Lease(number))) => Target::Lease(number),
        (CompareTarget::Lease, _) => Target::Lease(0),
        (CompareTarget::Value, Some(TargetUnion::Value(value))) => Target::Value(value),
        (CompareTarget::Value, _) => Target::Value(Bytes::new()),
    };
    Ok(Compare { range, relation, target })
}

/// Converts a transaction. Also returns whether all its range reads are serializable, so that any
/// replica can serve them.
pub(crate) fn txn(wire: pb::TxnRequest, ops_max: usize) -> Result<(Txn, bool), Status> {
    let mut flat = Flat { blocks: Vec::new(), ranges: 0, serializable: 0 };
    flat.add(wire, ops_max)?;
    Ok((Txn { blocks: flat.blocks }, flat.ranges > 0 && flat.serializable == flat.ranges))
}

struct Flat {
    blocks: Vec<Block>,
    ranges: usize,
    serializable: usize,
}

impl Flat {
    /// Appends a transaction and its nested transactions to `blocks`, one block each. Returns the
    /// index of the outer transaction's block.
    fn add(
        &mut self,
        pb::TxnRequest { compare: compares, success, failure }: pb::TxnRequest,
        room: usize,
    ) -> Result<usize, Status> {
        let room = room.checked_sub(compares.len().max(success.len()).max(failure.len()));
        let room = room.ok_or_else(|| refused(Refusal::TooManyOps))?;
        let at = self.blocks.len();
        let compares = compares.into_iter().map(compare).collect::<Result<_, _>>()?;
        self.blocks.push(Block::default());
        let mut branch = |ops: Vec<pb::RequestOp>| {
            ops.into_iter().map(|op| self.op(op, room)).collect::<Result<_, _>>()
        };
        let block = Block { compares, success: branch(success)?, failure: branch(failure)? };
        self.blocks[at] = block;
        Ok(at)
    }

    fn op(&mut self, wire: pb::RequestOp, room: usize) -> Result<Op, Status> {
        match wire.request.ok_or_else(|| refused(Refusal::KeyNotFound))? {
            Request::RequestRange(wire) => {
                self.ranges += 1;
                self.serializable += usize::from(wire.serializable);
                range(wire).map(Op::Range)
            }
            Request::RequestPut(wire) => put(wire),
            Request::RequestDeleteRange(wire) => delete(wire),
            Request::RequestTxn(wire) => self.add(wire, room).map(Op::Block),
        }
    }
}

impl From<Pair> for KeyValue {
    fn from(Pair { key, value, created, modified, version, lease }: Pair) -> Self {
        Self { key, create_revision: created, mod_revision: modified, version, value, lease }
    }
}

impl From<KeyValue> for Pair {
    fn from(
        KeyValue { key, create_revision, mod_revision, version, value, lease }: KeyValue,
    ) -> Self {
        Self { key, value, created: create_revision, modified: mod_revision, version, lease }
    }
}

fn pairs(pairs: Vec<Pair>) -> Vec<KeyValue> {
    pairs.into_iter().map(Into::into).collect()
}

/// Converts the reply of one operation. `header` builds the response header from the reply's
/// revision.
pub(crate) fn response(
    reply: OpReply,
    header: impl FnOnce(Revision) -> Option<ResponseHeader>,
) -> Response {
    match reply {
        OpReply::Range(revision, page) => Response::ResponseRange(pb::RangeResponse {
            header: header(revision),
            kvs: pairs(page.pairs),
            more: page.has_more,
            count: page.count.cast_signed(),
        }),
        OpReply::Put(revision, previous) => Response::ResponsePut(pb::PutResponse {
            header: header(revision),
            prev_kv: previous.map(Into::into),
        }),
        OpReply::Delete(revision, count, previous) => {
            Response::ResponseDeleteRange(pb::DeleteRangeResponse {
                header: header(revision),
                deleted: count.cast_signed(),
                prev_kvs: pairs(previous),
            })
        }
        OpReply::Block(inner) => {
            Response::ResponseTxn(txn_response(Some(ResponseHeader::default()), inner))
        }
    }
}

pub(crate) fn txn_response(
    header: Option<ResponseHeader>,
    TxnReply { succeeded, replies }: TxnReply,
) -> pb::TxnResponse {
    let inner = |revision| Some(ResponseHeader { revision, ..ResponseHeader::default() });
    let responses = replies
        .into_iter()
        .map(|reply| pb::ResponseOp { response: Some(response(reply, inner)) })
        .collect();
    pb::TxnResponse { header, succeeded, responses }
}
