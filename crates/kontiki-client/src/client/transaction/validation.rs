//! Keeps the reads of one run consistent with each other, with as few round trips to a quorum as
//! possible.

use bytes::Bytes;
use kontiki_types::txn::ReadRange;
use kontiki_types::{Error, ErrorKind, KeyRange, Version};

use super::{Mode, Transaction};
use crate::router::Recency;

/// With up to this many earlier reads, a client without a replica validates them all directly,
/// instead of first checking whether the newly read ranges have changed.
const FEW_READS: usize = 16;
/// A replica is asked for the changes of at most this interval. A longer one begins at the clock of
/// an idle partition, and may no longer be retained.
const CHANGES_MS_MAX: u64 = 10_000;

/// A read that is not yet known to be consistent with the earlier ones.
pub(super) struct Fresh {
    pub(super) read: ReadRange,
    /// The highest version of its rows.
    pub(super) newest_row: Version,
    /// Like `newest_row`, but with the deletes that absent keys may reflect.
    pub(super) newest: Version,
}

impl Transaction {
    /// Returns the version of the one row that is about to be read, if the local replica shows it
    /// to be newer than an earlier read. That write has committed already, so a validation that
    /// starts now will notice all its parts and causes.
    pub(super) async fn peek(&self, keys: &[Bytes]) -> Option<Version> {
        let [key] = keys else { return None };
        let router = self.client.router();
        if self.oldest == Version::MAX || self.mode != Mode::Confirmed || !self.fresh.is_empty() {
            return None;
        }

        // In a confirmed partition, the read itself needs no round trip.
        if self.confirmed.holds(router.view().map.lookup(key)?.route()) {
            return None;
        }
        Box::pin(router.peek(key, self.read_call()))
            .await
            .filter(|version| *version > self.reflected_up_to(&KeyRange::of_key(key)))
    }

    /// Returns the version up to which the run already reflects all parts and causes of the writes
    /// to a range.
    fn reflected_up_to(&self, range: &KeyRange) -> Version {
        let settled = self.settled.iter().filter(|settled| settled.range.contains_range(range));
        settled.map(|settled| settled.since).fold(self.oldest, Version::max)
    }

    /// Checks that the new reads are consistent with the earlier ones.
    pub(super) async fn validate_fresh(&mut self) -> Result<(), Error> {
        let mut fresh = std::mem::take(&mut self.fresh);
        let is_guess = self.mode == Mode::Guess;
        fresh.retain(|new| !is_guess && new.newest > self.reflected_up_to(&new.read.range));
        self.fresh = fresh;

        if !self.fresh.is_empty() && self.conflict.is_none() {
            Box::pin(self.catch_up()).await?;
        }
        self.fresh.clear();
        self.check_conflict()
    }

    /// Brings the earlier reads up to the writes that the new ones may reflect.
    async fn catch_up(&mut self) -> Result<(), Error> {
        if self.saw_no_newer_write().await? {
            return Ok(());
        }

        // An idle partition never reaches the versions of a busy one. It would be validated again
        // for each row of the busy one, unless all those rows are known to have committed before.
        let Some(last) = self.fresh.iter().max_by_key(|new| new.newest) else { return Ok(()) };
        let newest = last.newest;
        let since = last.read.since;
        let router = self.client.router();
        let settled = router.settled_range(&last.read.range.start, since, self.call.part()).await;

        self.reflect(if settled.is_some() { since } else { newest }).await?;
        if let Some(range) = settled {
            self.settled.retain(|earlier| earlier.range != range);
            self.settled.push(ReadRange { range, since });
        }
        Ok(())
    }

    /// Makes the earlier and the later reads reflect all parts and causes of a committed write.
    pub(super) async fn reflect(&mut self, version: Version) -> Result<(), Error> {
        self.confirmed.forget_below(version);
        self.oldest = self.validate_below(version, Recency::AtLeast(version)).await?.min(version);
        Ok(())
    }

    /// Returns whether the new reads reflect no delete that the earlier ones may lack. Without this
    /// check, a long transaction in a busy partition would validate its whole read set every time
    /// it reads an absent key.
    async fn saw_no_newer_write(&self) -> Result<bool, Error> {
        let has_many_reads = self.keys.len() + self.scans.len() > 2 * self.fresh.len() + FEW_READS;
        let mut asked = Vec::new();
        let mut at_least = Version::ZERO;
        for Fresh { read, newest_row, .. } in &self.fresh {
            let since = self.reflected_up_to(&read.range);
            let is_cheap = read.since.ms().saturating_sub(since.ms()) <= CHANGES_MS_MAX
                && self.client.router().is_local(&read.range.start);
            if *newest_row > since || !(is_cheap || has_many_reads) {
                return Ok(false);
            }
            asked.push(ReadRange { range: read.range.clone(), since });
            at_least = at_least.max(read.since);
        }
        self.in_time().validate_as(asked, Recency::AtLeast(at_least)).await
    }

    /// Checks that the reads made below `version` are still valid. Returns the lowest version up to
    /// which one of them is then known to be unchanged.
    async fn validate_below(
        &mut self,
        version: Version,
        recency: Recency,
    ) -> Result<Version, Error> {
        self.check_conflict()?;

        let reads = self.keys.values_mut().map(|(_, read)| read).chain(self.scans.reads_mut());
        let mut behind: Vec<_> = reads.filter(|read| read.since < version).collect();
        let holds = self.client.router().validate(&mut behind, recency, self.call.part()).await;
        if !holds.map_err(|error| self.client.failed(error))? {
            self.conflict = Some(behind.iter().map(|read| read.range.start.clone()).collect());
        }

        let lowest = behind.iter().map(|read| read.since).min().unwrap_or(Version::MAX);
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
            |snapshot: &super::Snapshot| self.read_set().all(|range| snapshot.covers(range));
        let recency = match self.mode {
            Mode::Snapshot if self.snapshot.as_ref().is_some_and(is_covered) => None,
            Mode::Stale if !self.meant_to_write() => None,
            Mode::Confirmed | Mode::Snapshot if is_one_get => None,
            Mode::Lookup if self.confirmed.is_one_state() => None,
            Mode::Confirmed | Mode::Lookup => Some(Recency::OfReads),
            Mode::Guess | Mode::Snapshot | Mode::Stale => Some(Recency::Linearizable),
        };
        match recency {
            Some(recency) => self.validate_below(Version::MAX, recency).await.map(drop),
            None => self.check_conflict(),
        }
    }
}
