//! Applies the steps that import another store's data into a pinned (etcd-compatible) namespace,
//! keeping that store's revisions.

use std::collections::BTreeSet;
use std::iter;

use bytes::Bytes;
use kontiki_types::lease::LeaseId;
use kontiki_types::pinned::{
    FIRST_REVISION, IMPORTED_REVISION_MAX, Import, NO_LEASE, Pair, Refusal, Revision,
};
use kontiki_types::{Fault, KeyRange};

use crate::machine::apply::ApplyContext;
use crate::pinned::version_of;

/// The TTL given to a lease that an imported key refers to, but that the import has not granted.
/// Such a lease has already expired or been revoked in the source store.
const ENDED_TTL_MS: u64 = 1;

impl ApplyContext<'_, '_> {
    /// Applies one step of an import. A rejected step changes nothing.
    pub(super) fn import(&mut self, step: &Import) -> Result<Result<(), Refusal>, Fault> {
        match step {
            Import::Begin { source, revision } => return Ok(self.begin(*source, *revision)),
            _ if self.importing().is_none() => return Ok(Err(Refusal::OutOfStep)),
            Import::Copy { revision, range, pairs } => return self.copy(*revision, range, pairs),
            Import::Follow { changes } => return self.follow(changes),
            Import::Leases(leases) => {
                leases.iter().for_each(|(lease, ttl_ms)| self.grant_stopped(*lease, *ttl_ms))
            }
            Import::Finish => {
                self.state.expiry.lock().start_all(&mut self.batch);
                self.change_head(|head| head.importing = None);
            }
        }
        Ok(Ok(()))
    }

    fn begin(&mut self, source: u64, revision: Revision) -> Result<(), Refusal> {
        let is_new =
            self.revision() == FIRST_REVISION && self.state.expiry.lock().lease_count() == 0;
        if !is_new && self.importing() != Some(source) {
            return Err(Refusal::NotEmpty);
        }
        if !(self.revision()..=IMPORTED_REVISION_MAX).contains(&revision) {
            return Err(Refusal::OutOfStep);
        }
        self.change_head(|head| {
            head.importing = Some(source);
            head.trimmed = if is_new { revision } else { head.trimmed };
        });
        self.state.clock = version_of(revision);
        self.state.horizon = version_of(revision);
        self.changed.horizon = true;
        self.changed.pinned.skips_history = true;
        Ok(())
    }

    fn copy(
        &mut self,
        revision: Revision,
        range: &KeyRange,
        pairs: &[Pair],
    ) -> Result<Result<(), Refusal>, Fault> {
        let fits = |pair: &Pair| {
            !pair.key.is_empty()
                && range.contains(&pair.key)
                && pair.version > 0
                && (1..=revision).contains(&pair.modified)
        };
        let is_at_begin = (self.revision(), self.compacted()) == (revision, revision);
        if !is_at_begin
            || !pairs.iter().all(fits)
            || !pairs.is_sorted_by(|one, next| one.key < next.key)
        {
            return Ok(Err(Refusal::OutOfStep));
        }

        let mut is_new = vec![true; pairs.len()];
        let mut gone = Vec::new();
        let mut goes_back = false;
        self.pairs().each(range, revision, iter::empty(), |known| {
            match pairs.binary_search_by(|pair| pair.key[..].cmp(known.key)) {
                Ok(at) => {
                    is_new[at] = pairs[at].modified > known.modified;
                    goes_back = pairs[at].modified < known.modified;
                }
                Err(_) => gone.push(Pair::deleted(Bytes::copy_from_slice(known.key), revision)),
            }
            !goes_back
        })?;

        if goes_back {
            return Ok(Err(Refusal::OutOfStep));
        }

        for pair in gone
            .iter()
            .chain(pairs.iter().zip(is_new).filter_map(|(pair, is_new)| is_new.then_some(pair)))
        {
            self.know_lease(pair.lease);
            self.write_pair(pair);
        }

        self.changed.pinned.skips_history = true;
        if range.end.is_empty() {
            self.changed.pinned.copied = Some(revision);
        }
        Ok(Ok(()))
    }

    fn follow(&mut self, changes: &[Pair]) -> Result<Result<(), Refusal>, Fault> {
        let revisions = || changes.chunk_by(|one, next| one.modified == next.modified);
        let fits = |(of_one, number): (&[Pair], Revision)| {
            let mut keys = BTreeSet::new();
            let is_sound = |pair: &Pair| {
                !pair.key.is_empty()
                    && (pair.version > 0 || (pair.is_deleted() && pair.lease == NO_LEASE))
            };
            of_one[0].modified == number
                && of_one.iter().all(|pair| is_sound(pair) && keys.insert(&pair.key))
        };
        if !revisions().zip(self.revision() + 1..).all(fits) {
            return Ok(Err(Refusal::OutOfStep));
        }
        for of_one in revisions() {
            of_one.iter().for_each(|pair| self.know_lease(pair.lease));
            self.make_revision(self.events_of(of_one.iter().cloned())?);
        }
        Ok(Ok(()))
    }

    fn know_lease(&mut self, lease: i64) {
        if !self.has_lease(lease) {
            self.grant_stopped(lease, ENDED_TTL_MS);
        }
    }

    fn grant_stopped(&mut self, lease: i64, ttl_ms: u64) {
        if lease != NO_LEASE {
            let at = &self.state.descriptor.range.start;
            self.state.expiry.lock().grant_stopped(
                LeaseId(lease.cast_unsigned()),
                at,
                ttl_ms.max(1),
                &mut self.batch,
            );
            self.state.has_expiry = true;
        }
    }
}
