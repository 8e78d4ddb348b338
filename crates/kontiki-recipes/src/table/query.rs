//! Typed ranges of a table or an index, and the stream of their rows.

use std::fmt;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::future::ready;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _, TryFutureExt as _};
use kontiki_client::{Key, Transaction};
use kontiki_types::{Error, Reject, Row, Version};
use parking_lot::Mutex;

use super::codec::Typed;
use super::cursor::Cursor;
use super::intersection::Term;
use super::key_like::KeyLike;
use super::layout::{RawIndex, Span};
use super::lookup::RawQuery;

/// Marks a [`Query`] of a table.
#[derive(Debug)]
pub enum ByKey {}

/// Marks a [`Query`] of an index, or one of a table that has been converted with `into`.
#[derive(Debug)]
pub enum ByIndex {}

/// Some rows of a query, and the way to the rest.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Page<K, V> {
    /// The rows.
    pub rows: Vec<(K, V)>,
    /// The cursor of the next page, or `None` if this is the last.
    pub next: Option<Cursor>,
}

/// A selection of rows from a table or an index. All its methods select the same rows, each of them
/// once. The result is a linearizable snapshot. A range whose start is after its end is empty.
///
/// `into` gives a query of a table the type of a query of an index, so that a `match` can choose
/// between them.
#[must_use = "a query does nothing until a method such as `fetch`, `count` or `delete` is called"]
pub struct Query<K, V, Order = ByKey> {
    table: Arc<Typed<K, V>>,
    raw: RawQuery,
    /// The entries' prefix, if `raw` selects one value of an index.
    value: Option<Key>,
    /// The position from `Query::after`. It is applied to `raw` only when the query runs, because
    /// its effect depends on the direction.
    after: Option<Key>,
    /// Why the query cannot run.
    mistake: Option<Error>,
    order: PhantomData<Order>,
}

impl<K, V, Order> Clone for Query<K, V, Order> {
    fn clone(&self) -> Self {
        Self {
            table: Arc::clone(&self.table),
            raw: self.raw.clone(),
            value: self.value.clone(),
            after: self.after.clone(),
            mistake: self.mistake.clone(),
            order: PhantomData,
        }
    }
}

impl<K, V> From<Query<K, V, ByKey>> for Query<K, V, ByIndex> {
    fn from(Query { table, raw, value, after, mistake, .. }: Query<K, V, ByKey>) -> Self {
        Self { table, raw, value, after, mistake, order: PhantomData }
    }
}

impl<K, V, Order> fmt::Debug for Query<K, V, Order> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Query").field(&self.raw.span).finish()
    }
}

impl<K: 'static, V: 'static, Order> Query<K, V, Order> {
    pub(super) fn new(
        table: &Arc<Typed<K, V>>,
        index: Option<&Arc<RawIndex>>,
        span: Result<Span, Error>,
    ) -> Self {
        let mistake = span.as_ref().err().cloned();
        let span = span.unwrap_or_else(|_| Span::prefix(&table.raw.rows));
        let reader = Arc::clone(&table.reader);
        let raw = RawQuery { table: reader, index: index.cloned(), span, terms: Vec::new() };
        let table = Arc::clone(table);
        Self { table, raw, value: None, after: None, mistake, order: PhantomData }
    }

    pub(super) fn of_value(table: &Arc<Typed<K, V>>, index: &Arc<RawIndex>, value: Key) -> Self {
        let query = Self::new(table, Some(index), Ok(Span::prefix(&value)));
        Self { value: Some(value), ..query }
    }

    /// Returns the rows in descending order.
    pub fn reverse(mut self) -> Self {
        self.raw.span.reverse = true;
        self
    }

    /// Returns at most this many rows.
    pub fn limit(mut self, rows: u64) -> Self {
        self.raw.span.limit = rows;
        self
    }

    /// Leaves out the first rows. [`Query::limit`] counts those that follow, whichever is called
    /// first. The query still passes over the keys that it skips, so [`Query::page`] is faster for
    /// a long list.
    #[doc(alias = "offset")]
    pub fn skip(mut self, rows: u64) -> Self {
        self.raw.span.skip = rows;
        self
    }

    /// Starts after a key of the table, in either direction. The query must be in key order, as
    /// for [`Query::and`].
    pub fn after(self, key: impl KeyLike<K>) -> Self {
        Self { after: Some(self.table.raw.rows.with(key)), ..self.in_key_order("after") }
    }

    /// Keeps only the rows that another query of the same table selects too. The cost follows the
    /// query with the fewest rows. This query's direction, `skip`, `limit` and staleness apply to
    /// the result.
    ///
    /// Both must be in key order: a query of the table, an index's [`find`](crate::Index::find), or
    /// another intersection. Otherwise, or if `other` has a `skip` or a `limit`, the query fails
    /// with `ErrorKind::Invalid`.
    ///
    /// ```no_run
    /// # use kontiki_recipes::Index;
    /// # use kontiki_types::Error;
    /// # async fn example(by_word: Index<String, u64, String>) -> Result<(), Error> {
    /// let hits = by_word.find("zstd").and(by_word.find("library")).page(20, None).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "intersect", alias = "filter")]
    pub fn and<Other>(self, other: Query<K, V, Other>) -> Self {
        let mut both = self.in_key_order("and");
        let narrowed = other.in_key_order("and").reader().and_then(|other| both.raw.and(other));
        Self { mistake: both.mistake.or(narrowed.err()), ..both }
    }

