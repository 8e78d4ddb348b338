//! Sends the writes of a run, and tells a conflict from the other reasons for a refusal.

use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use kontiki_types::txn::ReadRange;
use kontiki_types::{CallError, Condition, Error, KeyRange, Reject, Version, key, limits};

use super::Transaction;
use crate::client::batch::batch_of;

impl Transaction {
    /// Sends the writes, with all reads as conditions.
    pub(super) async fn commit(&mut self) -> Result<Option<Version>, Error> {
        // The closure may have ignored a conflict.
        self.check_conflict()?;

        if let Some(why) = self.writes.mistake {
            return Err(Reject::invalid(why).into());
        }

        let has_ops = self.writes.len() > 0;
        self.written =
            self.writes.keys_in(&KeyRange::namespace(self.client.namespace)).cloned().collect();

        // A key needs no condition of its own if a range condition notices every write since that
        // key was read.
        let keys = std::mem::take(&mut self.keys).sorted_unstable_by(|a, _, b, _| a.cmp(b));
        let keys =
            keys.filter(|(key, (_, read))| self.scans.since(key).is_none_or(|since| since > *read));
        let keys = keys.map(|(key, (row, _))| Condition::VersionIs {
            key,
            version: row.map_or(Version::ZERO, |row| row.version),
        });
        let ranges = self.scans.joined(&self.client.router().view().map).into_iter();
        let ranges = ranges.map(|ReadRange { range, since }| Condition::Unchanged {
            start: range.start,
            end: range.end,
            since,
        });
        let mut reads: Vec<_> = keys.chain(ranges).collect();
        reads.extend(self.outside.reads.lock().conditions(&self.writes));
        let read_count = reads.len() as u32;

        let required = self.writes.conditions.clone();
        let write = std::mem::take(&mut self.writes).into_write(reads);
        self.count_commit(1);
        let committed = if self.leases.is_empty() {
            self.in_time().commit(write.into()).await.map(|seen| seen.value.1)
        } else {
            let mut batch = batch_of(write);
            batch.leases = std::mem::take(&mut self.leases);
            Box::pin(self.in_time().write(batch)).await
        };
        if committed.as_ref().is_err_and(|error| !error.may_have_applied()) {
            self.count_commit(-1);
        }
        if committed.is_ok() {
            self.commit_counters.iter().for_each(|(_, flag)| flag.store(true, Relaxed));
            self.turns.note_written(&self.written);
        }
        committed
            .map(|reply| has_ops.then_some(reply.version))
            .map_err(|error| self.rejected(error, read_count, &required))
    }

    /// Records whether a failed commit is a conflict, and returns the error for the caller.
    ///
    /// The commit had `read_count` conditions for the transaction's reads, followed by the caller's
    /// conditions, `required`. The cluster reports the first condition that fails. If the caller
    /// derived a condition from an outdated read, the transaction therefore sees a conflict and
    /// runs again instead of failing.
    fn rejected(&mut self, error: Error, read_count: u32, required: &[Condition<Bytes>]) -> Error {
        let is_required = |version| {
            required.iter().any(|condition| {
                matches!(
                    condition,
                    Condition::Unchanged { since, .. } if *since == version
                )
            })
        };
        match error.reject().cloned() {
            Some(Reject::ConditionFailed { index, key, .. }) if index < read_count => {
                self.conflict = Some(vec![key::internal(self.client.namespace, &key)]);
            }
            Some(Reject::ConditionFailed { index, key, version })
                if index - read_count < required.len() as u32 =>
            {
                return Reject::ConditionFailed { index: index - read_count, key, version }.into();
            }
            Some(Reject::VersionTooOld { version, .. }) if !is_required(version) => {
                self.conflict = Some(Vec::new())
            }
            Some(ref reject @ Reject::TooLarge { ref what, actual, limit })
                if limits::Limit::of(reject).is_some_and(limits::Limit::grows_with_transaction) =>
            {
                let remedy = "split the work into several transactions, narrow or limit the \
                              queries, or read through the client under `tx.outside`";
                let message = format!("{what} is {actual}, the limit is {limit}; {remedy}");
                return Error::with_source(error.kind(), message, CallError::from(reject.clone()));
            }
            _ => {}
        }
        error
    }

    fn count_commit(&self, change: i32) {
        for (counter, _) in &self.commit_counters {
            counter.fetch_add(change, Relaxed);
        }
    }
}
