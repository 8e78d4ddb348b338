//! Applies the changes to a pinned namespace (an etcd-compatible namespace in a single partition).
//!
//! **Invariant:** the revision advances only when keys change, and then by one. Only an import can
//! make it jump.

mod import;

use std::sync::Arc;

use bytes::Bytes;
use kontiki_types::lease::LeaseId;
use kontiki_types::limits::NODES_EVER_MAX;
use kontiki_types::pinned::{
    Answer, Body, Change, Event, NO_LEASE, OpReply, Pair, PinnedStep, Refusal, Revision, Txn,
    TxnReply,
};
use kontiki_types::txn::StepReply;
use kontiki_types::{Fault, NamespaceId, Reject, RequestId, Version, encoding, key};

use super::apply::{ApplyContext, Stop};
use crate::pinned::{
    self, Head, Pairs, RECENT_BYTES_MAX, Stage, TxnOutcome, revision_of, version_of,
};
use crate::record;
use crate::schema::Key;
use crate::sessions::{Admission, Outcome};

/// The number of revisions whose history one `Trim` step drops, which takes a few milliseconds to
/// apply. Part of the replicated format.
const TRIM_REVISIONS: Revision = 4096;
/// The maximum number of etcd member records, which are all stored in one engine record. Part of
/// the replicated format.
const MEMBERS_MAX: usize = NODES_EVER_MAX / 16;

type ChangeOutcome = Result<Result<Body, Refusal>, Fault>;

/// Returns a 32-bit hash of a change, so that a different change with the same request id is not
/// mistaken for a retry. Part of the replicated format.
fn fingerprint(change: &Change) -> u32 {
    let mut encoded = Vec::with_capacity(change.size_bytes());
    encoding::encode_into(change, &mut encoded);
    crc32fast::hash(&encoded)
}

impl ApplyContext<'_, '_> {
    /// Applies one change to the pinned (etcd-compatible) namespace, or answers its retry.
    pub(super) fn pinned_step(
        &mut self,
        PinnedStep { request, change }: &PinnedStep,
    ) -> Result<StepReply, Stop> {
        if self.state.pinned.is_none() {
            return Err(Reject::invalid(format!(
                "{} holds no pinned namespace",
                self.state.descriptor.id
            ))
            .into());
        }
        let before = self.revision();
        let fingerprint = fingerprint(change);
        if let Some(request) = request {
            match self.state.sessions.admit(request, fingerprint) {
                Admission::Known(Outcome::Pinned(first)) => {
                    return self.repeat(request, change, first);
                }
                Admission::Refused(reject) => return Err(reject.into()),
                Admission::New | Admission::Known(_) => {}
            }
        }
        let body = self.change(change)?;
        if let Some(request) = request {
            self.remember(
                request,
                fingerprint,
                Outcome::Pinned(body.as_ref().map(|_| before).map_err(|refusal| *refusal)),
            );
        }
        Ok(self.answer(self.revision(), body))
    }

    /// Answers a retry. A transaction's reply may be too large to store, so it is recomputed at the
    /// original revision.
    fn repeat(
        &self,
        request: &RequestId,
        change: &Change,
        first: Result<Revision, Refusal>,
    ) -> Result<StepReply, Stop> {
        let (Change::Txn(txn), Ok(before)) = (change, first) else {
            return Ok(self.answer(self.revision(), first.map(|_| Body::Done)));
        };
        let ran = if before < self.compacted() {
            Err(Refusal::Compacted)
        } else {
            self.run_at(before, txn, &|_| Ok(()))?
        };
        let (reply, events) = ran.map_err(|_| Reject::SessionExpired {
            session: request.session,
            sequence: request.sequence,
        })?;
        Ok(self.answer(
            self.revision().min(before + Revision::from(!events.is_empty())),
            Ok(Body::Txn(reply)),
        ))
    }

    fn answer(&self, revision: Revision, body: Result<Body, Refusal>) -> StepReply {
        StepReply::Pinned(Box::new(Answer { revision, compacted: self.compacted(), term: 0, body }))
    }

    fn revision(&self) -> Revision {
        revision_of(self.state.clock)
    }

    fn compacted(&self) -> Revision {
        revision_of(self.state.horizon)
    }

    fn namespace(&self) -> NamespaceId {
        key::namespace_of(&self.state.descriptor.range.start)
    }

