//! Changes one row with a single conditional write, where a transaction would first read with a
//! quorum.
//!
//! ```text
//!   the record from an earlier call ──┐
//!   the row from the nearest replica ─┼──> one write, with all three as conditions ── one fails ──> the transaction
//!   unique values taken to be free ───┘
//! ```
//!
//! **Invariant:** no result and no refusal rests on these guesses. A call here either commits, or
//! fails like any write, or returns `None` and has changed nothing. It tries only once, and shares
//! the client's timeout with the transaction: both count it from `began`.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use kontiki_client::WriteBatch;
use kontiki_types::{Error, ErrorKind, OpResult, Reject, Row, Version, WriteReply};
use tokio::time::Instant;

use super::entries::Action;
use super::expiry::Expiry;
use super::layout::RawTable;
use super::schema::Permit;
use crate::unknown_fields;

/// What a write assumes about the row that it replaces.
enum Old {
    Absent,
    Is(Row),
    /// The write takes nothing from the row.
    Any,
}

/// The one attempt of a call.
pub(super) struct Attempt<'a> {
    table: &'a RawTable,
    key: Bytes,
    /// `None` in a plain table.
    permit: Option<Permit>,
    began: Instant,
}

impl RawTable {
    fn attempt(&self, key: &Bytes, began: Instant) -> Option<Attempt<'_>> {
        if self.client.is_busy(key) || self.hints.lock().is_busy(key) {
            return None;
        }
        let permit = if self.version().ok()?.is_some() { Some(self.permit(key)?) } else { None };
        Some(Attempt { table: self, key: key.clone(), permit, began })
    }

    pub(super) async fn try_put(
        &self,
        key: &Bytes,
        value: &Bytes,
        expiry: Expiry,
        began: Instant,
    ) -> Result<Option<Version>, Error> {
        let Some(attempt) = self.attempt(key, began) else { return Ok(None) };
        let expects_insert = self.hints.lock().expects_insert();
        let old = if self.recode.is_none() && self.seal().is_empty() {
            Old::Any
        } else if expects_insert {
            Old::Absent
        } else {
            let Some(old) = attempt.read().await? else { return Ok(None) };
            self.hints.lock().note_put(matches!(old, Old::Absent));
            old
        };
        attempt.put(old, value.clone(), expiry).await
    }

    pub(super) async fn try_put_if(
        &self,
        expected: Version,
        key: &Bytes,
        value: &Bytes,
        began: Instant,
    ) -> Result<Option<Version>, Error> {
        let Some(attempt) = self.attempt(key, began) else { return Ok(None) };
        if expected == Version::ZERO {
            return attempt.put(Old::Absent, value.clone(), Expiry::Never).await;
        }
        match attempt.read().await? {
            Some(Old::Is(row)) if row.version == expected => {
                attempt.write_back(row, value.clone()).await
            }
            _ => Ok(None),
        }
    }

    /// Begins an update, which [`Attempt::write_back`] completes.
    pub(super) fn try_read(
        &self,
        key: Bytes,
        began: Instant,
    ) -> BoxFuture<'_, Result<Option<(Attempt<'_>, Row)>, Error>> {
        Box::pin(async move {
            let Some(attempt) = self.attempt(&key, began) else { return Ok(None) };
            let Some(Old::Is(row)) = attempt.read().await? else { return Ok(None) };
            Ok(Some((attempt, row)))
        })
    }

    /// Returns whether the row existed.
    pub(super) async fn try_delete(
        &self,
        key: &Bytes,
        began: Instant,
    ) -> Result<Option<bool>, Error> {
        let Some(attempt) = self.attempt(key, began) else { return Ok(None) };
        let old = if self.seal().is_empty() { Some(Old::Any) } else { attempt.read().await? };
        let Some(batch) = old.and_then(|old| attempt.prepare(&old, None)) else { return Ok(None) };

        let reply = attempt.commit(batch.delete(key.clone())).await?;
        Ok(reply.map(|reply| reply.results.last() == Some(&OpResult::Deleted { existed: true })))
    }

    pub(super) async fn try_touch(
        &self,
        key: &Bytes,
        ttl: Duration,
        began: Instant,
    ) -> Result<Option<Version>, Error> {
        let Some(attempt) = self.attempt(key, began) else { return Ok(None) };
        let batch = attempt.permitted().if_exists(key.clone()).touch(key.clone(), ttl);
        Ok(attempt.commit(batch).await?.map(|reply| reply.version))
    }
}

