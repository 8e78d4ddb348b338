//! Typed ranges of a table or an index, and the stream of their rows.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _};
use kontiki_client::{EncodeKey, Key, Transaction};
use kontiki_types::Error;
use parking_lot::Mutex;

use super::codec::Typed;
use super::layout::{RawIndex, Span};

/// A selection of rows from a table or an index. The result is a linearizable snapshot. A range whose start is after its
/// end is empty.
#[must_use = "a query does nothing until a method such as `fetch`, `count` or `delete` is called"]
pub struct Query<K, V> {
    table: Arc<Typed<K, V>>,
    index: Option<Arc<RawIndex>>,
    span: Span,
    /// The position from `Query::after`. It is applied to `span` only when the query runs, because its effect depends on the
    /// direction.
    after: Option<Key>,
}

impl<K, V> fmt::Debug for Query<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Query").field(&self.span).finish()
    }
}

impl<K: 'static, V: 'static> Query<K, V> {
    pub(super) fn new(table: &Arc<Typed<K, V>>, index: Option<&Arc<RawIndex>>, span: Span) -> Self {
        Self { table: Arc::clone(table), index: index.cloned(), span, after: None }
    }

    /// Returns the rows in descending order.
    pub fn reverse(mut self) -> Self {
        self.span.reverse = true;
        self
    }

    /// Returns at most this many rows.
    pub fn limit(mut self, rows: u64) -> Self {
        self.span.limit = rows;
        self
    }

    /// Continues after the last row of an earlier page, in either direction. `position` identifies that row. For a table it is
    /// the row's key, for a unique index the indexed value, and for any other index the pair `(value, key)`.
    pub fn after(mut self, position: impl EncodeKey) -> Self {
        self.after = Some(self.index.as_ref().map_or(&self.table.raw.rows, |index| &index.entries).with(position));
        self
    }

    /// Reads all selected rows into memory. Use [`Query::limit`] or [`Query::stream`] if there may be many.
    pub async fn fetch(self) -> Result<Vec<(K, V)>, Error> {
        self.collect(None).await
    }

    /// Like [`Query::fetch`], but inside a transaction, whose own writes it sees. A concurrent insert into the range is a
    /// conflict. Each row that is read through an index counts towards `limits::WRITE_RAISED_CONDITIONS_MAX`.
    pub async fn fetch_in(self, tx: &mut Transaction) -> Result<Vec<(K, V)>, Error> {
        self.collect(Some(tx)).await
    }

    /// Streams the selected rows, reading one page at a time. A row that does not decode yields an error, and the stream
    /// continues. After any other error, the stream ends.
    pub fn stream(self) -> TableStream<(K, V)> {
        let Self { table, index, span, after } = self;
        let rows = Arc::clone(&table.raw).stream(index, after.iter().fold(span, Span::after));
        TableStream::new(rows.map(move |row| row.and_then(|row| table.row(&row.key, &row.value))).boxed())
    }

    /// Returns the number of rows that [`Query::fetch`] would return, in constant memory. A query of a table reads only keys.
    /// A query of an index also reads the rows, to skip stale entries, but decodes only those that were not written together with
    /// their entry.
    pub async fn count(self) -> Result<u64, Error> {
        Arc::clone(&self.table.raw).count(None, self.index, self.after.iter().fold(self.span, Span::after)).await
    }

    /// Like [`Query::count`], but inside a transaction, with the conflicts and limits of [`Query::fetch_in`].
    pub async fn count_in(self, tx: &mut Transaction) -> Result<u64, Error> {
        Arc::clone(&self.table.raw).count(Some(tx), self.index, self.after.iter().fold(self.span, Span::after)).await
    }

    /// Deletes the selected rows and their index entries, and returns the number of rows. It works page by page while writers
    /// continue, and checks each row again in the transaction that deletes it. A row that has left the selection therefore
    /// survives, and one that enters it during the call may survive too.
    ///
    /// **The call is not atomic.** If it fails or is cancelled, some rows may have been deleted, and it can be repeated. For an
    /// atomic delete, use [`Query::fetch_in`] and [`Table::delete_in`](crate::Table::delete_in).
    ///
    /// A query of an index cannot check a row that does not decode. It keeps that row, deletes all others, and then fails with
    /// `ErrorKind::Invalid`.
    #[doc(alias = "sweep", alias = "purge", alias = "delete_where")]
    pub async fn delete(self) -> Result<u64, Error> {
        self.table.raw.delete_all(self.index.as_deref(), self.after.iter().fold(self.span, Span::after)).await
    }

    async fn collect(self, tx: Option<&mut Transaction>) -> Result<Vec<(K, V)>, Error> {
        let rows = Arc::clone(&self.table.raw).fetch(tx, self.index, self.after.iter().fold(self.span, Span::after)).await?;
        let mut decoded = Vec::with_capacity(rows.len());
        for row in rows {
            decoded.push(self.table.row(&row.key, &row.value)?);
        }
        Ok(decoded)
    }
}

/// A stream of the rows of a query, or of the updates of a watch.
#[must_use = "a stream does nothing until it is polled"]
pub struct TableStream<T> {
    /// The mutex is never locked. It only makes the stream `Sync`.
    items: Mutex<BoxStream<'static, Result<T, Error>>>,
}

impl<T> fmt::Debug for TableStream<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TableStream").finish_non_exhaustive()
    }
}

impl<T> TableStream<T> {
    pub(super) fn new(items: BoxStream<'static, Result<T, Error>>) -> Self {
        Self { items: Mutex::new(items) }
    }

    /// Waits for the next item. This is cancel safe.
    pub async fn next(&mut self) -> Option<Result<T, Error>> {
        self.items.get_mut().next().await
    }
}

impl<T> Stream for TableStream<T> {
    type Item = Result<T, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.items.get_mut().poll_next_unpin(context)
    }
}
