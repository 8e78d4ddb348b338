//! Validates requests against the limits. Clients and services validate a request before it is
//! proposed, so every replica can apply a request that has passed.

use bytes::Bytes;

use super::{
    BATCH_GET_BYTES_MAX, BATCH_GET_KEYS_MAX, DELETE_RANGES_MAX, KEY_BYTES_MAX, Limit,
    REQUEST_BYTES_MAX, SCAN_PAGE_BYTES_MAX, SCAN_ROWS_MAX, SPLIT_KEY_BYTES_MAX, VALUE_BYTES_MAX,
    WRITE_RAISED_CONDITIONS_MAX, WRITE_RAISED_OPS_MAX, at_most, at_most_under, check_ttl,
};
use crate::error::Reject;
use crate::key::{self, KeyRange};
use crate::lease::{APPENDED_BYTES, Life};
use crate::read::{Changes, Read, Row, Scan};
use crate::txn::{ReadRange, Txn};
use crate::write::{Condition, Op, Write};

/// The maximum overhead per key in a batch get's response: framing, plus the response header's
/// entry for the key's partition.
const BATCH_GET_FRAME_BYTES: usize = 64;
/// The maximum size of a batch get's response header, not counting its entries for partitions.
const BATCH_GET_HEADER_BYTES: usize = 256;

/// Checks the name of a user or a namespace.
pub(crate) fn check_name(kind: &str, name: &str, bytes_max: usize) -> Result<(), Reject> {
    let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_' | b'-');
    if (1..=bytes_max).contains(&name.len()) && name.bytes().all(is_allowed) {
        return Ok(());
    }
    let name = key::display(name.as_bytes());
    Err(Reject::invalid(format!(
        "`{name}` is not a valid {kind} name; give 1 to {bytes_max} characters of a-z 0-9 . _ -"
    )))
}

/// Checks that a user key is between 1 and `KEY_BYTES_MAX` bytes long.
pub fn check_user_key(user: &[u8]) -> Result<(), Reject> {
    if user.is_empty() {
        return Err(Reject::invalid("the key is empty; a key has 1 byte or more"));
    }
    at_most("key size in bytes", user.len(), KEY_BYTES_MAX)
}

/// Checks an internal key at which a partition is to be split.
pub fn check_split_key(internal: &[u8]) -> Result<(), Reject> {
    check_key(internal)?;
    let actual = internal.len() - key::NAMESPACE_PREFIX_BYTES;
    let limit = SPLIT_KEY_BYTES_MAX;
    if actual > limit {
        return Err(Reject::invalid(format!(
            "the key to split at has {actual} bytes, the limit is {limit}; split at a prefix of it"
        )));
    }
    Ok(())
}

/// Checks an internal key: a namespace prefix and a user key within the limits.
pub fn check_key(internal: &[u8]) -> Result<(), Reject> {
    match key::split_internal(internal) {
        Some((_, user)) => check_user_key(user),
        None => Err(Reject::invalid(format!(
            "the internal key has {} bytes; it starts with a namespace of 4",
            internal.len()
        ))),
    }
}

/// Checks a value's size.
pub fn check_value(value: &[u8]) -> Result<(), Reject> {
    at_most("value size in bytes", value.len(), VALUE_BYTES_MAX)
}

fn check_op(op: &Op<Bytes>) -> Result<(), Reject> {
    match op {
        Op::DeleteRange { start, end } => {
            return check_range(&KeyRange::new(start.clone(), end.clone()));
        }
        Op::Append { slot, .. } if slot.len() <= key::NAMESPACE_PREFIX_BYTES + APPENDED_BYTES => {
            return Err(Reject::invalid(
                "the prefix of an append is empty; give one of 1 byte or more",
            ));
        }
        _ => check_key(op.key())?,
    }
    match op {
        Op::Put { value, .. }
        | Op::PutFor { value, .. }
        | Op::Append { value, .. }
        | Op::PutKeepingTtl { value, .. } => check_value(value)?,
        Op::Add { increment, .. } => increment.check()?,
        Op::Grant { ttl_ms, .. } | Op::Touch { ttl_ms, .. } => check_ttl(*ttl_ms)?,
        Op::Delete { .. } | Op::DeleteRange { .. } | Op::End { .. } => {}
    }
    match op.life() {
        Some(Life::Ms(ttl_ms)) => check_ttl(*ttl_ms),
        Some(Life::Lease { at, .. }) => check_key(at),
        None => Ok(()),
    }
}

