//! Reads rows as bytes, directly or through an index, from a snapshot or inside a transaction.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use futures::future::{BoxFuture, ready};
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use kontiki_client::{Client, ScanOptions, Transaction};
use kontiki_types::{Error, ErrorKind, ReadLevel, Reject, Row, Version, key};
use tokio::time::Instant;

use super::layout::{RawIndex, RawTable, Span};

/// The maximum number of keys that an index lookup or an index check reads at a time.
pub(super) const PAGE_KEYS_MAX: usize = 1024;
/// A query of up to this many index entries needs no snapshot.
const SHORT_ENTRIES_MAX: u64 = 128;

/// The state of the store that reads see. Only with `Latest` can it differ from read to read.
pub(super) enum Source<'a> {
    Latest(&'a Client),
    Snapshot(&'a Client, Version),
    Transaction(&'a mut Transaction),
}

impl Source<'_> {
    async fn scan(&mut self, options: ScanOptions) -> Result<Vec<Row>, Error> {
        match self {
            Self::Latest(client) => client.scan(options).fetch().await,
            Self::Snapshot(client, version) => {
                client.scan(options.level(ReadLevel::Snapshot(*version))).fetch().await
            }
            Self::Transaction(tx) => tx.scan(options).await,
        }
    }

    async fn is_vacant(&mut self, options: ScanOptions) -> Result<bool, Error> {
        match self {
            Self::Transaction(tx) => tx.is_vacant(options).await,
            _ => Ok(self.scan(options.keys_only().limit(1)).await?.is_empty()),
        }
    }

    async fn get(&mut self, keys: Vec<Bytes>) -> Result<Vec<Option<Row>>, Error> {
        match self {
            Self::Latest(client) => client.get_many(keys).await,
            Self::Snapshot(client, version) => {
                client.batch_get(keys, ReadLevel::Snapshot(*version)).await
            }
            Self::Transaction(tx) => tx.batch_get(keys).await,
        }
    }
}

/// Reads a list of keys in batches, and holds only one batch of rows in memory. The caller attaches
/// a `T` to each key, and gets it back with the row.
pub(super) struct Fetcher<T> {
    unread: VecDeque<(Bytes, T)>,
    read: VecDeque<(T, Option<Row>)>,
    /// The maximum number of keys in a batch. It shrinks until the rows of a batch fit in one
    /// response.
    batch_keys_max: usize,
}

impl<T> Fetcher<T> {
    pub(super) fn new(keys: VecDeque<(Bytes, T)>) -> Self {
        Self { unread: keys, read: VecDeque::new(), batch_keys_max: PAGE_KEYS_MAX }
    }

    pub(super) async fn next(
        &mut self,
        source: &mut Source<'_>,
    ) -> Result<Option<(T, Option<Row>)>, Error> {
        while self.read.is_empty() && !self.unread.is_empty() {
            let count = self.unread.len().min(self.batch_keys_max);
            let keys = self.unread.iter().take(count).map(|(key, _)| key.clone()).collect();
            match source.get(keys).await {
                Err(error)
                    if count > 1 && matches!(error.reject(), Some(Reject::TooLarge { .. })) =>
                {
                    self.batch_keys_max = count.div_ceil(4);
                }
                rows => {
                    self.read =
                        self.unread.drain(..count).map(|(_, item)| item).zip(rows?).collect()
                }
            }
        }
        Ok(self.read.pop_front())
    }
}

/// The first index entries of a query, from one linearizable state.
pub(super) struct ShortLookup {
    /// The key of each entry whose row exists, with that row.
    rows: Vec<(Bytes, Row)>,
    /// Whether the query has no further entries.
    is_complete: bool,
    limit: u64,
}

impl ShortLookup {
    /// Converts the rows that the query finds. Returns `None` if it needs more entries, or meets a
    /// bad row. The caller then reads a snapshot, which handles both.
    pub(super) fn select<T>(
        self,
        found: impl Fn(Bytes, Row) -> Result<Option<T>, Error>,
    ) -> Option<Vec<T>> {
        let mut items = Vec::with_capacity(self.rows.len());
        for (entry_key, row) in self.rows {
            items.extend(found(entry_key, row).ok()?);
        }
        (self.is_complete || items.len() as u64 == self.limit).then_some(items)
    }
}

/// Follows a range of index entries to their rows.
struct Lookup {
    table: Arc<RawTable>,
    index: Arc<RawIndex>,
    /// The entries of the whole query, of which a page reads only a part.
    selection: Span,
    /// The range of index entries that is still to be scanned, and the number of rows still wanted.
    span: Span,
    /// The rows of the scanned entries, each with the key of its entry.
    rows: Fetcher<Bytes>,
    /// The number of index entries skipped so far. Each scan fetches this many extra entries, so
    /// that a query with a small limit does not step over them one at a time.
    skipped: u64,
    /// The keys of the rows whose indexed values are unknown, so that each is returned only once.
    undecodable: BTreeSet<Vec<u8>>,
}

impl Lookup {
    fn new(table: Arc<RawTable>, index: Arc<RawIndex>, selection: Span) -> Self {
        Self {
            table,
            index,
            span: selection.clone(),
            selection,
            rows: Fetcher::new(VecDeque::new()),
            skipped: 0,
            undecodable: BTreeSet::new(),
        }
    }

    /// Returns a row with the key of its entry.
    async fn next(&mut self, source: &mut Source<'_>) -> Result<Option<(Bytes, Row)>, Error> {
        while self.span.limit > 0 {
            match self.rows.next(source).await? {
                Some((entry, row)) => match row.filter(|row| self.is_found(row, &entry)) {
                    Some(row) => {
                        self.span.limit -= 1;
                        return Ok(Some((entry, row)));
                    }
                    None => self.skipped += 1,
                },
                None if self.span.is_empty() => break,
                None => self.scan(source).await?,
            }
        }
        Ok(None)
    }

    /// A row that does not decode is found too, so that the caller reports it.
    fn is_found(&mut self, row: &Row, entry_key: &Bytes) -> bool {
        let is_found = self.table.is_found_at(&self.index, &self.selection, row, entry_key);
        is_found.unwrap_or_else(|_| self.undecodable.insert(row.key.to_vec()))
    }

    async fn collect<T>(
        mut self,
        source: &mut Source<'_>,
        item: fn(Bytes, Row) -> T,
    ) -> Result<Vec<T>, Error> {
        let mut items = Vec::new();
        while let Some((entry, row)) = self.next(source).await? {
            // The first row arrives with the rest of its batch.
            items.reserve(1 + self.rows.read.len());
            items.push(item(entry, row));
        }
        Ok(items)
    }

    async fn count(mut self, source: &mut Source<'_>) -> Result<u64, Error> {
        let mut count = 0;
        while self.next(source).await?.is_some() {
            count += 1;
        }
        Ok(count)
    }

    async fn scan(&mut self, source: &mut Source<'_>) -> Result<(), Error> {
        let wanted = self.span.limit.saturating_add(self.skipped).min(PAGE_KEYS_MAX as u64);
        let entries = source.scan(self.span.options().limit(wanted)).await?;
        match entries.last() {
            Some(last) if entries.len() as u64 == wanted => self.span.skip_through(&last.key),
            _ => self.span.start = self.span.end.clone(),
        }
        self.rows = Fetcher::new(
            entries.into_iter().map(|entry| (self.table.target(&entry), entry.key)).collect(),
        );
        Ok(())
    }
}

/// The futures that generic code awaits are boxed, which keeps their code out of the caller's
/// crate.
impl RawTable {
    pub(super) fn get<'a>(
        &'a self,
        tx: Option<&'a mut Transaction>,
        key: Bytes,
    ) -> BoxFuture<'a, Result<Option<Row>, Error>> {
        Box::pin(async move {
            let Some(tx) = tx else { return self.client.get(key).await };
            self.check_namespace(tx)?;
            tx.get(key).await
        })
    }

    /// Reads rows from one state of the table, in one call unless they exceed its limits.
    pub(super) fn get_many<'a>(
        &'a self,
        tx: Option<&'a mut Transaction>,
        keys: Vec<Bytes>,
    ) -> BoxFuture<'a, Result<Vec<Option<Row>>, Error>> {
        Box::pin(async move {
            let mut source = match tx {
                Some(tx) => {
                    self.check_namespace(tx)?;
                    Source::Transaction(tx)
                }
                None => match self.client.get_many(&keys).await {
                    Err(error) if matches!(error.reject(), Some(Reject::TooLarge { .. })) => {
                        Source::Snapshot(&self.client, self.current_version().await?)
                    }
                    rows => return rows,
                },
            };

            let mut rows = Vec::with_capacity(keys.len());
            let mut fetcher = Fetcher::new(keys.into_iter().map(|key| (key, ())).collect());
            while let Some(((), row)) = fetcher.next(&mut source).await? {
                rows.push(row);
            }
            Ok(rows)
        })
    }

    /// Returns the row that an entry points to, unless the entry is absent or stale.
    pub(super) fn owner_in<'a>(
        &'a self,
        tx: &'a mut Transaction,
        index: &'a RawIndex,
        entry_key: &'a Bytes,
    ) -> BoxFuture<'a, Result<Option<Row>, Error>> {
        Box::pin(async move {
            self.check_namespace(tx)?;
            let Some(entry) = tx.get(entry_key.clone()).await? else { return Ok(None) };
            Ok(tx
                .get(self.target(&entry))
                .await?
                .filter(|row| self.confirms(index, row, entry_key)))
        })
    }

    /// Fails if the index may lack rows in the state that `source` reads.
    async fn check_finished(&self, source: &mut Source<'_>, index: &RawIndex) -> Result<(), Error> {
        let is_finished = match source.get(vec![self.schema_key.clone()]).await?.pop().flatten() {
            Some(record) => self.is_finished_in(&record, index)?,
            // A transaction need not depend on the range, because a concurrent first put conflicts
            // on the record.
            None => source.is_vacant(Span::prefix(&self.rows).options()).await?,
        };
        if is_finished { Ok(()) } else { Err(self.unfinished(index)) }
    }

    /// Like [`RawTable::owner_in`], but for the application, which must not see an unfinished
    /// index.
    pub(super) fn look_up_in<'a>(
        &'a self,
        tx: &'a mut Transaction,
        index: &'a RawIndex,
        entry_key: &'a Bytes,
    ) -> BoxFuture<'a, Result<Option<Row>, Error>> {
        Box::pin(async move {
            self.check_namespace(tx)?;
            self.check_finished(&mut Source::Transaction(tx), index).await?;
            self.owner_in(tx, index, entry_key).await
        })
    }

    /// Like [`RawTable::look_up_in`], but outside a transaction. It reads the entry and then the
    /// row. If the row has the indexed value, it is the only such row at that moment, however stale
    /// the entry was. Only an absent entry needs a quorum itself.
    pub(super) fn owner<'a>(
        &'a self,
        index: &'a RawIndex,
        entry_key: &'a Bytes,
    ) -> BoxFuture<'a, Result<Option<Row>, Error>> {
        Box::pin(async move {
            let began = Instant::now();
            if let Some(entry) = self.client.get_unconfirmed(entry_key).await?
                && let Some(Some(row)) =
                    self.get_if_finished(index, &self.target(&entry), began).await?
                && self.confirms(index, &row, entry_key)
            {
                return Ok(Some(row));
            }

            if let Some(entry) = self.get_if_finished(index, entry_key, began).await? {
                let Some(entry) = entry else { return Ok(None) };
                let row = self.client.since(began).get(self.target(&entry)).await?;
                if let Some(row) = row.filter(|row| self.confirms(index, row, entry_key)) {
                    return Ok(Some(row));
                }
            }

            // The value may have moved to another row between the two reads.
            self.client
                .since(began)
                .transact(async |tx| self.look_up_in(tx, index, entry_key).await)
                .await
        })
    }

    /// Reads a key together with the record. Returns `None` unless that calls the index finished.
    async fn get_if_finished(
        &self,
        index: &RawIndex,
        key: &[u8],
        began: Instant,
    ) -> Result<Option<Option<Row>>, Error> {
        let (row, Some(record)) = self.client.since(began).get_pair(key, &self.schema_key).await?
        else {
            return Ok(None);
        };
        Ok(self.is_finished_in(&record, index)?.then_some(row))
    }

    /// Reads a few entries and their rows with one confirmation by a quorum. Returns `None` if the
    /// query needs a snapshot.
    pub(super) fn short_lookup<'a>(
        &'a self,
        index: &'a RawIndex,
        span: &'a Span,
    ) -> BoxFuture<'a, Result<Option<ShortLookup>, Error>> {
        Box::pin(async move {
            if span.is_empty() {
                return Ok(None);
            }

            let wanted = span.limit.min(SHORT_ENTRIES_MAX);
            let keys_for = |entries: &[Row]| -> Option<Vec<Bytes>> {
                let may_suffice = (entries.len() as u64) < wanted || wanted == span.limit;
                may_suffice.then(|| {
                    entries
                        .iter()
                        .map(|entry| self.target(entry))
                        .chain([self.schema_key.clone()])
                        .collect()
                })
            };
            let found = self
                .client
                .scan_and_get(span.options().limit(wanted), &self.schema_key, &keys_for)
                .await?;
            let Some((entries, mut rows)) = found else { return Ok(None) };

            let Some(record) = rows.pop().flatten() else { return Ok(None) };
            if !self.is_finished_in(&record, index)? {
                return Err(self.unfinished(index));
            }

            let is_complete = (entries.len() as u64) < wanted;
            let rows = entries
                .into_iter()
                .zip(rows)
                .filter_map(|(entry, row)| Some((entry.key, row?)))
                .collect();
            Ok(Some(ShortLookup { rows, is_complete, limit: span.limit }))
        })
    }

    /// Like [`RawTable::page`], if a short lookup suffices.
    async fn short_rows(
        &self,
        index: &RawIndex,
        selection: &Span,
        span: &Span,
    ) -> Result<Option<Vec<(Bytes, Row)>>, Error> {
        let Some(lookup) = self.short_lookup(index, span).await? else { return Ok(None) };
        Ok(lookup.select(|entry_key, row| {
            Ok(self.is_found_at(index, selection, &row, &entry_key)?.then_some((entry_key, row)))
        }))
    }

    /// Returns a version that includes all acknowledged writes to the rows, and to the index
    /// entries from `first_entry` on. A version taken from the index alone is not enough, because a
    /// row can change while its index entries stay the same.
    pub(super) async fn snapshot_version(&self, first_entry: Bytes) -> Result<Version, Error> {
        let end = if self.version()?.is_some() {
            key::successor(&self.schema_key)
        } else {
            self.rows.range().1
        };
        let both = ScanOptions::range(first_entry, end).keys_only().limit(1);
        let page = self.client.scan_pages(both).try_next().await?;
        Ok(page
            .ok_or_else(|| Error::new(ErrorKind::Internal, "a scan has returned no page"))?
            .version)
    }

    /// Returns a version that includes all acknowledged writes to the rows.
    pub(super) fn current_version(&self) -> BoxFuture<'_, Result<Version, Error>> {
        Box::pin(self.snapshot_version(self.rows.range().0))
    }

    /// Returns a version at which the entries in `span` and their rows can be read. Fails if the
    /// index is not finished.
    pub(super) async fn index_version(
        &self,
        index: &RawIndex,
        span: &Span,
    ) -> Result<Version, Error> {
        let version = self.snapshot_version(span.start.clone()).await?;
        self.check_finished(&mut Source::Snapshot(&self.client, version), index).await?;
        Ok(version)
    }

    /// Streams the rows in `span` at one version, which is the latest unless `at` is given. With an
    /// index, `span` selects index entries, and the rows that they point to are streamed.
    pub(super) fn stream(
        self: Arc<Self>,
        index: Option<Arc<RawIndex>>,
        span: Span,
        at: Option<Version>,
    ) -> BoxStream<'static, Result<Row, Error>> {
        let Some(index) = index else {
            return self
                .client
                .scan(span.options().level(at.map_or(ReadLevel::Linearizable, ReadLevel::Snapshot)))
                .boxed();
        };
        let start = async move {
            let version = match at {
                Some(at) => self
                    .check_finished(&mut Source::Snapshot(&self.client, at), &index)
                    .await
                    .map(|()| at)?,
                None => self.index_version(&index, &span).await?,
            };
            let state = (self.client.clone(), Lookup::new(self, index, span));
            Ok::<_, Error>(stream::try_unfold(state, move |(client, mut lookup)| async move {
                let row = lookup.next(&mut Source::Snapshot(&client, version)).await?;
                Ok::<_, Error>(row.map(|(_, row)| (row, (client, lookup))))
            }))
        };
        start.try_flatten_stream().boxed()
    }

    /// Like [`RawTable::stream`], but collects the rows, and can read inside a transaction.
    pub(super) fn fetch(
        self: Arc<Self>,
        tx: Option<&mut Transaction>,
        index: Option<Arc<RawIndex>>,
        span: Span,
    ) -> BoxFuture<'_, Result<Vec<Row>, Error>> {
        Box::pin(async move {
            let mut source = self.source(tx, index.as_deref(), &span).await?;
            match index {
                None => source.scan(span.options()).await,
                Some(index) => {
                    Lookup::new(Arc::clone(&self), index, span)
                        .collect(&mut source, |_, row| row)
                        .await
                }
            }
        })
    }

    /// Returns the rows of `selection` that are in its part `span`, each with the key at which the
    /// query has found it.
    pub(super) fn page(
        self: Arc<Self>,
        index: Option<Arc<RawIndex>>,
        selection: Span,
        span: Span,
    ) -> BoxFuture<'static, Result<Vec<(Bytes, Row)>, Error>> {
        Box::pin(async move {
            if let Some(index) = &index
                && let Some(rows) = self.short_rows(index, &selection, &span).await?
            {
                return Ok(rows);
            }

            let mut source = self.source(None, index.as_deref(), &span).await?;
            let Some(index) = index else {
                return Ok(source
                    .scan(span.options())
                    .await?
                    .into_iter()
                    .map(|row| (row.key.clone(), row))
                    .collect());
            };
            let lookup = Lookup { span, ..Lookup::new(Arc::clone(&self), index, selection) };
            lookup.collect(&mut source, |entry, row| (entry, row)).await
        })
    }

    /// Returns the number of rows that [`RawTable::fetch`] would return.
    pub(super) fn count(
        self: Arc<Self>,
        tx: Option<&mut Transaction>,
        index: Option<Arc<RawIndex>>,
        span: Span,
    ) -> BoxFuture<'_, Result<u64, Error>> {
        Box::pin(async move {
            if let Some(index) = index.as_ref().filter(|_| tx.is_none())
                && let Some(rows) = self.short_rows(index, &span, &span).await?
            {
                return Ok(rows.len() as u64);
            }

            let mut source = self.source(tx, index.as_deref(), &span).await?;
            let keys = span.options().keys_only();
            match (index, &source) {
                (None, Source::Latest(client)) => {
                    client.scan(keys).try_fold(0, |count, _| ready(Ok(count + 1))).await
                }
                (None, _) => Ok(source.scan(keys).await?.len() as u64),
                (Some(index), _) => {
                    Lookup::new(Arc::clone(&self), index, span).count(&mut source).await
                }
            }
        })
    }

    /// Returns the state in which a query reads. Fails if it uses an index that is not finished
    /// there.
    async fn source<'a>(
        &'a self,
        tx: Option<&'a mut Transaction>,
        index: Option<&RawIndex>,
        span: &Span,
    ) -> Result<Source<'a>, Error> {
        let Some(tx) = tx else {
            let Some(index) = index else { return Ok(Source::Latest(&self.client)) };
            return Ok(Source::Snapshot(&self.client, self.index_version(index, span).await?));
        };

        self.check_namespace(tx)?;
        let mut source = Source::Transaction(tx);
        if let Some(index) = index {
            self.check_finished(&mut source, index).await?;
        }
        Ok(source)
    }
}
