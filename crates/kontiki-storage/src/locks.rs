//! The state that transactions hold in one partition between their steps: locks in a participant,
//! and commit decisions in the anchor (the partition that decides the outcome). Both are kept in
//! memory and in the engine, as one record each. Write intents are never stored among the data
//! rows.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kontiki_types::lease::{LeaseId, append_prefix, appended_key};
use kontiki_types::limits::{self, TXN_RECORD_BYTES_MAX};
use kontiki_types::txn::{Decision, LeaseUses, Spans, TxnId, Vote};
use kontiki_types::{Descriptor, Fault, KeyRange, PartitionId, Reject, Version, encoding};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::ends::Deeds;
use crate::engine::{Batch, Engine};
use crate::schema::{self, Key};

/// The rows that a transaction writes. A value of `None` deletes the key.
pub type Rows = BTreeMap<Bytes, Option<Bytes>>;

/// The locks and pending writes that a transaction holds from `Prepare` to `Resolve`. Stored as
/// `(anchor, vote, rows, reads)`, then `side_effects`, then `terms`. Empty trailing items are
/// omitted.
#[derive(Debug, PartialEq, Eq)]
pub struct Prepared {
    /// The key whose partition decides the transaction's outcome.
    pub anchor: Bytes,
    /// The reply to `Prepare`, which includes the version of the locks.
    pub vote: Vote,
    /// The rows that the transaction writes in its then branch and in its else branch.
    pub rows: [Rows; 2],
    /// Read locks. Other requests may read these keys, but not write them.
    pub reads: Spans,
    /// The side effects (TTLs, lease changes and appends) of the then branch and of the else
    /// branch.
    pub deeds: [Deeds; 2],
    /// Write intents on the keys of `rows` and `deeds`. Other requests may neither read nor write
    /// them.
    pub intents: Spans,
    pub(crate) terms: Terms,
    size_bytes: usize,
}

/// The leases and the rejection of a prepared transaction, which only `TxnStep::PrepareBranches`
/// records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Terms {
    /// Leases that can neither expire nor be revoked until the transaction is resolved.
    pub(crate) leases: LeaseUses,
    /// Whether the operations of a branch were rejected. The rejection is not stored, so the stored
    /// vote cannot answer a repeated prepare.
    pub(crate) has_refusal: bool,
}

type Plain = (Bytes, Vote, [Rows; 2], Spans);
type Stored = (Plain, [Deeds; 2], Terms);

fn encode(stored: &Stored) -> Vec<u8> {
    let (plain, side_effects, terms) = stored;
    if *terms != Terms::default() {
        encoding::encode(stored)
    } else if side_effects.iter().all(Deeds::is_empty) {
        encoding::encode(plain)
    } else {
        encoding::encode(&(plain, side_effects))
    }
}

fn decode(record: &[u8]) -> Result<Stored, encoding::DecodeError> {
    encoding::decode_parts(record, |parts| {
        Ok((parts.required()?, parts.or_default()?, parts.or_default()?))
    })
}

impl Prepared {
    fn new(((anchor, vote, rows, reads), deeds, terms): Stored, size_bytes: usize) -> Arc<Self> {
        let written = rows.iter().flat_map(Rows::keys).map(|key| KeyRange::of_key(key));
        let intents = written.chain(deeds.iter().flat_map(Deeds::intents)).collect();
        Arc::new(Self { anchor, vote, rows, reads, deeds, intents, terms, size_bytes })
    }