/// Checks the range of a watch, which must not be empty.
pub fn check_watched(range: &KeyRange) -> Result<(), Reject> {
    check_range(range)?;
    if range.is_empty() {
        Err(Reject::invalid("the range of the watch is empty; give an end above its start"))
    } else {
        Ok(())
    }
}

/// Checks that a range is not reversed, and that neither bound is longer than a key plus the
/// namespace prefix and one byte.
pub fn check_range(range: &KeyRange) -> Result<(), Reject> {
    if range.is_reversed() {
        return Err(Reject::invalid(format!(
            "the range is reversed: start `{}` lies after end `{}`",
            key::display_user(&range.start),
            key::display_user(&range.end)
        )));
    }
    let ends = range.start.len().max(range.end.len());
    at_most("range bound size in bytes", ends, KEY_BYTES_MAX + key::NAMESPACE_PREFIX_BYTES + 1)
}

/// Checks a whole write: keys, values, counts and total size.
pub fn check_write(write: &Write<Bytes>) -> Result<(), Reject> {
    check_branches(write, &[])
}

/// Like [`check_write`], for a transaction. The limits apply to the sum of its then and else
/// branches.
pub fn check_txn(txn: &Txn) -> Result<(), Reject> {
    check_branches(&txn.write, txn.otherwise.as_deref().unwrap_or_default())
}

/// Checks the key ranges in a request to validate a transaction's reads.
pub fn check_read_ranges(reads: &[ReadRange]) -> Result<(), Reject> {
    at_most("ranges of one validation", reads.len(), BATCH_GET_KEYS_MAX)?;
    reads.iter().try_for_each(|read| check_range(&read.range))
}

fn check_branches(write: &Write<Bytes>, otherwise: &[Op<Bytes>]) -> Result<(), Reject> {
    if write.ops.is_empty() && write.conditions.is_empty() {
        return Err(Reject::invalid(
            "the write is empty; give at least one operation or condition",
        ));
    }

    let written = write.ops.iter().chain(otherwise).map(Op::key);
    at_most_under(
        Limit::Operations.name(),
        write.ops.len() + otherwise.len(),
        WRITE_RAISED_OPS_MAX,
        written,
    )?;
    let read = write.conditions.iter().map(Condition::key);
    at_most_under(
        Limit::Conditions.name(),
        write.conditions.len(),
        WRITE_RAISED_CONDITIONS_MAX,
        read,
    )?;

    let ranges =
        write.ops.iter().chain(otherwise).filter(|op| matches!(op, Op::DeleteRange { .. })).count();
    at_most(Limit::RangeDeletes.name(), ranges, DELETE_RANGES_MAX)?;
    write.ops.iter().chain(otherwise).try_for_each(check_op)?;

    for condition in &write.conditions {
        if let Condition::Unchanged { .. } = condition {
            check_range(&condition.span())?;
        } else {
            check_key(condition.key())?;
        }
        if let Condition::ValueIs { value, .. } = condition {
            check_value(value)?;
        }
    }

    if let Some(request) = &write.request
        && (request.sequence == 0 || request.acknowledged_below > request.sequence)
    {
        return Err(Reject::invalid(format!(
            "request number {} with acknowledged_below {}: numbers start at 1, and \
             acknowledged_below is at most the number",
            request.sequence, request.acknowledged_below
        )));
    }

    at_most(
        "request size in bytes",
        write.size_bytes() + otherwise.iter().map(Op::size_bytes).sum::<usize>(),
        REQUEST_BYTES_MAX,
    )
}

