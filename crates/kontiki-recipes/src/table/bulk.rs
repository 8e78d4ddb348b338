//! The loop of every call that changes many rows. It commits the items of a job in order, in
//! batches, while other writers continue.
//!
//! A batch that fails is halved. That gets around a conflict or a limit, and it singles out a bad
//! item, after committing those before it.
//!
//! **Invariant:** only one commit is under way, so the items that are done are always the first.

use std::collections::BTreeSet;
use std::future::ready;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use futures::future::try_join;
use futures::{FutureExt as _, TryStreamExt as _};
use kontiki_client::Transaction;
use kontiki_client::toolkit::{TransactionExt as _, transact_guessing};
use kontiki_types::{Error, ErrorKind, Version, limits};

use super::apply::Applied;
use super::layout::{Boxed, RawTable, RefusedRow, UndecodableRow};
use super::pages::Pages;
use super::source::is_too_large;
use super::unique::UniqueViolation;
use crate::schema_error::SchemaError;

/// The weight at which batches aim. Other writes to the partition wait while one is applied.
pub(super) const BATCH_WEIGHT: usize = limits::ENTRY_BYTES_MAX;
pub(super) const BATCH_ITEMS_MAX: usize = limits::BATCH_GET_KEYS_MAX;
/// A task yields after preparing this many rows, so that the previous page's commit can proceed.
pub(super) const YIELD_ROWS: usize = 128;

/// What a call does to its rows.
pub(super) trait Job: Send + Sync {
    type Item: Send + Sync;

    /// Whether the call goes on after a row that it cannot change.
    const SKIPS_BAD_ROWS: bool;
    /// How often the transaction of a single item may run. That of several runs once.
    const RUNS_MAX: u32 = u32::MAX;

    fn row_key(item: &Self::Item) -> &Bytes;

    /// Adds the writes for some items to a transaction.
    fn apply<'a>(&'a self, tx: &'a mut Transaction, items: &'a [Self::Item]) -> Boxed<'a, Applied>;

    /// Returns whether the next transaction should begin with a guess.
    fn guesses(&self) -> bool {
        false
    }

    /// Learns the version of a commit.
    fn committed(&mut self, _: Version) {}

    /// Handles an item that has failed by itself, and returns the number of rows that it changes.
    fn recover<'a>(&'a mut self, _: &'a Self::Item, error: Error) -> Boxed<'a, u64> {
        Box::pin(ready(Err(error)))
    }
}

/// The progress of one call.
pub(super) struct Bulk<'a> {
    table: &'a RawTable,
    /// The number of items in the next batch.
    size: usize,
    /// Whether a batch has failed. The size then grows slowly.
    has_failed: bool,
    pub(super) changed: u64,
    /// The keys of the rows that were left as they are, and the error for the first.
    pub(super) skipped: BTreeSet<Vec<u8>>,
    first_error: Option<Error>,
}

impl<'a> Bulk<'a> {
    pub(super) fn new(table: &'a RawTable, size: usize) -> Self {
        let skipped = BTreeSet::new();
        Self { table, size, has_failed: false, changed: 0, skipped, first_error: None }
    }

    /// Commits each page while the next is read and prepared.
    pub(super) async fn run_pages<J: Job>(
        &mut self,
        job: &mut J,
        mut pages: Pages<'_, J::Item>,
    ) -> Result<(), Error> {
        let mut next = pages.try_next().await;
        while let Some(page) = next? {
            // An error of the next page waits until this one is committed.
            ((), next) = try_join(self.run(job, &page), pages.try_next().map(Ok)).await?;
        }
        Ok(())
    }

    pub(super) async fn run<J: Job>(
        &mut self,
        job: &mut J,
        mut left: &[J::Item],
    ) -> Result<(), Error> {
        while !left.is_empty() {
            // A few more items are cheaper than a commit of their own.
            let fits = left.len() <= BATCH_ITEMS_MAX.min(self.size + self.size / 4);
            let (items, rest) = left.split_at(if fits { left.len() } else { self.size });

            match self.commit(job, items).await {
                Ok((applied, version)) => {
                    version.into_iter().for_each(|version| job.committed(version));
                    self.changed += applied.rows;
                    let growth = if self.has_failed { self.size.div_ceil(4) } else { self.size };
                    let fitting = items.len() * BATCH_WEIGHT / applied.weight.max(1);
                    self.size = (self.size + growth).min(fitting).clamp(1, BATCH_ITEMS_MAX);
                }
                Err(error) => {
                    self.size = (items.len() / 2).max(1);
                    self.has_failed = true;
                    match items {
                        [item] => self.recover(job, item, error).await?,
                        _ if may_be_of_batch(&error) => continue,
                        _ => return Err(self.table.at_row(J::row_key(&items[0]), error)),
                    }
                }
            }
            left = rest;
        }
        Ok(())
    }