    /// Makes the query select row keys instead of index entries, as `call` requires.
    fn in_key_order(mut self, call: &str) -> Self {
        let Some(index) = self.raw.index.take() else { return self };
        let Span { start, end, .. } = Span::prefix(&self.raw.table.rows);
        self.raw.span = Span { start, end, ..self.raw.span };

        if let Some(value) = self.value.take() {
            self.raw.terms.push(Term { index, value });
        } else {
            let why = format!(
                "`{call}` needs a query in key order, but this one is ordered by the index `{}`; \
                 select one value with `find`, or read it with `page`",
                index.name
            );
            self.mistake.get_or_insert(Reject::invalid(why).into());
        }
        self
    }

    /// Reads up to `rows` rows: the first ones, or those after the page that has returned `cursor`.
    /// Each page is a snapshot of its own, so a row whose indexed value changes between pages may
    /// appear twice or not at all. [`Query::limit`] covers all pages.
    ///
    /// Fails with `ErrorKind::Invalid` if the cursor is from a query with another table, index,
    /// range or direction.
    #[doc(alias = "paginate")]
    pub async fn page(self, rows: u64, cursor: Option<Cursor>) -> Result<Page<K, V>, Error> {
        if rows == 0 {
            let why = "a page of 0 rows would never advance; ask for 1 or more";
            return Err(Reject::invalid(why).into());
        }
        let query = self.reader()?;
        let prefix = query.prefix();
        let mut span = match &cursor {
            Some(cursor) => cursor.rest_of(&query.span, &query.terms, prefix)?,
            None => query.span.clone(),
        };

        // One further row shows whether there is a next page.
        span.limit = span.limit.min(rows.saturating_add(1));
        let mut found =
            self.rows(query.with_span(span), None, |at, row| Ok((at.clone(), row))).await?;
        let has_more = found.len() as u64 > rows;
        found.truncate(found.len() - usize::from(has_more));

        let rows_so_far = cursor.map_or(0, |cursor| cursor.rows()) + found.len() as u64;
        let last = found.last().filter(|_| has_more);
        let next = last.map(|(position, _)| {
            Cursor::new(&query.span, &query.terms, rows_so_far, &position[prefix.as_ref().len()..])
        });
        let rows = found.into_iter().map(|(_, row)| row);
        Ok(Page { rows: rows.collect::<Result<_, _>>()?, next })
    }

    /// Reads all selected rows into memory. Use [`Query::limit`] or [`Query::stream`] if there may
    /// be many.
    pub async fn fetch(self) -> Result<Vec<(K, V)>, Error> {
        self.rows(self.reader()?, None, |_, row| row).await
    }

    /// Like [`Query::fetch`], but inside a transaction, whose own writes it sees. A concurrent
    /// insert into the range is a conflict. Each row that is read through an index counts towards
    /// `limits::WRITE_RAISED_CONDITIONS_MAX`.
    pub async fn fetch_in(self, tx: &mut Transaction) -> Result<Vec<(K, V)>, Error> {
        self.rows(self.reader()?, Some(tx), |_, row| row).await
    }

    /// Like [`Query::fetch`], but returns only the keys of the rows. It reads their values only
    /// where [`Query::count`] does, and in a range of a multi-index.
    pub async fn keys(self) -> Result<Vec<K>, Error> {
        self.collect_keys(None).await
    }

    /// Like [`Query::keys`], but inside a transaction, with the conflicts and limits of
    /// [`Query::fetch_in`].
    pub async fn keys_in(self, tx: &mut Transaction) -> Result<Vec<K>, Error> {
        self.collect_keys(Some(tx)).await
    }

    /// Streams the selected rows, reading one page at a time. A row that does not decode yields an
    /// error, and the stream continues. After any other error, the stream ends.
    pub fn stream(self) -> TableStream<(K, V)> {
        let rows = ready(self.reader().map(|query| query.stream(None))).try_flatten_stream();
        let table = self.table;
        let decode = move |row: Row| table.row(&row.key, &row.value);
        TableStream::new(rows.map(move |row| row.and_then(&decode)).boxed())
    }

    /// Returns the number of rows that [`Query::fetch`] would return. Beyond 128 rows, it reads
    /// only keys or index entries, unless entries may be stale: in a table whose rows expire, or
    /// that awaits an upgrade. It then includes the rows that writes to raw keys have changed.
    ///
    /// A range of a multi-index keeps the keys of its rows in memory.
    pub async fn count(self) -> Result<u64, Error> {
        self.count_rows(None).await
    }

    /// Like [`Query::count`], but inside a transaction, with the conflicts and limits of
    /// [`Query::fetch_in`].
    pub async fn count_in(self, tx: &mut Transaction) -> Result<u64, Error> {
        self.count_rows(Some(tx)).await
    }

