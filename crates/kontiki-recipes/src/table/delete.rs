//! Deletes the rows of a query, inside one transaction or batch by batch.
//!
//! The scan is not part of those batches, and it only moves forward. An index is scanned at one
//! snapshot, so that no row can move behind the scan.
//!
//! **Invariant:** a row is deleted only by a commit that is conditional on a value which the query
//! selects.

use bytes::Bytes;
use kontiki_client::Transaction;
use kontiki_client::toolkit::TransactionExt as _;
use kontiki_types::{Error, ErrorKind, Reject, Row, Version, key, limits};

use super::apply::Applied;
use super::batch::Batch;
use super::bulk::{Bulk, Job};
use super::expiry::Expiry;
use super::layout::{Boxed, Span};
use super::lookup::{Lookup, RawQuery};
use super::source::{Source, is_too_large};

const FIRST_BATCH_ROWS: usize = 1024;
const PAGE_KEYS_MAX: u64 = 8192;
/// The maximum number of scans of an index. A further one follows each that outlasts its snapshot.
const SCANS_MAX: usize = 8;
/// The maximum number of rows and entries that one transaction deletes.
const KEYS_MAX: usize = limits::WRITE_RAISED_OPS_MAX;

/// A row that the scan has found.
struct Found {
    /// The key of the index entry, or that of the row again.
    at: Bytes,
    row_key: Bytes,
}

struct Deletion<'a> {
    query: &'a RawQuery,
    /// The version at which the index is scanned.
    snapshot: Option<Version>,
    /// Whether an earlier snapshot of this scan has expired.
    has_moved: bool,
}

impl RawQuery {
    /// Deletes the selected rows, and returns their number.
    pub(super) fn delete(mut self) -> Boxed<'static, u64> {
        Box::pin(async move {
            self.spare_none(None).await?;
            if self.span.skip > 0 {
                let rest = self.skip(&mut self.source(None).await?).await?;
                self = rest;
            }

            let mut deletion = Deletion { query: &self, snapshot: None, has_moved: false };
            let mut bulk = Bulk::new(&self.table, FIRST_BATCH_ROWS);
            let mut ended = Ok(());
            for _ in 0..SCANS_MAX {
                ended = deletion.scan_and_delete(&mut bulk).await;
                if ended.is_err() || !std::mem::take(&mut deletion.has_moved) {
                    break;
                }
            }
            bulk.finish(ended, "deleted")
        })
    }

    /// Like [`RawQuery::delete`], but inside a transaction.
    pub(super) fn delete_in(mut self, tx: &mut Transaction) -> Boxed<'_, u64> {
        Box::pin(async move {
            self.table.check_namespace(tx)?;
            tx.intend_write();
            self.spare_none(Some(tx)).await?;
            self.span.limit = self.span.limit.min(KEYS_MAX as u64 + 1);

            let table = &self.table;
            let mut changes = Vec::new();
            if table.seal().is_empty() {
                for Row { key, .. } in self.entries(Some(tx)).await? {
                    changes.push(table.change(&key, None, None, Expiry::Never)?);
                }
            } else {
                for (_, row) in self.fetch(Some(tx)).await? {
                    // A lookup also returns the rows that it cannot check.
                    self.found_at(&row)?;
                    changes.push(table.change(&row.key, Some(&row), None, Expiry::Never)?);
                }
            }

            let keys: usize = changes.iter().map(|change| 1 + change.edits.len()).sum();
            if keys > KEYS_MAX {
                return Err(self.too_many_keys(keys));
            }
            let Some(first) = changes.first() else { return Ok(0) };
            let admitted = table.admit(tx, &first.key, false).await?;
            Ok(table.apply(tx, &admitted, changes).await?.rows)
        })
    }

    fn too_many_keys(&self, keys: usize) -> Error {
        let what = "the number of rows and index entries that one transaction deletes";
        let message = format!(
            "the query selects at least {keys} rows and index entries of the table `{}`, and a \
             transaction can delete {KEYS_MAX}; give it a `limit`, or call `delete` outside of the \
             transaction",
            self.table.name
        );
        let cause =
            Reject::TooLarge { what: what.into(), actual: keys as u64, limit: KEYS_MAX as u64 };
        Error::with_source(ErrorKind::Invalid, message, cause)
    }

    /// Fails if a query that has only an end selects a `None`. Otherwise it narrows the query, so
    /// that it selects no later one either.
    async fn spare_none(&mut self, tx: Option<&mut Transaction>) -> Result<(), Error> {
        let (first, last) = self.prefix().range();
        let nones = Span::prefix(&self.prefix().with(None::<()>));
        let Self { table, index, span, .. } = self;
        if span.start != first || span.end == last || span.end <= nones.end {
            return Ok(());
        }

        let mut source = tx.map_or(Source::Latest(&table.client), Source::Transaction);
        if source.is_vacant(nones.options()).await? {
            span.start = nones.end;
            return Ok(());
        }
        let place =
            index.as_ref().map_or("its key".into(), |it| format!("the index `{}`", it.name));
        let why = format!(
            "the range has no start, so it would also delete the rows of the table `{}` that have \
             `None` in {place}; start it at the lowest `Some` value, or at `None` to delete those \
             too",
            table.name
        );
        Err(Error::new(ErrorKind::Invalid, why))
    }
}