    fn commit<'c, J: Job>(
        &'c self,
        job: &'c J,
        items: &'c [J::Item],
    ) -> Boxed<'c, (Applied, Option<Version>)> {
        Box::pin(async move {
            let runs = AtomicU32::new(0);
            let runs_max = if items.len() == 1 { J::RUNS_MAX } else { 1 };
            let apply = async |tx: &mut Transaction| {
                if !tx.is_guessing() && runs.fetch_add(1, Relaxed) == runs_max {
                    let why = "writers keep the call from committing; call it again";
                    return Err(Error::new(ErrorKind::Conflict, why));
                }
                job.apply(tx, items).await
            };

            if job.guesses() {
                transact_guessing(&self.table.client, apply).await
            } else {
                self.table.client.transact_with(apply).await
            }
        })
    }

    async fn recover<J: Job>(
        &mut self,
        job: &mut J,
        item: &J::Item,
        error: Error,
    ) -> Result<(), Error> {
        match job.recover(item, error).await {
            Ok(rows) => self.changed += rows,
            Err(error) if J::SKIPS_BAD_ROWS => self.skip(J::row_key(item), error)?,
            Err(error) => return Err(self.table.at_row(J::row_key(item), error)),
        }
        Ok(())
    }

    /// Leaves a row as it is, or returns the error if that would stop the other rows too.
    pub(super) fn skip(&mut self, row_key: &[u8], error: Error) -> Result<(), Error> {
        let is_of_row = names_row(&error)
            || is_too_large(&error)
            || matches!(error.kind(), ErrorKind::Conflict | ErrorKind::ConditionFailed);
        let error = self.table.at_row(row_key, error);
        if !is_of_row {
            return Err(error);
        }
        self.skipped.insert(row_key.to_vec());
        self.first_error.get_or_insert(error);
        Ok(())
    }

    /// Returns the outcome of the call, whose rows were changed in the way that `verb` says.
    pub(super) fn finish(self, ended: Result<(), Error>, verb: &str) -> Result<u64, Error> {
        let error = match (ended, self.first_error) {
            (Ok(()), None) => return Ok(self.changed),
            (Ok(()), Some(first)) => {
                reworded(&first, format!("{first} (rows not {verb}: {})", self.skipped.len()))
            }
            (Err(error), _) => error,
        };
        Err(match self.changed {
            0 => error,
            1 => error.partly_applied(format_args!("1 row was {verb}")),
            rows => error.partly_applied(format_args!("{rows} rows were {verb}")),
        })
    }
}

/// Returns whether a smaller batch might avoid an error.
fn may_be_of_batch(error: &Error) -> bool {
    use ErrorKind::{ConditionFailed, Conflict, Invalid, Undecodable, Version};
    matches!(error.kind(), ConditionFailed | Conflict | Invalid | Undecodable | Version)
}

fn names_row(error: &Error) -> bool {
    error.downcast_ref::<RefusedRow>().is_some()
        || UniqueViolation::of(error).is_some()
        || UndecodableRow::of(error).is_some()
        || SchemaError::of(error) == Some(SchemaError::NewerRow)
}

/// Returns an error with the same kind and the same typed cause, but another message.
pub(super) fn reworded(error: &Error, message: String) -> Error {
    let kind = error.kind();
    if let Some(cause) = UniqueViolation::of(error) {
        Error::with_source(kind, message, cause.clone())
    } else if let Some(cause) = UndecodableRow::of(error) {
        Error::with_source(kind, message, cause.clone())
    } else if let Some(cause) = SchemaError::of(error) {
        Error::with_source(kind, message, cause)
    } else if let Some(cause) = error.reject() {
        Error::with_source(kind, message, cause.clone())
    } else {
        Error::with_source(kind, message, error.clone())
    }
}

impl RawTable {
    /// Adds the row at which a call has stopped to an error that names none.
    fn at_row(&self, row_key: &[u8], error: Error) -> Error {
        if names_row(&error) {
            return error;
        }
        reworded(&error, format!("at {}: {}", self.describe(row_key), error.message()))
    }
}
