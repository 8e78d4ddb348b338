//! Deletes the rows of a query while writers continue, as a series of small transactions.
//!
//! The scan is not part of these transactions, so an insert causes no conflict. It only moves
//! forward. An index is scanned at one snapshot, so that no row can move behind the scan.
//!
//! **Invariant:** a row is deleted only by a commit that is conditional on a value which the query
//! selects.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, stream};
use kontiki_client::Transaction;
use kontiki_client::toolkit::TransactionExt as _;
use kontiki_types::{Error, ErrorKind, ReadLevel, Row, Version, key};
use parking_lot::Mutex;

use super::bulk::after_rows;
use super::layout::{RawIndex, RawTable, Span};
use super::read::is_too_large;

/// The maximum number of rows in a transaction. It shrinks after a conflict, or if the rows exceed
/// a limit of transactions.
const BATCH_ROWS_MAX: usize = 256;
/// The maximum number of concurrent transactions. While some commit, the others read and decode
/// their rows.
const IN_FLIGHT_MAX: usize = 4;
/// The number of transactions after which their size is adapted.
const ROUND_BATCHES: usize = 16;
const PAGE_KEYS_MAX: usize = ROUND_BATCHES * BATCH_ROWS_MAX;
/// The maximum number of scans of an index. A further one follows each that outlasts its snapshot.
const SCANS_MAX: usize = 8;

/// A row that the scan has found.
#[derive(Clone)]
struct Found {
    row_key: Bytes,
    /// The key of the index entry, or that of the row again.
    at: Bytes,
}

/// The outcome of some concurrent batches.
#[derive(Default)]
struct Round {
    deleted: u64,
    kept: Vec<Vec<u8>>,
    /// The rows of the batches that must be repeated in smaller ones.
    failed: Vec<Found>,
    /// The first error that smaller batches would not avoid.
    error: Option<Error>,
}

struct Deletion<'a> {
    table: &'a RawTable,
    index: Option<&'a Arc<RawIndex>>,
    selection: Span,
    /// The version at which the index is scanned.
    snapshot: Option<Version>,
    /// Whether an earlier snapshot of this scan has expired.
    has_moved: bool,
    batch_rows: usize,
    deleted: u64,
    /// The keys of the rows that were kept because they do not decode. They count towards the
    /// limit, as they do in a stream.
    kept: BTreeSet<Vec<u8>>,
    /// The error for the first row that was kept because its indexed value is unknown.
    undecodable: Mutex<Option<Error>>,
}

impl RawTable {
    /// Deletes the rows in `selection`, or those that its index entries point to. Returns their
    /// number.
    pub(super) fn delete_all<'a>(
        &'a self,
        index: Option<&'a Arc<RawIndex>>,
        selection: Span,
    ) -> BoxFuture<'a, Result<u64, Error>> {
        let undecodable = Mutex::new(None);
        Deletion {
            table: self,
            index,
            selection,
            snapshot: None,
            has_moved: false,
            batch_rows: BATCH_ROWS_MAX,
            deleted: 0,
            kept: BTreeSet::new(),
            undecodable,
        }
        .run()
        .boxed()
    }
}

