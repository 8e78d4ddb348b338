//! Predicts how much of its session's byte limit the reply to a write will take. The sizes are
//! those of the session table, and part of the replicated format.

use kontiki_types::lease::Life;
use kontiki_types::txn::Txn;
use kontiki_types::{Bytes, Condition, Op, limits};

/// The size of a reply without results.
pub(crate) const REPLY_BYTES_MIN: u64 = 64;
/// The size of a result that is a number, and of any other.
const NUMBER_BYTES: usize = 16;
const FLAG_BYTES: usize = 2;
/// The size of a session without replies.
const SESSION_BYTES: u64 = 128;
/// How much longer than the bounds of a range a key in it is taken to be.
const KEY_SUFFIX_BYTES: usize = 128;

/// A write may begin while the replies ahead of it are smaller than this, which leaves room for the
/// largest reply.
pub(super) const WINDOW_BYTES: u64 = (limits::SESSION_BYTES_MAX
    - limits::WRITE_RAISED_OPS_MAX * NUMBER_BYTES) as u64
    - SESSION_BYTES
    - REPLY_BYTES_MIN;

/// Returns the size of the largest reply to a write, which has either the results of one branch or
/// the key that made it fail.
pub(crate) fn reply_bytes(txn: &Txn) -> u64 {
    let results = |ops: &[Op<Bytes>]| ops.iter().map(result_bytes).sum::<usize>();
    let branches = results(&txn.write.ops).max(txn.otherwise.as_deref().map_or(0, results));
    let failed_keys =
        txn.write.conditions.iter().map(condition_key_bytes).chain(txn.ops().map(failed_key_bytes));
    REPLY_BYTES_MIN + failed_keys.fold(branches, usize::max) as u64
}

fn result_bytes(op: &Op<Bytes>) -> usize {
    match op {
        Op::Add { .. } => NUMBER_BYTES,
        // A paged delete also returns the key at which to resume.
        Op::DeleteRange { start, end } => NUMBER_BYTES + key_bytes_between(start, end),
        _ => FLAG_BYTES,
    }
}

fn condition_key_bytes(condition: &Condition<Bytes>) -> usize {
    match condition {
        Condition::Unchanged { start, end, .. } => key_bytes_between(start, end),
        _ => condition.key().len(),
    }
}

fn failed_key_bytes(op: &Op<Bytes>) -> usize {
    match op {
        Op::Add { key, .. } | Op::PutKeepingTtl { key, .. } => key.len(),
        _ => op.life().and_then(Life::at).map_or(0, Bytes::len),
    }
}

fn key_bytes_between(start: &Bytes, end: &Bytes) -> usize {
    start.len().max(end.len()) + KEY_SUFFIX_BYTES
}
