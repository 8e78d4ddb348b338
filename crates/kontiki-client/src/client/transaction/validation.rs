//! Keeps the reads of one run consistent with each other, with as few round trips to a quorum as
//! possible.

use bytes::Bytes;
use futures::future::join_all;
use kontiki_types::read::{Changes, ReadData};
use kontiki_types::txn::ReadRange;
use kontiki_types::{Error, ErrorKind, Row, Version};

use super::Transaction;

/// With up to this many earlier reads, `validate_fresh` validates them all directly, instead of
/// first checking whether the newly read ranges have changed.
const FEW_READS: usize = 16;
/// A replica is asked for the changes of at most this interval. A longer one begins at the clock of
/// an idle partition, and may no longer be retained.
const CHANGES_MS_MAX: u64 = 10_000;

impl Transaction {
    /// Records that a read has returned `rows`, and reflects no write above `newest`.
    pub(super) fn note_writes<'a>(&mut self, newest: Version, rows: impl Iterator<Item = &'a Row>) {
        self.newest = self.newest.max(newest);
        self.newest_row = rows.map(|row| row.version).fold(self.newest_row, Version::max);
    }

    /// Returns the version of the one row that is about to be read, if the local replica shows it
    /// to be newer than an earlier read. That write has committed already, so a validation that
    /// starts now will notice all its parts and causes.
    pub(super) async fn peek(&self, keys: &[Bytes]) -> Option<Version> {
        let [key] = keys else { return None };
        if self.oldest == Version::MAX || self.snapshot.is_some() || !self.fresh.is_empty() {
            return None;
        }
        Box::pin(self.client.router().peek(key, self.read_calls()()))
            .await
            .filter(|version| *version > self.oldest)
    }

    /// Checks that the new reads are consistent with the earlier ones. They are consistent if the
    /// newly read ranges have not changed since the transaction's oldest read, so that is tested
    /// first. Without this shortcut, a long transaction in a busy partition would validate its
    /// whole read set every time it reads an absent key.
    pub(super) async fn validate_fresh(&mut self) -> Result<(), Error> {
        if self.oldest < self.newest && Box::pin(self.saw_no_newer_write()).await {
            self.newest = Version::ZERO;
        }

        let fresh = &self.fresh;
        if self.oldest < self.newest
            && self.keys.len() + self.scans.len() > 2 * fresh.len() + FEW_READS
        {
            let asked = fresh
                .iter()
                .map(|read| ReadRange { range: read.range.clone(), since: self.oldest })
                .collect();
            if self.in_time().validate(asked).await? {
                self.newest = Version::ZERO;
            }
        }
        self.validate_below(self.newest).await
    }

    /// Checks that the reads made below `version` are still valid.
    pub(super) async fn validate_below(&mut self, version: Version) -> Result<(), Error> {
        if self.conflict.is_none() && self.oldest < version {
            let reads = self.keys.values_mut().map(|(_, read)| read).chain(self.scans.reads_mut());
            let mut behind: Vec<_> = reads.filter(|read| read.since < version).collect();
            let holds = self.client.router().validate(&mut behind, self.call.part()).await;
            if !holds.map_err(|error| self.client.failed(error))? {
                self.conflict = Some(behind.iter().map(|read| read.range.start.clone()).collect());
            }
            self.oldest = behind.iter().map(|read| read.since).fold(version, Version::min);
        }
        if self.conflict.is_some() {
            return Err(Error::new(
                ErrorKind::Conflict,
                "another write has changed what the transaction has read; it runs again",
            ));
        }
        self.fresh.clear();
        self.newest_row = Version::ZERO;
        self.newest = Version::ZERO;
        Ok(())
    }

    /// Returns whether the nearest replicas show that the new reads reflect no delete after the
    /// oldest read.
    async fn saw_no_newer_write(&self) -> bool {
        let is_recent = self.newest.ms().saturating_sub(self.oldest.ms()) <= CHANGES_MS_MAX;
        if self.newest_row > self.oldest || self.fresh.len() > FEW_READS || !is_recent {
            return false;
        }

        let checks: Vec<_> = self
            .fresh
            .iter()
            .filter(|read| read.since > self.oldest)
            .map(|read| self.was_quiet(read))
            .collect();
        join_all(checks).await.into_iter().all(|was_quiet| was_quiet)
    }

    /// Returns whether a range is known to have had no write between the oldest read and its own.
    async fn was_quiet(&self, read: &ReadRange) -> bool {
        let asked =
            Changes { range: read.range.clone(), after: self.oldest, rows_max: 1, bytes_max: 1 };
        let Ok((served, subrange)) =
            self.client.router().changes_page(&asked, read.since, self.read_calls()()).await
        else {
            return false;
        };
        subrange == read.range
            && matches!(
                served.reply.data,
                ReadData::Changes { changes, resume: None } if changes.is_empty()
            )
    }
}