impl Deletion<'_> {
    async fn run(mut self) -> Result<u64, Error> {
        let mut ended = Ok(());
        for _ in 0..SCANS_MAX {
            ended = self.scan_and_delete().await;
            if ended.is_err() || !std::mem::take(&mut self.has_moved) {
                break;
            }
        }

        let error = ended.err().or(self.undecodable.into_inner());
        error.map_or(Ok(self.deleted), |error| Err(after_rows(error, self.deleted, "deleted")))
    }

    async fn take_snapshot(&mut self) -> Result<(), Error> {
        if let Some(index) = self.index {
            self.snapshot = Some(self.table.index_version(index, &self.selection).await?);
        }
        Ok(())
    }

    async fn scan_and_delete(&mut self) -> Result<(), Error> {
        self.take_snapshot().await?;
        let mut unread = self.selection.clone();
        let mut is_bounded = false;
        while self.wanted() > 0 && !unread.is_empty() {
            let page_keys = self.wanted().min(PAGE_KEYS_MAX as u64);
            let page = self.scan(&unread, page_keys).await?;
            unread.skip_page(&page, page_keys);
            if !is_bounded && page_keys < self.wanted() {
                self.stop_at_last_key(&mut unread).await?;
                is_bounded = true;
            }

            let table = self.table;
            let row_key = |found: &Row| {
                if self.index.is_some() { table.target(found) } else { found.key.clone() }
            };
            let found: Vec<_> = page
                .into_iter()
                .map(|found| Found { row_key: row_key(&found), at: found.key })
                .collect();
            self.delete_page(found).await?;
        }
        Ok(())
    }

    /// Returns the number of rows that the query's limit still allows.
    fn wanted(&self) -> u64 {
        self.selection.limit - self.deleted - self.kept.len() as u64
    }

    async fn scan(&mut self, span: &Span, limit: u64) -> Result<Vec<Row>, Error> {
        let client = &self.table.client;
        let options = span.options().limit(limit);
        let Some(version) = self.snapshot else {
            return client.scan(options.keys_only()).fetch().await;
        };

        match client.scan(options.clone().level(ReadLevel::Snapshot(version))).fetch().await {
            Err(error) if error.kind() == ErrorKind::Version => self.has_moved = true,
            page => return page,
        }
        self.take_snapshot().await?;
        let level = self.snapshot.map_or(ReadLevel::Linearizable, ReadLevel::Snapshot);
        client.scan(options.level(level)).fetch().await
    }

    /// Narrows a span to the keys that exist now. The deletion could otherwise follow a faster
    /// writer forever.
    async fn stop_at_last_key(&mut self, span: &mut Span) -> Result<(), Error> {
        let from_far_end = Span { reverse: !span.reverse, ..span.clone() };
        match self.scan(&from_far_end, 1).await?.pop() {
            Some(last) if span.reverse => span.start = last.key,
            Some(last) => span.end = key::successor(&last.key),
            None => span.start = span.end.clone(),
        }
        Ok(())
    }

    /// The page has no more keys than the limit allows, so its batches may commit in any order.
    async fn delete_page(&mut self, mut left: Vec<Found>) -> Result<(), Error> {
        while !left.is_empty() {
            let later = left.split_off(left.len().min(ROUND_BATCHES * self.batch_rows));
            let Round { deleted, kept, failed, error } = self.round(&left).await;
            self.deleted += deleted;
            self.kept.extend(kept);
            error.map_or(Ok(()), Err)?;

            self.batch_rows = match failed.len() {
                0 => (self.batch_rows + self.batch_rows.div_ceil(2)).min(BATCH_ROWS_MAX),
                rows => self.batch_rows.min(rows) / 2,
            };
            left = failed;
            left.extend(later);
        }
        Ok(())
    }

    async fn round(&self, keys: &[Found]) -> Round {
        // After an error, the batches under way must still be counted, but no further one starts.
        let has_failed = &AtomicBool::new(false);
        let mut batches = Vec::new();
        for batch in keys.chunks(self.batch_rows) {
            let delete = async move {
                if has_failed.load(Relaxed) {
                    return (batch, Ok((0, Vec::new())));
                }
                (batch, self.delete_batch(batch).await)
            };
            batches.push(delete.boxed());
        }

        let mut round = Round::default();
        let mut results = stream::iter(batches).buffer_unordered(IN_FLIGHT_MAX);
        while let Some((batch, result)) = results.next().await {
            match result {
                Ok((deleted, kept)) => {
                    round.deleted += deleted;
                    round.kept.extend(kept);
                }
                Err(error)
                    if batch.len() > 1
                        && matches!(error.kind(), ErrorKind::Conflict | ErrorKind::Invalid) =>
                {
                    round.failed.extend_from_slice(batch);
                }
                Err(error) => {
                    has_failed.store(true, Relaxed);
                    round.error.get_or_insert(self.table.at_row(&batch[0].row_key, error));
                }
            }
        }
        round
    }

    /// Deletes rows atomically, and returns their number and the keys of undecodable ones. A
    /// conflict of several rows is returned instead of retried, so that the next batch can be
    /// smaller.
    async fn delete_batch(&self, keys: &[Found]) -> Result<(u64, Vec<Vec<u8>>), Error> {
        let version = self.table.writer_version()?;
        let first_run = Mutex::new(Some(()));
        let deleted = self.table.client.transact(async |tx| {
            if first_run.lock().take().is_none() && keys.len() > 1 {
                return Err(Error::new(
                    ErrorKind::Conflict,
                    "writers have changed the rows that were about to be deleted",
                ));
            }
            self.delete_in(tx, version, keys).await
        });
        match (deleted.await, keys) {
            (Err(error), [found]) if is_too_large(&error) => {
                let is_selected = |row: &Row| matches!(self.is_selected(row, found), Ok(true));
                let deleted = self.table.delete_oversized(&found.row_key, &is_selected).await?;
                Ok((deleted.into(), Vec::new()))
            }
            (deleted, _) => deleted,
        }
    }

    /// A row that has changed since the snapshot is selected wherever its entry now lies.
    fn is_selected(&self, row: &Row, found: &Found) -> Result<bool, Error> {
        let Some(index) = self.index else { return Ok(true) };
        let at = self.table.entries_of(index, row)?.found_at(&self.selection);
        Ok(at.is_some_and(|at| at == found.at || Some(row.version) > self.snapshot))
    }

    async fn delete_in(
        &self,
        tx: &mut Transaction,
        version: u32,
        found: &[Found],
    ) -> Result<(u64, Vec<Vec<u8>>), Error> {
        let table = self.table;
        let keys: Vec<_> = found.iter().map(|found| found.row_key.clone()).collect();
        let rows = tx.batch_get(keys.iter().chain([&table.schema_key])).await?;
        let admitted = table.admit(tx, version).await?;

        let mut doomed = BTreeMap::new();
        let mut kept = Vec::new();
        for (found, row) in found.iter().zip(rows) {
            let Some(row) = row.filter(|row| !doomed.contains_key(&row.key)) else { continue };
            match self.is_selected(&row, found) {
                Ok(true) => drop(doomed.insert(row.key, row.value)),
                Ok(false) => {}
                Err(error) => {
                    self.undecodable.lock().get_or_insert(error);
                    kept.push(row.key.to_vec());
                }
            }
        }
        let unique = table.delete_rows_in(tx, &admitted, &doomed).await?;

        // The rows that stay are likely to be those that writers are busy with.
        keys.iter().filter(|key| !doomed.contains_key(*key)).for_each(|key| tx.forget_read(key));
        // An entry that points to its row stays as long as that row is unchanged, so it needs no
        // condition, unless it can expire and pass to another row.
        if !admitted.schema.expiring {
            unique.iter().for_each(|key| tx.forget_read(key));
        }
        Ok((doomed.len() as u64, kept))
    }
}