impl Deletion<'_> {
    fn source(&self) -> Source<'_> {
        Source::new(&self.query.table.client, self.snapshot)
    }

    async fn take_snapshot(&mut self) -> Result<(), Error> {
        self.snapshot = self.query.snapshot().await?;
        Lookup::new(self.query, &mut self.source()).await.map(drop)
    }

    async fn scan_and_delete(&mut self, bulk: &mut Bulk<'_>) -> Result<(), Error> {
        self.take_snapshot().await?;
        let mut unread = self.query.span.clone();
        let mut is_bounded = false;
        loop {
            // The rows that cannot be checked count towards the limit, as they do in a stream.
            let wanted = self.query.span.limit - bulk.changed - bulk.skipped.len() as u64;
            if wanted == 0 || unread.is_empty() {
                return Ok(());
            }

            let page_keys = wanted.min(PAGE_KEYS_MAX);
            let page = self.scan(&unread, page_keys).await?;
            unread.skip_page(&page, page_keys);
            if !is_bounded && page_keys < wanted && !unread.is_empty() {
                self.stop_at_last_key(&mut unread).await?;
                is_bounded = true;
            }

            let found = |it: Row| Found { row_key: self.query.table.target(&it), at: it.key };
            let found: Vec<_> = page.into_iter().map(found).collect();
            bulk.run(self, &found).await?;
        }
    }

    async fn scan(&mut self, span: &Span, limit: u64) -> Result<Vec<Row>, Error> {
        match self.query.scan(&mut self.source(), span, limit).await {
            Err(error) if error.kind() == ErrorKind::Version && self.snapshot.is_some() => {}
            page => return page,
        }

        self.has_moved = true;
        self.take_snapshot().await?;
        self.query.scan(&mut self.source(), span, limit).await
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

    /// A row that has changed since the snapshot is selected wherever its entry now lies.
    fn is_selected(&self, row: &Row, found: &Found) -> Result<bool, Error> {
        let at = self.query.found_at(row)?;
        Ok(at.is_some_and(|at| at == found.at || Some(row.version) > self.snapshot))
    }
}

impl Job for Deletion<'_> {
    type Item = Found;

    const SKIPS_BAD_ROWS: bool = true;

    fn row_key(found: &Found) -> &Bytes {
        &found.row_key
    }

    fn apply<'a>(&'a self, tx: &'a mut Transaction, items: &'a [Found]) -> Boxed<'a, Applied> {
        Box::pin(async move {
            let RawQuery { table, span, .. } = self.query;
            let keys = items.iter().map(|found| found.row_key.clone()).collect();
            let mut batch = Batch::read(table, tx, keys, !self.query.uses_index()).await?;
            for found in items {
                let Some(row) = batch.row(&found.row_key) else { continue };
                let change = table.change(&row.key, Some(row), None, Expiry::Never)?;

                // The entries that go usually show that the row is selected, without decoding it
                // again.
                let has_entry = change.edits.iter().any(|(_, entry)| entry.key == found.at);
                if (has_entry && !span.may_repeat_rows) || self.is_selected(row, found)? {
                    batch.push(change)?;
                }
            }
            batch.apply(tx).await
        })
    }

    fn recover<'a>(&'a mut self, found: &'a Found, error: Error) -> Boxed<'a, u64> {
        Box::pin(async move {
            if !is_too_large(&error) {
                return Err(error);
            }
            let is_selected = |row: &Row| matches!(self.is_selected(row, found), Ok(true));
            Ok(self.query.table.delete_oversized(&found.row_key, &is_selected).await?.into())
        })
    }
}