impl<'a> Attempt<'a> {
    /// Replaces a row, which keeps its TTL.
    pub(super) fn write_back(
        self,
        old: Row,
        value: Bytes,
    ) -> BoxFuture<'a, Result<Option<Version>, Error>> {
        Box::pin(self.put(Old::Is(old), value, Expiry::Unchanged))
    }

    /// Returns `None` if the replica may lack an earlier write of this handle, or if transactions
    /// wait for the row.
    async fn read(&self) -> Result<Option<Old>, Error> {
        let row = self.table.client.get_for_update(&self.key).await?;
        let is_behind = row.as_ref().map_or(Version::ZERO, |row| row.version)
            < self.table.hints.lock().written(&self.key);
        Ok((!is_behind && !self.table.client.is_busy(&self.key))
            .then(|| row.map_or(Old::Absent, Old::Is)))
    }

    async fn put(
        self,
        old: Old,
        mut value: Bytes,
        expiry: Expiry,
    ) -> Result<Option<Version>, Error> {
        if let Some(permit) = &self.permit {
            if self.table.may_need_announcement(&permit.record, &value) {
                return Ok(None);
            }
            if let (Old::Is(old), Some(recode)) = (&old, self.table.recode) {
                let Ok(merged) = unknown_fields::keep(&old.value, &value, recode) else {
                    return Ok(None);
                };
                value = merged.map_or(value, Bytes::from);
            }
        }

        let Some(batch) = self.prepare(&old, Some(&value)) else { return Ok(None) };
        let batch = expiry.put(batch, self.key.clone(), value);
        Ok(self.commit(batch).await?.map(|reply| reply.version))
    }

    /// Returns a batch with the permit as its first condition.
    fn permitted(&self) -> WriteBatch {
        let Some(permit) = &self.permit else { return WriteBatch::new() };
        match &permit.witness {
            Some(witness) => WriteBatch::new().if_version(witness.key.clone(), witness.version),
            None => WriteBatch::new()
                .if_version(permit.record.row.key.clone(), permit.record.row.version),
        }
    }

    /// Returns the write without the change of the row itself.
    fn prepare(&self, old: &Old, value: Option<&Bytes>) -> Option<WriteBatch> {
        let (mut batch, old) = match old {
            Old::Absent => (self.permitted().if_absent(self.key.clone()), None),
            Old::Is(row) => {
                (self.permitted().if_version(self.key.clone(), row.version), Some(&row.value))
            }
            Old::Any => (self.permitted(), None),
        };

        let is_finished = self.permit.as_ref().is_some_and(|permit| permit.record.is_finished);
        for edit in self.table.edits(&self.key, old, value).ok()? {
            batch = match edit.action {
                Action::Keep if is_finished => batch,
                // The entry may be missing, and only a read can tell.
                Action::Keep => return None,
                Action::Add => self.table.add_if_free(batch, edit),
                Action::Remove => self.table.remove_if_own(batch, edit),
            };
        }
        Some(batch)
    }

    async fn commit(self, batch: WriteBatch) -> Result<Option<WriteReply>, Error> {
        let Self { table, key, permit, began } = self;
        let error = match table.client.since(began).write(batch).await {
            Ok(reply) => {
                table.hints.lock().note_written(&key, reply.version);
                return Ok(Some(reply));
            }
            Err(error) if error.kind() == ErrorKind::ConditionFailed => error,
            Err(error) => return Err(error),
        };

        let failed_permit = permit
            .filter(|_| matches!(error.reject(), Some(Reject::ConditionFailed { index: 0, .. })));
        match failed_permit.map(|permit| permit.witness) {
            Some(Some(witness)) => table.witnesses.forget(&witness),
            Some(None) => table.hints.lock().record = None,
            None => table.hints.lock().note_conflict(&key),
        }
        Ok(None)
    }
}