    /// Deletes the selected rows and their index entries, and returns the number of rows. It works
    /// page by page while writers continue, and checks each row again in the transaction that
    /// deletes it. It removes every row that is selected throughout the call. A row that has left
    /// the selection survives, and one that enters it during the call may survive too.
    ///
    /// **The call is not atomic.** An error after the first deleted row is `ErrorKind::Ambiguous`,
    /// and `Error::cause_kind` tells why. The call can be repeated. For an atomic delete, use
    /// [`Query::delete_in`].
    ///
    /// A query of an index cannot check a row that does not decode. It keeps that row, deletes all
    /// others, and then fails with the cause `ErrorKind::Undecodable`.
    ///
    /// `None` sorts first, so `..Some(now)` also selects the rows that have no deadline. If there
    /// are any, a range that has only an end fails with `ErrorKind::Invalid`, and deletes nothing.
    #[doc(alias = "sweep", alias = "purge", alias = "delete_where")]
    pub async fn delete(self) -> Result<u64, Error> {
        self.writer()?.delete().await
    }

    /// Like [`Query::delete`], but atomic, as a part of a transaction. A concurrent insert into the
    /// range is a conflict. After an error, the transaction's writes are unchanged.
    ///
    /// A transaction writes at most 8,192 keys, and each row and each index entry is one. For a
    /// cascade that may be larger, set a [`limit`](Query::limit), and push a job for the rest if
    /// the result reaches it.
    #[doc(alias = "cascade")]
    pub async fn delete_in(self, tx: &mut Transaction) -> Result<u64, Error> {
        self.writer()?.delete_in(tx).await
    }

    /// Undoes changes and deletions: puts back the rows that the query selected at an earlier
    /// version, exactly as they were, and maintains the indexes. Rows that were created since then
    /// stay. Each row gets back its earlier deadline, or loses its TTL. If that deadline has
    /// passed, an absent row stays absent, and a renewed one keeps its TTL. Returns the number of
    /// rows that it has written.
    ///
    /// **The call is not atomic,** and can be repeated. A row stays as it is if its unique value
    /// now belongs to a row that is not reverted, or if it does not decode. The call then completes
    /// all others, and fails with the error for the first such row.
    ///
    /// Rows that hold each other's unique values are written atomically. If such a cycle exceeds
    /// one transaction, one of its rows is absent until the others have been written.
    ///
    /// Fails with `ErrorKind::Version` if the version is no longer retained, and with `Invalid` if
    /// the table was upgraded since.
    #[doc(alias = "undo", alias = "undelete")]
    pub async fn revert_to(self, version: Version) -> Result<u64, Error> {
        let table = &self.table;
        let check = |row: &Row| table.row(&row.key, &row.value).map(drop);
        self.writer()?.revert(version, &check).await
    }

    fn reader(&self) -> Result<RawQuery, Error> {
        self.mistake.clone().map_or(Ok(()), Err)?;
        Ok(self.raw.with_span(self.after.iter().fold(self.raw.span.clone(), Span::after)))
    }

    /// Like [`Query::reader`], but never stale.
    fn writer(&self) -> Result<RawQuery, Error> {
        Ok(RawQuery { table: Arc::clone(&self.table.raw), ..self.reader()? })
    }

    async fn count_rows(self, tx: Option<&mut Transaction>) -> Result<u64, Error> {
        let mut query = self.reader()?;
        let skip = std::mem::take(&mut query.span.skip);
        query.span.limit = query.span.limit.saturating_add(skip);
        Ok(query.count(tx).await?.saturating_sub(skip))
    }

    async fn collect_keys(self, tx: Option<&mut Transaction>) -> Result<Vec<K>, Error> {
        let entries = self.reader()?.entries(tx).await?;
        let mut keys = Vec::with_capacity(entries.len());
        for entry in &entries {
            keys.push(self.table.target(entry)?);
        }
        Ok(keys)
    }

    /// Decodes the rows of a query. `item` also receives the key at which each was found.
    async fn rows<T>(
        &self,
        query: RawQuery,
        mut tx: Option<&mut Transaction>,
        item: impl Fn(&Bytes, Result<(K, V), Error>) -> Result<T, Error>,
    ) -> Result<Vec<T>, Error> {
        if let Some(index) = &query.index
            && let Some(candidates) = query.candidates(tx.as_deref_mut()).await?
            && let Some(items) = candidates.select(|entry, row| {
                // A row is decoded once, both to verify its entry and for the caller.
                let (key, value) = self.table.row(&row.key, &row.value)?;
                let entries = query.table.entries_of_decoded(index, &row.key, &value)?;
                let is_found = entries.is_found_at(&query.span, &entry.key);
                is_found.then(|| item(&entry.key, Ok((key, value)))).transpose()
            })
        {
            return Ok(items);
        }

        let rows = query.fetch(tx).await?;
        let mut items = Vec::with_capacity(rows.len());
        for (at, Row { key, value, .. }) in rows {
            items.push(item(at.as_ref().unwrap_or(&key), self.table.row(&key, &value))?);
        }
        Ok(items)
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
