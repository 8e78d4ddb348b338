//! Keeps the reads of one run consistent where it has read at several versions, and checks them at
//! its end.
//!
//! **Invariant:** a read that reflects a write at version V returns only after all earlier reads
//! below V have been validated, that is, checked to be unchanged. Reads at V or above already
//! reflect that write and everything that causally precedes it.

use kontiki_types::txn::ReadRange;
use kontiki_types::{Error, ErrorKind, PartitionId, Version};

use super::{Mode, Transaction};
use crate::router::Recency;

/// A read that may reflect a write which the earlier reads lack.
pub(super) struct Fresh {
    /// Its range, with the version up to which the earlier reads reflect the writes there.
    doubt: ReadRange,
    /// The version at which it was read.
    version: Version,
    /// Whether a row shows such a write. Otherwise only an absent key may reflect one.
    has_newer_row: bool,
}

impl Transaction {
    /// Records the version of a read. A read that has failed may have confirmed an older one.
    pub(super) fn note_version(&mut self, version: Version) {
        self.oldest = self.oldest.min(version).min(self.confirmed.oldest());
    }

    /// Records which writes a read may reflect. `newest_row` is the highest version of its rows,
    /// and `newest` also covers the deletes that its absent keys may reflect.
    pub(super) fn note_read(
        &mut self,
        partition: PartitionId,
        read: impl FnOnce() -> ReadRange,
        newest_row: Version,
        newest: Version,
    ) {
        self.confirmed.note_write(newest);
        if newest <= self.oldest || self.mode == Mode::Guess {
            return;
        }

        let since = self.confirmed.reflected(partition).unwrap_or_default().max(self.oldest);
        if newest > since {
            let ReadRange { range, since: version } = read();
            let has_newer_row = newest_row > since;
            self.fresh.push(Fresh { doubt: ReadRange { range, since }, version, has_newer_row });
        }
    }

    /// Checks that the new reads are consistent with the earlier ones.
    pub(super) async fn validate_fresh(&mut self) -> Result<(), Error> {
        // A later read reflects the oldest state because it is linearizable, unless it is stale.
        if self.mode != Mode::Stale {
            self.confirmed.note_reflected(self.oldest);
        }
        if let Some(version) = self.fresh.iter().map(|fresh| fresh.version).max() {
            Box::pin(self.move_to(version)).await?;
            self.fresh.clear();
        }
        self.check_conflict()
    }

    /// Brings the earlier reads up to a version, unless the new ones would be the same without it.
    async fn move_to(&mut self, version: Version) -> Result<(), Error> {
        self.check_conflict()?;

        // Two busy partitions would otherwise validate each other's reads for each scan.
        let recency = Recency::AtLeast(version);
        if !self.fresh.iter().any(|fresh| fresh.has_newer_row) {
            let doubts = self.fresh.iter().map(|fresh| fresh.doubt.clone()).collect();
            if self.in_time().validate(doubts, recency).await? {
                return Ok(());
            }
        }

        self.confirmed.forget_below(version);
        self.oldest = self.validate_below(version, recency).await?.min(version);
        self.confirmed.note_reflected(version);
        Ok(())
    }

    /// Checks that the reads made below `version` are still valid. Returns the lowest version up to
    /// which one of them is then known to be unchanged.
    async fn validate_below(
        &mut self,
        version: Version,
        recency: Recency,
    ) -> Result<Version, Error> {
        self.check_conflict()?;

        let mut reads: Vec<_> = self.read_set().collect();
        let mut behind: Vec<_> = reads.iter_mut().filter(|read| read.since < version).collect();
        let holds = self.client.router().validate(&mut behind, recency, self.call.part()).await;
        if !holds.map_err(|error| self.client.failed(error))? {
            self.conflict = Some(behind.iter().map(|read| read.range.start.clone()).collect());
        }

        let lowest = behind.iter().map(|read| read.since).min().unwrap_or(Version::MAX);
        let of_keys = self.keys.values_mut().map(|(_, since)| since);
        for (since, read) in of_keys.chain(self.scans.versions_mut()).zip(reads) {
            *since = read.since;
        }
        self.check_conflict().map(|()| lowest)
    }

    pub(super) fn check_conflict(&self) -> Result<(), Error> {
        if self.conflict.is_none() {
            return Ok(());
        }
        let message = "another write has changed what the transaction has read; it runs again";
        Err(Error::new(ErrorKind::Conflict, message))
    }

    /// Checks that the results of all reads held at one moment within the call.
    pub(super) async fn check_reads(&mut self) -> Result<(), Error> {
        let is_one_get = self.keys.len() <= 1 && self.scans.len() == 0;
        let is_covered =
            |snapshot: &super::Snapshot| self.read_set().all(|read| snapshot.covers(&read.range));
        // A call of the client may have shown the closure a newer state.
        let is_one_state = || {
            !(self.has_called_client || self.outside.take_call())
                && self.fresh.is_empty()
                && self.confirmed.is_one_state(self.oldest)
        };
        let recency = match self.mode {
            Mode::Snapshot if self.snapshot.as_ref().is_some_and(is_covered) => None,
            Mode::Stale if !self.meant_to_write() => None,
            Mode::Confirmed | Mode::Snapshot if is_one_get => None,
            Mode::Confirmed if is_one_state() => None,
            Mode::Confirmed => Some(Recency::OfReads),
            Mode::Guess | Mode::Snapshot | Mode::Stale => Some(Recency::Linearizable),
        };
        match recency {
            Some(recency) => self.validate_below(Version::MAX, recency).await.map(drop),
            None => self.check_conflict(),
        }
    }
}