/// Checks a read.
pub fn check_read(read: &Read) -> Result<(), Reject> {
    match read {
        Read::Clock => Ok(()),
        Read::Get { keys } => {
            if keys.is_empty() {
                return Err(Reject::invalid("the batch get has no keys; give at least one"));
            }
            at_most("keys of one batch get", keys.len(), BATCH_GET_KEYS_MAX)?;
            keys.iter().try_for_each(|key| check_key(key))
        }
        Read::Scan(Scan { range, rows_max, bytes_max, .. })
        | Read::Count(Scan { range, rows_max, bytes_max, .. })
        | Read::Changes(Changes { range, rows_max, bytes_max, .. }) => {
            check_range(range)?;
            check_page(*rows_max, *bytes_max)
        }
    }
}

fn check_page(rows_max: u32, bytes_max: u32) -> Result<(), Reject> {
    if rows_max == 0 {
        return Err(Reject::invalid("rows_max is 0; a page holds at least 1 row"));
    }
    at_most("rows of one page", rows_max as usize, SCAN_ROWS_MAX as usize)?;
    at_most("bytes of one page", bytes_max as usize, SCAN_PAGE_BYTES_MAX as usize)
}

/// Returns the number of bytes that a key adds to a batch get's response.
pub fn batch_get_bytes(found: Option<&Row>) -> usize {
    BATCH_GET_FRAME_BYTES + found.map_or(0, |row| row.key.len() + row.value.len())
}

/// Checks the size of a batch get's response, given the sum of [`batch_get_bytes`] so far.
pub fn check_batch_get_answer(bytes: usize) -> Result<(), Reject> {
    at_most(
        "bytes in the response to one batch get",
        BATCH_GET_HEADER_BYTES + bytes,
        BATCH_GET_BYTES_MAX,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::NamespaceId;
    use crate::partition::Epoch;

    fn put(key: &[u8], value: usize) -> Write<Bytes> {
        let op = Op::Put {
            key: key::internal(NamespaceId::DEFAULT, key),
            value: Bytes::from(vec![0; value]),
        };
        Write { epoch: Epoch::default(), request: None, conditions: vec![], ops: vec![op] }
    }

    #[test]
    fn limits_hold_at_the_edge_and_one_beyond() {
        assert_eq!(check_write(&put(&[1; KEY_BYTES_MAX], VALUE_BYTES_MAX)), Ok(()));
        let error = check_write(&put(&[1; KEY_BYTES_MAX + 1], 0)).expect_err("one byte too long");
        assert_eq!(
            error.to_string(),
            "key size in bytes is 16385, the limit is 16384; split it or make it smaller"
        );
        assert!(check_write(&put(b"k", VALUE_BYTES_MAX + 1)).is_err());
        assert!(check_write(&put(b"", 1)).is_err());
        let mut large = put(b"k", VALUE_BYTES_MAX);
        large.ops = vec![large.ops[0].clone(); 5];
        assert!(matches!(
            check_write(&large),
            Err(Reject::TooLarge { limit, .. }) if limit == REQUEST_BYTES_MAX as u64
        ));
        large.ops.clear();
        assert!(matches!(check_write(&large), Err(Reject::Invalid { .. })));
    }

    #[test]
    fn a_batch_get_without_keys_is_named() {
        let error = check_read(&Read::Get { keys: vec![] }).expect_err("no key");
        assert_eq!(
            error.to_string(),
            "invalid request: the batch get has no keys; give at least one"
        );
    }

    #[test]
    fn reversed_ranges_are_named() {
        let error = check_range(&KeyRange::new("b", "a")).expect_err("reversed");
        assert_eq!(
            error.to_string(),
            "invalid request: the range is reversed: start `b` lies after end `a`"
        );
        assert_eq!(check_range(&KeyRange::new("a", "a")), Ok(()));
    }
}
