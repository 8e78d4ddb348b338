//! Decides which writes a namespace still accepts when it has reached its byte quota, so that it
//! can always be drained.
//!
//! The decision is based on the branch (then or else) that the write's conditions currently select.
//! That branch is accepted if it puts nothing, or if it replaces and deletes more bytes than it
//! puts. There are two exceptions for the lock and the queue of `docs/develop/recipes.md`, because
//! the program that drains the namespace may depend on them: their small leased keys do not count,
//! and a write that finishes a job may add a few bytes.
//!
//! The keys are read before the write enters the log, and may change in between. Quotas lag behind
//! the writes, so that is good enough, and applying a put still reads nothing.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use kontiki_client::{Client, ScanOptions};
use kontiki_raft::Group;
use kontiki_types::limits::{
    DELETE_RANGE_KEYS_MAX, FULL_JOB_GROWTH_BYTES_MAX, FULL_LEASED_VALUE_BYTES_MAX,
};
use kontiki_types::pinned::{self, Body, Freshness, OpReply, Query};
use kontiki_types::txn::Txn;
use kontiki_types::{Bytes, CallError, Condition, Error, KeyRange, Op, Row, key};
use tokio::time::timeout;

use crate::state::this_node::ThisNode;

/// The overhead per key in the estimate of a namespace's size.
const FRAMING_BYTES: usize = 18;
/// The maximum number of concurrent reads for one write.
const READS_AT_ONCE: usize = 8;
/// The substrings that identify the keys of a lock's candidates, a queue's workers and a queue's
/// jobs. The name of a lock or queue may not contain them.
const LOCK: &[u8] = key::LOCK_MARKER.as_bytes();
const CREW: &[u8] = b"/.queue/crew/";
const JOBS: &[u8] = b"/.queue/jobs/";
const DELAYED_JOBS: &[u8] = b"/.queue/delayed/";

/// Returns whether a namespace that has reached its byte quota accepts a write.
pub(crate) async fn accepts(
    this: &ThisNode,
    txn: &Txn,
    within: Duration,
) -> Result<bool, CallError> {
    let then = &txn.write.ops[..];
    let otherwise = txn.otherwise.as_deref().unwrap_or_default();
    if added_bytes(then) + added_bytes(otherwise) == 0 {
        return Ok(true);
    }
    let client = this.network.client(within)?.rpc().in_namespace(txn.namespace());
    let judge = async {
        let holds = conditions_hold(&client, &txn.write.conditions).await?;
        let then_fits = holds == Some(false) || makes_room(&client, then).await?;
        Ok::<_, Error>(then_fits && (holds == Some(true) || makes_room(&client, otherwise).await?))
    };
    let unread = |why: &str| {
        CallError::unavailable(format!(
            "the namespace is full, and the keys that this write replaces could not be read: {why}"
        ))
    };
    timeout(within, judge)
        .await
        .map_err(|_| unread("timed out"))?
        .map_err(|error| unread(error.message()))
}

/// Returns whether all conditions currently hold, or `None` if that depends on a range condition,
/// which can only be evaluated when the write is applied.
async fn conditions_hold(
    client: &Client,
    conditions: &[Condition<Bytes>],
) -> Result<Option<bool>, Error> {
    let mut holds = Some(true);
    for condition in conditions {
        if let Condition::Unchanged { .. } = condition {
            holds = None;
            continue;
        }
        let row = client.get(user_key(condition.key())).await?;
        let found = row.as_ref().map(|row| row.version).unwrap_or_default();
        let is_met = match condition {
            Condition::Exists { .. } => row.is_some(),
            Condition::Absent { .. } => row.is_none(),
            Condition::VersionIs { version, .. } => found == *version,
            Condition::VersionAbove { version, .. } => found > *version,
            Condition::VersionBelow { version, .. } => found < *version,
            Condition::ValueIs { value, .. } => row.is_some_and(|row| row.value == *value),
            Condition::Unchanged { .. } => true,
        };
        if !is_met {
            return Ok(Some(false));
        }
    }
    Ok(holds)
}