    /// Returns the part of this record that falls within `range`, or `None` if there is none.
    fn inside(&self, range: &KeyRange) -> Option<Stored> {
        let rows = self.rows.each_ref().map(|rows| {
            rows.iter()
                .filter(|(key, _)| range.contains(key))
                .map(|(key, value)| (key.clone(), value.clone()))
                .collect::<Rows>()
        });
        let reads: Spans = self.reads.ranges().iter().map(|read| read.intersect(range)).collect();
        let side_effects = self.deeds.each_ref().map(|side_effects| side_effects.inside(range));
        let holds = !reads.ranges().is_empty()
            || rows.iter().any(|rows| !rows.is_empty())
            || !side_effects.iter().all(Deeds::is_empty);
        let mut terms = self.terms.clone();
        terms.leases.iter_mut().for_each(|leases| leases.retain(|(_, at)| range.contains(at)));
        let holds = holds || terms.leases.iter().any(|leases| !leases.is_empty());
        holds.then(|| ((self.anchor.clone(), self.vote.clone(), rows, reads), side_effects, terms))
    }
}

/// A transaction's commit decision, kept from its `Commit` step to its `Forget` step. Stored as the
/// tuple of its fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decided {
    /// The key whose partition holds the decision. In a split or merge, the decision moves with
    /// this key.
    pub anchor: Bytes,
    /// The commit version and the chosen branch.
    pub decision: Decision,
    /// The ranges of the participants.
    pub others: Vec<KeyRange>,
}

/// The lock table. A clone is a snapshot, so a reader sees the locks and the clock as of the same
/// log entry.
#[derive(Clone, Debug, Default)]
pub struct Locks(Arc<BTreeMap<TxnId, Arc<Prepared>>>);

/// The commit decisions. Clones share them, and may see a decision before it is written to the
/// engine. Its log entry is already committed by then.
#[derive(Clone, Debug, Default)]
pub struct Decisions(Arc<Mutex<BTreeMap<TxnId, Arc<Decided>>>>);

/// Loads a partition's locks and decisions from the engine.
pub(crate) fn load(
    engine: &dyn Engine,
    partition: PartitionId,
) -> Result<(Locks, Decisions), Fault> {
    let mut prepared = BTreeMap::new();
    let mut decided = BTreeMap::new();
    let (from, to) = schema::transactions(partition);
    let mut cursor = engine.cursor(&from, &to)?;
    cursor.seek(&from)?;
    while cursor.valid() {
        let key = cursor.key();
        let record = cursor.value();

        match Key::decode(key)? {
            Key::Prepared { txn, .. } => {
                let stored = decode(record).map_err(|error| schema::corrupt(key, error))?;
                prepared.insert(txn, Prepared::new(stored, record.len()));
            }
            Key::Decided { txn, .. } => {
                let (anchor, decision, others) = schema::decode(key, record)?;
                decided.insert(txn, Arc::new(Decided { anchor, decision, others }));
            }
            _ => {
                return Err(schema::corrupt(
                    key,
                    "it is stored among the transaction records, but is not one",
                ));
            }
        }
        cursor.next()?;
    }
    Ok((Locks(Arc::new(prepared)), Decisions(Arc::new(Mutex::new(decided)))))
}