    fn pairs(&self) -> Pairs<'_> {
        Pairs {
            engine: self.engine,
            namespace: self.namespace(),
            pending: &self.changed.pinned,
            hints: self.hints,
            point_reads: Some(self.point_reads),
        }
    }

    fn importing(&self) -> Option<u64> {
        self.state.pinned.as_ref().and_then(|head| head.importing)
    }

    fn change_head<T>(&mut self, change: impl FnOnce(&mut Head) -> T) -> T {
        let head = Arc::make_mut(self.state.pinned.get_or_insert_default());
        let changed = change(head);
        self.batch.put(
            &Key::<&[u8]>::Pinned { partition: self.state.descriptor.id }.encode(),
            &encoding::encode(head),
        );
        changed
    }

    fn has_lease(&self, lease: i64) -> bool {
        self.state.expiry.lock().place_of(LeaseId(lease.cast_unsigned())).is_some()
    }

    fn check_room(&self) -> Result<(), Refusal> {
        if self.state.expiry.lock().is_full() { Err(Refusal::TableFull) } else { Ok(()) }
    }

    fn run_at(
        &self,
        revision: Revision,
        txn: &Txn,
        check_lease: &dyn Fn(i64) -> Result<(), Refusal>,
    ) -> Result<TxnOutcome, Fault> {
        pinned::run(
            &Stage { pairs: self.pairs(), revision, compacted: self.compacted(), check_lease },
            txn,
        )
    }

    fn change(&mut self, change: &Change) -> ChangeOutcome {
        let refusal = match change {
            Change::Import(step) => return Ok(self.import(step)?.map(|()| Body::Done)),
            Change::Trim => return self.trim().map(|is_done| Ok(Body::Trimmed(is_done))),
            Change::SetMember(member) => self.change_head(|Head { members, .. }| {
                members.retain(|known| known.id != member.id);
                let has_room = members.len() < MEMBERS_MAX;
                members.extend(has_room.then(|| member.clone()));
                members.sort_by_key(|known| known.id);
                (!has_room).then_some(Refusal::TableFull)
            }),
            Change::RemoveMember(id) => self.change_head(|head| {
                head.members.retain(|known| known.id != *id);
                None
            }),
            _ if self.importing().is_some() => Some(Refusal::Importing),
            Change::Txn(txn) => return self.transact(txn),
            Change::Compact(revision) => self.compact(*revision).err(),
            Change::Grant { lease, ttl_ms } => self.grant(*lease, *ttl_ms).err(),
            Change::Revoke(lease) if !self.has_lease(*lease) => Some(Refusal::LeaseNotFound),
            Change::Revoke(lease) => self.revoke(LeaseId(lease.cast_unsigned())).map(|()| None)?,
        };
        Ok(refusal.map_or(Ok(Body::Done), Err))
    }

    fn transact(&mut self, txn: &Txn) -> ChangeOutcome {
        let check_lease = |lease| {
            if self.has_lease(lease) { self.check_room() } else { Err(Refusal::LeaseNotFound) }
        };
        Ok(self.run_at(self.revision(), txn, &check_lease)?.map(|(reply, events)| {
            self.note_range_deletes(&reply, &mut events.as_slice());
            self.make_revision(events);
            Body::Txn(reply)
        }))
    }

    /// Records the key ranges that a transaction's deletes have emptied. Each operation consumes
    /// its events from the front of `events`.
    fn note_range_deletes(&mut self, reply: &TxnReply, events: &mut &[Event]) {
        for reply in &reply.replies {
            let count = match reply {
                OpReply::Range(..) => 0,
                OpReply::Put(..) => 1,
                OpReply::Delete(_, count, _) => *count as usize,
                OpReply::Block(inner) => {
                    self.note_range_deletes(inner, events);
                    0
                }
            };
            if let Some([first, .., last]) = events.split_off(..count) {
                let [from, to] =
                    [first, last].map(|event| key::internal(self.namespace(), &event.pair.key));
                self.note_emptied(
                    (&from[..], &to[..]),
                    None,
                    count,
                    version_of(first.pair.modified),
                );
            }
        }
    }

    fn compact(&mut self, revision: Revision) -> Result<(), Refusal> {
        // Before the first compaction, revision 0 does not count as already compacted.
        if revision < 0 || (self.compacted() > 0 && revision <= self.compacted()) {
            return Err(Refusal::Compacted);
        }
        if revision > self.revision() {
            return Err(Refusal::FutureRevision);
        }
        self.state.horizon = version_of(revision);
        self.changed.horizon = true;
        Ok(())
    }

    /// Drops the next portion of compacted history, and returns whether none is left.
    fn trim(&mut self) -> Result<bool, Fault> {
        let from = self.state.pinned.as_ref().map_or(0, |head| head.trimmed);
        let to = self.compacted().min(from + TRIM_REVISIONS).max(from);
        pinned::trim_history(
            self.engine,
            self.state.descriptor.id,
            (from, to),
            &self.changed.pinned,
            &mut self.batch,
        )?;
        self.change_head(|head| head.trimmed = to);
        Ok(to >= self.compacted())
    }

    fn grant(&mut self, lease: i64, ttl_ms: u64) -> Result<(), Refusal> {
        if lease == NO_LEASE || self.has_lease(lease) {
            return Err(Refusal::LeaseExists);
        }
        self.check_room()?;
        let at = &self.state.descriptor.range.start;
        self.state.expiry.lock().grant(
            LeaseId(lease.cast_unsigned()),
            at,
            ttl_ms.max(1),
            Version::ZERO,
            &mut self.batch,
        );
        self.state.has_expiry = true;
        Ok(())
    }

    /// Revokes a lease. Its keys are deleted in one revision, in key order.
    pub(super) fn revoke(&mut self, lease: LeaseId) -> Result<(), Fault> {
        let keys: Vec<Bytes> = self
            .state
            .expiry
            .lock()
            .keys_of(lease)
            .map(|key| key.slice(key::NAMESPACE_PREFIX_BYTES..))
            .collect();
        self.make_revision(
            self.events_of(keys.into_iter().map(|key| Pair::deleted(key, self.revision() + 1)))?,
        );
        self.state.expiry.lock().end(lease, &mut self.batch);
        Ok(())
    }

    /// Builds the events of the next revision. As in a range delete, it stops reading the keys'
    /// previous values once their total size exceeds the capacity of the event buffer.
    fn events_of(&self, pairs: impl Iterator<Item = Pair>) -> Result<Vec<Event>, Fault> {
        let mut bytes = 0;
        let event = |pair: Pair| {
            let unread = || Ok(Some(Pair::deleted(pair.key.clone(), 0)));
            let previous = if bytes > RECENT_BYTES_MAX {
                unread()
            } else {
                self.pairs().get(&pair.key, self.revision())
            }?;
            bytes += previous.as_ref().map_or(0, Pair::size_bytes);
            Ok(Event { pair, previous })
        };
        pairs.map(event).collect()
    }

    /// Writes the events of the next revision, if there are any.
    fn make_revision(&mut self, events: Vec<Event>) {
        let Some(first) = events.first() else { return };
        self.state.clock = version_of(first.pair.modified);
        events.iter().for_each(|event| self.write_pair(&event.pair));
        pinned::write_history(
            self.state.descriptor.id,
            &events,
            &mut self.changed.pinned,
            &mut self.batch,
        );
        self.changed.pinned.previous_bytes +=
            events.iter().flat_map(|event| &event.previous).map(Pair::size_bytes).sum::<usize>();
        self.changed.pinned.revisions.push(events.into());
    }

    /// Writes the record of a key-value pair, and updates the key's lease.
    fn write_pair(&mut self, pair: &Pair) {
        let key = key::internal(self.namespace(), &pair.key);
        let version = version_of(pair.modified);
        let before = self.batch.size_bytes();
        self.batch.put_with(
            |out| Key::Data { key: &key, version }.encode_into(out),
            |out| record::pair_into(pair, out),
        );
        self.changed.pinned.written_bytes += self.batch.size_bytes() - before;
        if pair.is_deleted() {
            self.engine.horizons().deletes().deleted(&key, version);
        }
        if self.state.has_expiry {
            let mut table = self.state.expiry.lock();
            let at = &self.state.descriptor.range.start;
            table.detach(&key, &mut self.batch);
            if pair.lease != NO_LEASE {
                table.attach(
                    &key,
                    version,
                    (LeaseId(pair.lease.cast_unsigned()), at),
                    &mut self.batch,
                );
            }
        }
        // Most keys change only once per batch, so reserve room for one pair. By default, a vector
        // would reserve room for four.
        self.changed
            .pinned
            .keys
            .entry(pair.key.clone())
            .or_insert_with(|| Vec::with_capacity(1))
            .push(pair.clone());
    }
}