/// Returns whether the operations put nothing that counts against the quota, or free more than they
/// put.
async fn makes_room(client: &Client, ops: &[Op<Bytes>]) -> Result<bool, Error> {
    let added = added_bytes(ops);
    if added == 0 {
        return Ok(true);
    }

    // A job that pushes further jobs does not drain its queue, and could grow the namespace without
    // bound.
    let is_job = |key: &[u8]| contains(key, JOBS) || contains(key, DELAYED_JOBS);
    let pushes_jobs = ops.iter().any(|op| matches!(op, Op::Append { slot, .. } if is_job(slot)));
    let mut counted = BTreeSet::new();
    let mut freed = 0;
    let mut is_enough_with = |row: Row| {
        let allowance =
            if is_job(&row.key) && !pushes_jobs { FULL_JOB_GROWTH_BYTES_MAX } else { 0 };
        if counted.insert(Bytes::copy_from_slice(&row.key)) {
            freed += row.key.len() + row.value.len() + FRAMING_BYTES + allowance;
        }
        freed > added
    };

    let replaced = ops.iter().filter(|op| {
        matches!(
            op,
            Op::Put { .. }
                | Op::PutFor { .. }
                | Op::PutKeepingTtl { .. }
                | Op::Add { .. }
                | Op::Delete { .. }
        )
    });
    let reads: Vec<_> = replaced.map(|op| client.get(user_key(op.key()))).collect();
    let mut rows = stream::iter(reads).buffered(READS_AT_ONCE);
    while let Some(row) = rows.try_next().await? {
        if row.is_some_and(&mut is_enough_with) {
            return Ok(true);
        }
    }

    for op in ops {
        let Op::DeleteRange { start, end } = op else { continue };
        // A range over a whole namespace ends at the start of the next namespace, so its end
        // becomes an empty user key, like its start.
        let mut rows = client.scan(
            ScanOptions::range(user_key(start), user_key(end)).limit(DELETE_RANGE_KEYS_MAX as u64),
        );
        while let Some(row) = rows.try_next().await? {
            if is_enough_with(row) {
                return Ok(true);
            }
        }
    }

    Ok(false)
}

/// Returns the number of bytes that the operations put, excluding the leased keys of locks and
/// queue workers.
pub(crate) fn added_bytes(ops: &[Op<Bytes>]) -> usize {
    let added = |op: &Op<Bytes>| {
        if let Op::Add { .. } | Op::PutKeepingTtl { .. } = op {
            return op.size_bytes().saturating_sub(key::NAMESPACE_PREFIX_BYTES) + FRAMING_BYTES;
        }
        let (Op::Put { key, value }
        | Op::PutFor { key, value, .. }
        | Op::Append { slot: key, value, .. }) = op
        else {
            return 0;
        };
        let is_small_and_leased = op.life().is_some_and(|life| life.at().is_some())
            && value.len() <= FULL_LEASED_VALUE_BYTES_MAX;
        if is_small_and_leased && (contains(key, LOCK) || contains(key, CREW)) {
            return 0;
        }
        key.len().saturating_sub(key::NAMESPACE_PREFIX_BYTES) + value.len() + FRAMING_BYTES
    };
    ops.iter().map(added).sum()
}

/// Like [`accepts`], for an etcd transaction in a pinned namespace. The transaction must have
/// passed `Txn::check_raised`.
pub(crate) async fn accepts_pinned(
    group: &Group,
    txn: &pinned::Txn,
    within: Duration,
) -> Result<bool, CallError> {
    let late = |_| {
        CallError::unavailable(
            "the namespace is full, and the keys that this write replaces could not be read in \
             time",
        )
    };
    timeout(within, makes_room_pinned(group, txn, within)).await.map_err(late)?
}

async fn makes_room_pinned(
    group: &Group,
    txn: &pinned::Txn,
    within: Duration,
) -> Result<bool, CallError> {
    let read = |txn: pinned::Txn| async move {
        let answer =
            group.query_pinned(Query::Read(txn), (Freshness::Linearizable, false), within).await?;
        Ok::<_, CallError>(if let Ok(Body::Txn(reply)) = answer.body { Some(reply) } else { None })
    };
    let Some(branches) = read(txn.only_compares()).await? else { return Ok(false) };

    let mut added = 0;
    let mut replaced = Vec::new();
    for op in txn.chosen_ops(&branches) {
        match op {
            pinned::Op::Put(pinned::Put { key, value: Some(value), .. }) => {
                added += key.len() + value.len() + FRAMING_BYTES;
                replaced.push(KeyRange::of_key(key));
            }
            pinned::Op::Delete(delete) => replaced.push(delete.range.clone()),
            _ => {}
        }
    }

    if added == 0 {
        return Ok(true);
    }

    let mut counted = BTreeSet::new();
    let mut freed = 0;
    for range in replaced {
        let mut next = Some(pinned::Range { range: range.clone(), ..pinned::Range::first_page(0) });
        while let Some(asked) = next {
            let reply = read(pinned::Op::Range(asked.clone()).into()).await?;
            let Some(OpReply::Range(_, page)) = reply.and_then(|mut reply| reply.replies.pop())
            else {
                return Ok(false);
            };
            let new = page.pairs.iter().filter(|pair| counted.insert(pair.key.to_vec()));
            freed +=
                new.map(|pair| pair.key.len() + pair.value.len() + FRAMING_BYTES).sum::<usize>();
            if freed > added {
                return Ok(true);
            }
            next = asked
                .next_page(&page)
                .map(|next| pinned::Range { range: next.range.intersect(&range), ..next });
        }
    }

    Ok(false)
}

fn user_key(internal: &[u8]) -> Bytes {
    Bytes::copy_from_slice(internal.get(key::NAMESPACE_PREFIX_BYTES..).unwrap_or_default())
}

fn contains(key: &[u8], part: &[u8]) -> bool {
    key.windows(part.len()).any(|window| window == part)
}