impl Locks {
    /// Whether nothing is locked.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The transactions that hold locks.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (TxnId, &Prepared)> {
        self.0.iter().map(|(txn, prepared)| (*txn, prepared.as_ref()))
    }

    /// Returns the locks of one transaction.
    pub fn get(&self, txn: &TxnId) -> Option<&Prepared> {
        self.0.get(txn).map(Arc::as_ref)
    }

    /// Returns the total size of the lock records, in bytes.
    pub fn size_bytes(&self) -> usize {
        self.iter().map(|(_, prepared)| prepared.size_bytes).sum()
    }

    /// Returns whether a read of `keys` at version `at` must wait. It must if one of them has a
    /// write intent at or below `at`, because that transaction may still commit at or below `at`.
    pub fn hide(&self, keys: &Spans, at: Version) -> bool {
        self.hider(keys, at).is_some()
    }

    /// Returns a transaction because of which [`Locks::hide`] is true.
    pub fn hider(&self, keys: &Spans, at: Version) -> Option<TxnId> {
        self.iter()
            .find(|(_, held)| held.vote.version <= at && held.intents.overlaps(keys))
            .map(|(txn, _)| txn)
    }

    /// Returns the lowest of these keys that may not be written now, with a transaction that has
    /// locked it.
    pub fn first_locked(&self, keys: &Spans) -> Option<(Bytes, TxnId)> {
        let locked = self.iter().flat_map(|(txn, held)| [(&held.intents, txn), (&held.reads, txn)]);
        let (key, txn) =
            locked.filter_map(|(spans, txn)| Some((spans.first_common(keys)?, txn))).min()?;
        Some((key.clone(), txn))
    }

    /// The version of the oldest lock.
    pub(crate) fn oldest(&self) -> Option<Version> {
        self.iter().map(|(_, held)| held.vote.version).min()
    }

    /// Returns the closed version of a partition with this clock: no new row can appear at or below
    /// it.
    pub(crate) fn closed(&self, clock: Version) -> Version {
        self.oldest().unwrap_or(clock)
    }

    /// Returns the TTL with which a prepared transaction would grant the lease, if there is such a
    /// transaction.
    pub(crate) fn granting(&self, lease: LeaseId) -> Option<u64> {
        self.iter()
            .flat_map(|(_, held)| &held.deeds)
            .find_map(|side_effects| Some(side_effects.grants.get(&lease)?.1))
    }

    /// Returns a prepared transaction that attaches keys to the lease, and so prevents its expiry
    /// or revocation.
    pub(crate) fn using(&self, lease: LeaseId) -> Option<TxnId> {
        let uses = |held: &Prepared| {
            held.terms.leases.iter().any(|leases| {
                leases.range((lease, Bytes::new())..).next().is_some_and(|(id, _)| *id == lease)
            })
        };
        self.iter().find(|(_, held)| uses(held)).map(|(txn, _)| txn)
    }

    /// Returns a prepared transaction that would revoke the lease.
    pub(crate) fn revoking(&self, lease: LeaseId) -> Option<TxnId> {
        self.iter()
            .find(|(_, held)| {
                held.deeds.iter().any(|side_effects| side_effects.ends.contains_key(&lease))
            })
            .map(|(txn, _)| txn)
    }

    /// Returns whether a split at `at` could separate a prepared append from the key that it will
    /// create.
    pub(crate) fn appends_across(&self, at: &Bytes) -> bool {
        self.iter().any(|(_, held)| {
            let lowest = |slot| appended_key(append_prefix(slot), held.vote.version, 0);
            held.deeds
                .iter()
                .flat_map(|side_effects| &side_effects.appends)
                .any(|row| lowest(&row.slot) < at && *at <= row.slot)
        })
    }

    /// Returns a transaction whose locks conflict with these reads and writes.
    pub(crate) fn holder(
        &self,
        reads: impl Iterator<Item = KeyRange>,
        writes: impl Iterator<Item = KeyRange>,
    ) -> Option<TxnId> {
        if self.is_empty() {
            return None;
        }
        let reads: Spans = reads.collect();
        let writes: Spans = writes.collect();
        let conflicts = |held: &Prepared| {
            held.intents.overlaps(&writes)
                || held.intents.overlaps(&reads)
                || held.reads.overlaps(&writes)
        };
        self.iter().find(|(_, held)| conflicts(held)).map(|(txn, _)| txn)
    }

    /// Acquires a transaction's locks, unless their record is too large.
    pub(crate) fn insert(
        &mut self,
        partition: PartitionId,
        txn: TxnId,
        stored: Stored,
        batch: &mut Batch,
    ) -> Result<(), Reject> {
        let record = encode(&stored);
        limits::at_most(
            "bytes that a transaction locks and writes in one partition",
            record.len(),
            TXN_RECORD_BYTES_MAX,
        )?;
        self.put(partition, txn, stored, &record, batch);
        Ok(())
    }

    fn put(
        &mut self,
        partition: PartitionId,
        txn: TxnId,
        stored: Stored,
        record: &[u8],
        batch: &mut Batch,
    ) {
        batch.put(&Key::<&[u8]>::Prepared { partition, txn }.encode(), record);
        Arc::make_mut(&mut self.0).insert(txn, Prepared::new(stored, record.len()));
    }

    /// Divides all locks between the two halves of a split, and returns the child's locks.
    pub(crate) fn split(
        &mut self,
        parent: &Descriptor,
        child: &Descriptor,
        batch: &mut Batch,
    ) -> Self {
        let mut of_child = Self::default();
        for (txn, held) in self.clone().iter() {
            let Some(given) = held.inside(&child.range) else { continue };
            let record = encode(&given);
            of_child.put(child.id, txn, given, &record, batch);
            self.remove(parent.id, txn, batch);
            if let Some(kept) = held.inside(&parent.range) {
                let record = encode(&kept);
                self.put(parent.id, txn, kept, &record, batch);
            }
        }
        of_child
    }

    /// Releases a transaction's locks, and returns them.
    pub(crate) fn remove(
        &mut self,
        partition: PartitionId,
        txn: TxnId,
        batch: &mut Batch,
    ) -> Option<Arc<Prepared>> {
        let prepared = Arc::make_mut(&mut self.0).remove(&txn)?;
        batch.delete(&Key::<&[u8]>::Prepared { partition, txn }.encode());
        Some(prepared)
    }
}

