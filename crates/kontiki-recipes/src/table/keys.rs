//! Finds the keys that a query selects, and the position after the rows that it skips. It reads
//! rows only to verify index entries.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use kontiki_client::Transaction;
use kontiki_types::{Error, Row};

use super::layout::{RawIndex, RawTable, Span};
use super::read::{Lookup, PAGE_KEYS_MAX, Source};

/// A row that a query selects.
struct Found {
    /// The key of the index entry, or that of the row again.
    at: Bytes,
    row_key: Bytes,
}

impl RawTable {
    /// Returns the stored keys of the rows that [`RawTable::fetch`] would return.
    pub(super) fn keys<'a>(
        self: &'a Arc<Self>,
        tx: Option<&'a mut Transaction>,
        index: Option<&'a Arc<RawIndex>>,
        span: Span,
    ) -> BoxFuture<'a, Result<Vec<Bytes>, Error>> {
        Box::pin(async move {
            let mut source = self.unchecked_source(tx, index.is_some(), &span).await?;
            let span = self.skip_in(&mut source, index, span).await?;
            let found = self.find(&mut source, index, span).await?;
            Ok(found.into_iter().map(|found| found.row_key).collect())
        })
    }

    /// Like [`RawTable::skip_in`], for the latest state.
    pub(super) fn skip<'a>(
        self: &'a Arc<Self>,
        index: Option<&'a Arc<RawIndex>>,
        span: Span,
    ) -> BoxFuture<'a, Result<Span, Error>> {
        Box::pin(async move {
            if span.skip == 0 {
                return Ok(span);
            }
            let mut source = self.unchecked_source(None, index.is_some(), &span).await?;
            self.skip_in(&mut source, index, span).await
        })
    }

    /// Returns the part of a span that follows the rows which it skips.
    pub(super) async fn skip_in(
        self: &Arc<Self>,
        source: &mut Source<'_>,
        index: Option<&Arc<RawIndex>>,
        span: Span,
    ) -> Result<Span, Error> {
        let mut rest = span.clone();
        while rest.skip > 0 {
            let wanted = rest.skip.min(PAGE_KEYS_MAX as u64);
            let page = self.find(source, index, Span { limit: wanted, ..rest.clone() }).await?;
            let Some(last) = page.get(wanted as usize - 1) else {
                return Ok(Span { start: rest.end.clone(), skip: 0, ..rest });
            };

            rest.skip -= wanted;
            rest.skip_through(&last.at);
            rest.skipped = if span.reverse {
                rest.end.clone()..span.end.clone()
            } else {
                span.start.clone()..rest.start.clone()
            };
        }
        Ok(rest)
    }

    async fn find(
        self: &Arc<Self>,
        source: &mut Source<'_>,
        index: Option<&Arc<RawIndex>>,
        span: Span,
    ) -> Result<Vec<Found>, Error> {
        let Some(index) = index else {
            let rows = source.scan(span.options().keys_only()).await?;
            let found = |row: Row| Found { at: row.key.clone(), row_key: row.key };
            return Ok(rows.into_iter().map(found).collect());
        };

        if self.check_finished(source, index).await? && !span.may_repeat_rows {
            let entries = source.scan(span.options()).await?;
            let found = |entry: Row| Found { row_key: self.target(&entry), at: entry.key };
            return Ok(entries.into_iter().map(found).collect());
        }

        // The key is copied, because it may share its memory with the values of a whole response.
        let found = |at, row: Row| Found { at, row_key: Bytes::copy_from_slice(&row.key) };
        Lookup::new(Arc::clone(self), Arc::clone(index), span).collect(source, found).await
    }
}
