//! Buffers the writes of a transaction, overlays them on its reads, and builds the write that
//! commits them. All keys are internal keys (with the namespace prefix), except the keys in
//! returned rows.
//!
//! **Invariant:** a successful commit leaves each key as a read at the end of the transaction would
//! have seen it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use kontiki_types::lease::{Life, Ttl};
use kontiki_types::{Condition, Epoch, KeyRange, Op, Reject, Row, Version, Write, counter};

use crate::client::keys::user;

#[derive(Default)]
pub(super) struct Buffer {
    /// The operations, in order, except for appends.
    ops: Vec<Op<Bytes>>,
    /// For each key, the positions in `ops` that determine its value: at most one put or delete,
    /// followed by any counter increments.
    positions: BTreeMap<Bytes, Vec<usize>>,
    /// The ranges that `ops` deletes.
    cleared: Vec<KeyRange>,
    /// The append operations. They come first in the commit, so that the caller knows their
    /// positions, which become part of the new keys.
    pub(super) appends: Vec<Op<Bytes>>,
    /// The caller's conditions.
    pub(super) conditions: Vec<Condition<Bytes>>,
    /// Why the transaction cannot commit, if one of its batches is invalid.
    pub(super) mistake: Option<&'static str>,
}

impl Buffer {
    /// Returns the number of operations.
    pub(super) fn len(&self) -> usize {
        self.ops.len() + self.appends.len()
    }

    /// Buffers a put, or a delete if `value` is `None`. It replaces an earlier one of the same key,
    /// unless another operation depends on that.
    pub(super) fn set(&mut self, key: Bytes, value: Option<Bytes>) {
        let op = match value {
            Some(value) => Op::Put { key, value },
            None => Op::Delete { key },
        };
        match self.positions.get(op.key()).map(Vec::as_slice) {
            Some(&[at]) if self.ops[at].is_plain() => self.ops[at] = op,
            _ => self.push(op),
        }
    }

    /// Buffers the conditions and operations of a batch.
    pub(super) fn extend(&mut self, batch: Write<Bytes>) {
        self.conditions.extend(batch.conditions);
        batch.ops.into_iter().for_each(|op| self.push(op));
    }

    fn push(&mut self, op: Op<Bytes>) {
        match &op {
            Op::Put { key, .. }
            | Op::PutFor { key, .. }
            | Op::PutKeepingTtl { key, .. }
            | Op::Delete { key } => {
                self.positions.insert(key.clone(), vec![self.ops.len()]);
            }
            Op::Add { key, .. } | Op::Touch { key, .. } => {
                self.positions.entry(key.clone()).or_default().push(self.ops.len())
            }
            Op::DeleteRange { .. } => {
                let range = op.span();
                self.positions.retain(|key, _| !range.contains(key));
                self.cleared.push(range);
            }
            Op::Append { .. } => return self.appends.push(op),
            Op::Grant { .. } | Op::End { .. } => {}
        }
        self.ops.push(op);
    }

    fn ops_of(&self, key: &[u8]) -> impl Iterator<Item = &Op<Bytes>> {
        self.positions.get(key).into_iter().flatten().map(|position| &self.ops[*position])
    }

    /// Returns whether a buffered write overwrites or deletes the key, so that the transaction does
    /// not see its stored row.
    pub(super) fn hides(&self, key: &[u8]) -> bool {
        self.cleared.iter().any(|range| range.contains(key))
            || self.ops_of(key).any(|op| !matches!(op, Op::Add { .. } | Op::Touch { .. }))
    }

    /// Returns the expiry that the buffered writes give a key, or `None` if they leave it alone.
    pub(super) fn ttl(&self, key: &[u8]) -> Option<Ttl> {
        let after = |ms: &u64| Ttl::Remaining(Duration::from_millis(*ms));
        let last = *self.positions.get(key)?.last()?;
        self.ops[..=last].iter().rev().filter(|op| op.key() == key).find_map(|op| match op {
            Op::Put { .. } | Op::Delete { .. } => Some(Ttl::Unlimited),
            Op::Touch { ttl_ms, .. } => Some(after(ttl_ms)),
            _ => op.life().map(|life| match life {
                Life::Ms(ms) => after(ms),
                Life::Lease { lease, .. } => Ttl::Leased(*lease),
            }),
        })
    }

    /// Returns an upper bound on the number of stored rows in a range that the buffered writes
    /// delete.
    pub(super) fn deleted_in(&self, range: &KeyRange) -> usize {
        if self.cleared.iter().any(|cleared| cleared.overlaps(range)) {
            return usize::MAX;
        }
        self.keys_in(range).filter(|key| matches!(self.row(key, None, true), Ok(None))).count()
    }

    pub(super) fn keys_in(&self, range: &KeyRange) -> impl Iterator<Item = &Bytes> {
        let following = self.positions.range::<Bytes, _>(&range.start..);
        following.map(|(key, _)| key).take_while(|key| range.contains(key))
    }

    /// Returns the row that the transaction sees after its buffered writes are applied to `stored`.
    /// Fails if a buffered counter increment cannot be applied to the key.
    pub(super) fn row(
        &self,
        key: &Bytes,
        stored: Option<Row>,
        keys_only: bool,
    ) -> Result<Option<Row>, Reject> {
        let own = |value: Bytes| Row {
            key: user(key),
            value: if keys_only { Bytes::new() } else { value },
            version: Version::ZERO,
        };
        let mut row = stored.filter(|_| !self.hides(key));
        for op in self.ops_of(key) {
            let value = match op {
                Op::Put { value, .. }
                | Op::PutFor { value, .. }
                | Op::PutKeepingTtl { value, .. } => Some(value.clone()),
                Op::Touch { .. } => row.as_ref().map(|row| row.value.clone()),
                Op::Add { .. } if keys_only => Some(Bytes::new()),
                Op::Add { increment, .. } => {
                    let sum = counter::add(row.as_ref().map(|row| &row.value[..]), increment);
                    Some(
                        sum.map_err(|reason| counter::reject(user(key), reason))?
                            .to_string()
                            .into(),
                    )
                }
                _ => None,
            };
            row = value.map(own);
        }
        Ok(row)
    }

    /// Returns the rows that the transaction sees in a range, in ascending order. `stored` has
    /// internal keys.
    pub(super) fn rows(
        &self,
        range: &KeyRange,
        stored: Vec<Row>,
        keys_only: bool,
    ) -> Result<Vec<Row>, Reject> {
        let mut created: BTreeSet<_> = self.keys_in(range).collect();
        let mut rows = Vec::with_capacity(stored.len());
        for Row { key, value, version } in stored {
            created.remove(&key);
            rows.extend(self.row(
                &key,
                Some(Row { key: user(&key), value, version }),
                keys_only,
            )?);
        }
        for key in created {
            rows.extend(self.row(key, None, keys_only)?);
        }
        rows.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(rows)
    }

    /// Returns the write that commits the transaction. Its own conditions follow the given ones.
    pub(super) fn into_write(self, mut conditions: Vec<Condition<Bytes>>) -> Write<Bytes> {
        conditions.extend(self.conditions);
        let ops = self.appends.into_iter().chain(self.ops).collect();
        Write { epoch: Epoch::default(), request: None, conditions, ops }
    }
}