impl Decisions {
    /// Returns all decisions.
    pub fn all(&self) -> BTreeMap<TxnId, Arc<Decided>> {
        self.0.lock().clone()
    }

    /// Returns the decision of a transaction attempt, if it has committed.
    pub fn get(&self, txn: &TxnId) -> Option<Decision> {
        self.0.lock().get(txn).map(|decided| decided.decision)
    }

    pub(crate) fn insert(
        &self,
        partition: PartitionId,
        txn: TxnId,
        decided: Decided,
        batch: &mut Batch,
    ) {
        let key = Key::<&[u8]>::Decided { partition, txn };
        let stored = (&decided.anchor, decided.decision, &decided.others);
        batch.put_with(|out| key.encode_into(out), |out| encoding::encode_into(&stored, out));
        self.0.lock().insert(txn, Arc::new(decided));
    }

    /// Moves the decisions whose anchor keys belong to the child of a split, and returns them.
    pub(crate) fn split(&self, parent: PartitionId, child: &Descriptor, batch: &mut Batch) -> Self {
        let of_child = Self::default();
        for (txn, decided) in
            self.all().into_iter().filter(|(_, decided)| child.range.contains(&decided.anchor))
        {
            self.remove(parent, txn, batch);
            of_child.insert(child.id, txn, Decided::clone(&decided), batch);
        }
        of_child
    }

    /// Takes over the commit decisions of a partition that was absorbed by a merge.
    pub(crate) fn merge(&self, partition: PartitionId, other: &Self, batch: &mut Batch) {
        other.all().into_iter().for_each(|(txn, decided)| {
            self.insert(partition, txn, Decided::clone(&decided), batch)
        });
    }

    pub(crate) fn remove(&self, partition: PartitionId, txn: TxnId, batch: &mut Batch) {
        if self.0.lock().remove(&txn).is_some() {
            batch.delete(&Key::<&[u8]>::Decided { partition, txn }.encode());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_longer_only_if_it_has_terms() {
        let plain = || {
            (
                Bytes::from("a"),
                Vote { version: Version(5), ..Vote::default() },
                Default::default(),
                Spans::default(),
            )
        };
        let leases = [[(LeaseId(7), Bytes::from("h"))].into(), [].into()];
        let golden = [
            (Terms::default(), "01 0161 05000000 0000 00"),
            (
                Terms { leases, has_refusal: true },
                "01 0161 05000000 0000 00 00000000 00000000 01070168 00 01",
            ),
        ];
        for (terms, bytes) in golden {
            let stored: Stored = (plain(), Default::default(), terms);
            assert_eq!(hex::encode(encode(&stored)), bytes.replace(' ', ""));
            assert_eq!(decode(&encode(&stored)), Ok(stored));
        }
    }
}
