//! Reads rows as bytes, directly or through an index, from a snapshot or inside a transaction.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use kontiki_client::toolkit::{TransactionExt as _, transact_reading};
use kontiki_client::{Client, ScanOptions, Transaction};
use kontiki_types::{Error, ErrorKind, ReadLevel, Reject, Row, Version, key};

use super::layout::{RawIndex, RawTable, Span};
use super::schema::Mark;

/// The maximum number of keys that an index lookup or an index check reads at a time.
pub(super) const PAGE_KEYS_MAX: usize = 1024;
/// A query of up to this many index entries needs no snapshot.
const SHORT_ENTRIES_MAX: u64 = 128;
/// The number of rows after which a lookup forgets those that it has read, and may read them again.
const PLACES_MAX: usize = 256 * 1024;

/// Returns whether a call has failed because it exceeds a limit.
pub(super) fn is_too_large(error: &Error) -> bool {
    matches!(error.reject(), Some(Reject::TooLarge { .. }))
}

/// The state of the store that reads see. Only with `Latest` can it differ from read to read.
pub(super) enum Source<'a> {
    Latest(&'a Client),
    Snapshot(&'a Client, Version),
    Transaction(&'a mut Transaction),
}

impl Source<'_> {
    pub(super) async fn scan(&mut self, options: ScanOptions) -> Result<Vec<Row>, Error> {
        match self {
            Self::Latest(client) => client.scan(options).fetch().await,
            Self::Snapshot(client, version) => {
                client.scan(options.level(ReadLevel::Snapshot(*version))).fetch().await
            }
            Self::Transaction(tx) => tx.scan(options).await,
        }
    }

    async fn count(&mut self, options: ScanOptions) -> Result<u64, Error> {
        let (client, options) = match self {
            Self::Latest(client) => (*client, options),
            Self::Snapshot(client, at) => (*client, options.level(ReadLevel::Snapshot(*at))),
            Self::Transaction(tx) => return Ok(tx.scan(options.keys_only()).await?.len() as u64),
        };
        client.count(options).await
    }

    /// Counts the rows that the entries of an exact index point to.
    async fn count_rows(&mut self, mut entries: Span) -> Result<u64, Error> {
        if !entries.may_repeat_rows {
            return self.count(entries.options()).await;
        }

        let mut rows = BTreeSet::new();
        let mut wanted = entries.limit.min(PAGE_KEYS_MAX as u64);
        while !entries.is_empty() && (rows.len() as u64) < entries.limit {
            let page = self.scan(entries.options().limit(wanted)).await?;
            entries.skip_page(&page, wanted);
            rows.extend(page.iter().map(|entry| entry.value.to_vec()));
            wanted = (2 * wanted).min(PAGE_KEYS_MAX as u64);
        }
        Ok(entries.limit.min(rows.len() as u64))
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
                Err(error) if count > 1 && is_too_large(&error) => {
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
pub(super) struct Lookup {
    table: Arc<RawTable>,
    index: Arc<RawIndex>,
    /// The entries of the whole query, of which a page reads only a part.
    selection: Span,
    /// The range of index entries that is still to be scanned, and the number of rows still wanted.
    span: Span,
    /// The keys of the scanned entries. One whose row an earlier entry has read has that row's key.
    entries: VecDeque<(Bytes, Option<Bytes>)>,
    /// The rows of the other entries.
    rows: Fetcher<()>,
    /// If rows may repeat: the keys of those that were read, each with the entry at which the query
    /// finds the row, unless it has been returned.
    places: BTreeMap<Bytes, Option<Bytes>>,
    /// The number of index entries skipped so far. Each scan fetches this many extra entries, so
    /// that a query with a small limit does not step over them one at a time.
    skipped: u64,
    /// The keys of the rows whose indexed values are unknown, so that each is returned only once.
    undecodable: BTreeSet<Vec<u8>>,
}

impl Lookup {
    pub(super) fn new(table: Arc<RawTable>, index: Arc<RawIndex>, selection: Span) -> Self {
        Self {
            table,
            index,
            span: selection.clone(),
            selection,
            entries: VecDeque::new(),
            rows: Fetcher::new(VecDeque::new()),
            places: BTreeMap::new(),
            skipped: 0,
            undecodable: BTreeSet::new(),
        }
    }

    /// Returns a row with the key of its entry.
    async fn next(&mut self, source: &mut Source<'_>) -> Result<Option<(Bytes, Row)>, Error> {
        while self.span.limit > 0 {
            let Some((entry, repeated)) = self.entries.pop_front() else {
                if self.span.is_empty() {
                    break;
                }
                self.scan(source).await?;
                continue;
            };

            let row = match repeated {
                None => self.rows.next(source).await?.and_then(|((), row)| row),
                // The earlier entries of this row were stale.
                Some(key)
                    if self.places.get(&key).is_some_and(|at| at.as_ref() == Some(&entry)) =>
                {
                    source.get(vec![key]).await?.pop().flatten()
                }
                Some(_) => None,
            };
            if let Some(row) = row.filter(|row| self.is_found(row, &entry)) {
                self.span.limit -= 1;
                return Ok(Some((entry, row)));
            }
            self.skipped += 1;
        }
        Ok(None)
    }

    /// A row that does not decode is found too, so that the caller reports it.
    fn is_found(&mut self, row: &Row, entry_key: &Bytes) -> bool {
        let Self { table, index, selection, .. } = self;
        let Ok(entries) = table.entries_of(index, row) else {
            return self.undecodable.insert(row.key.to_vec());
        };
        let Some(place) = self.places.get_mut(&row.key) else {
            return entries.is_found_at(selection, entry_key);
        };
        *place = entries.found_at(selection);
        place.take_if(|at| *at == *entry_key).is_some()
    }

    pub(super) async fn collect<T>(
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
        self.span.skip_page(&entries, wanted);
        if self.places.len() >= PLACES_MAX {
            self.places.clear();
        }

        let mut unread = VecDeque::new();
        for entry in entries {
            let key = self.table.target(&entry);
            if self.selection.may_repeat_rows {
                let Entry::Vacant(place) = self.places.entry(key.clone()) else {
                    self.entries.push_back((entry.key, Some(key)));
                    continue;
                };
                place.insert(None);
            }
            self.entries.push_back((entry.key, None));
            unread.push_back((key, ()));
        }
        self.rows = Fetcher::new(unread);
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
                    Err(error) if is_too_large(&error) => {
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

    /// Fails if the index may lack rows in the state that `source` reads. Returns whether it also
    /// has no stale entries there.
    pub(super) async fn check_finished(
        &self,
        source: &mut Source<'_>,
        index: &Arc<RawIndex>,
    ) -> Result<bool, Error> {
        let record = source.get(vec![self.schema_key.clone()]).await?.pop().flatten();
        let is_finished = match &record {
            Some(record) => self.is_finished_in(record, index).await?,
            // A transaction need not depend on the range, because a concurrent first put conflicts
            // on the record.
            None => source.is_vacant(Span::prefix(&self.rows).options()).await?,
        };
        if !is_finished {
            return Err(self.unfinished(index));
        }
        Ok(record.is_some_and(|record| Mark::of(&record) == Mark::Exact))
    }

    /// Like [`RawTable::owner_in`], but for the application, which must not see an unfinished
    /// index.
    pub(super) fn look_up_in<'a>(
        &'a self,
        tx: &'a mut Transaction,
        index: &'a Arc<RawIndex>,
        entry_key: &'a Bytes,
    ) -> BoxFuture<'a, Result<Option<Row>, Error>> {
        Box::pin(async move {
            self.check_namespace(tx)?;
            tx.batch_get(vec![entry_key.clone(), self.schema_key.clone()]).await?;
            self.check_finished(&mut Source::Transaction(tx), index).await?;
            self.owner_in(tx, index, entry_key).await
        })
    }

    /// Like [`RawTable::look_up_in`], but in a transaction of its own.
    pub(super) fn owner<'a>(
        &'a self,
        index: &'a Arc<RawIndex>,
        entry_key: &'a Bytes,
    ) -> BoxFuture<'a, Result<Option<Row>, Error>> {
        Box::pin(async move {
            let look_up = async |tx: &mut Transaction| self.look_up_in(tx, index, entry_key).await;
            transact_reading(&self.client, [entry_key, &self.schema_key], look_up).await
        })
    }

    /// Runs a short query as a transaction, which needs no snapshot. Returns `None` if the query is
    /// not short after all, or if a write has interfered.
    async fn read_once<T>(
        &self,
        entries: &Span,
        query: impl AsyncFnOnce(&mut Transaction) -> Result<Option<T>, Error> + Clone,
    ) -> Result<Option<T>, Error> {
        let has_run = &AtomicBool::new(false);
        transact_reading(&self.client, [&entries.start, &self.schema_key], async move |tx| {
            if has_run.swap(true, Relaxed) { Ok(None) } else { query(tx).await }
        })
        .await
    }

    /// Reads a few entries and their rows. Returns `None` if the query needs a snapshot.
    pub(super) fn short_lookup<'a>(
        &'a self,
        index: &'a Arc<RawIndex>,
        span: &'a Span,
    ) -> BoxFuture<'a, Result<Option<ShortLookup>, Error>> {
        if span.skip > 0 {
            return Box::pin(async { Ok(None) });
        }
        Box::pin(self.read_once(span, async move |tx| self.short_lookup_in(tx, index, span).await))
    }

    async fn short_lookup_in(
        &self,
        tx: &mut Transaction,
        index: &Arc<RawIndex>,
        span: &Span,
    ) -> Result<Option<ShortLookup>, Error> {
        let wanted = span.limit.min(SHORT_ENTRIES_MAX);
        let entries = tx.scan(span.options().limit(wanted)).await?;
        let is_complete = (entries.len() as u64) < wanted;
        if !is_complete && wanted < span.limit {
            return Ok(None);
        }

        let targets = entries.iter().map(|entry| self.target(entry));
        let keys: Vec<_> = targets.chain([self.schema_key.clone()]).collect();
        let rows = match tx.batch_get(keys).await {
            Err(error) if is_too_large(&error) => return Ok(None),
            rows => rows?,
        };
        self.check_finished(&mut Source::Transaction(tx), index).await?;

        let found = entries.into_iter().zip(rows);
        let rows = found.filter_map(|(entry, row)| Some((entry.key, row?))).collect();
        Ok(Some(ShortLookup { rows, is_complete, limit: span.limit }))
    }

    /// Like [`RawTable::page`], if a short lookup suffices.
    async fn short_rows(
        &self,
        index: &Arc<RawIndex>,
        selection: &Span,
        span: &Span,
    ) -> Result<Option<Vec<(Bytes, Row)>>, Error> {
        let Some(lookup) = self.short_lookup(index, span).await? else { return Ok(None) };
        Ok(lookup.select(|entry_key, row| {
            let is_found = self.entries_of(index, &row)?.is_found_at(selection, &entry_key);
            Ok(is_found.then_some((entry_key, row)))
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
        index: &Arc<RawIndex>,
        span: &Span,
    ) -> Result<Version, Error> {
        let version = self.snapshot_version(span.start.clone()).await?;
        self.check_finished(&mut Source::Snapshot(&self.client, version), index).await?;
        Ok(version)
    }

    /// Returns a version at which the rows or the index entries in `span` can be read.
    async fn query_version(&self, has_index: bool, span: &Span) -> Result<Version, Error> {
        self.snapshot_version(if has_index { span.start.clone() } else { self.rows.range().0 })
            .await
    }

    /// Streams the rows in `span` at one version, which is the latest unless `at` is given. With an
    /// index, `span` selects index entries, and the rows that they point to are streamed.
    pub(super) fn stream(
        self: Arc<Self>,
        index: Option<Arc<RawIndex>>,
        span: Span,
        at: Option<Version>,
    ) -> BoxStream<'static, Result<Row, Error>> {
        if span.skip > 0 {
            let start = async move {
                let version = match at {
                    Some(at) => at,
                    None => self.query_version(index.is_some(), &span).await?,
                };
                let mut source = Source::Snapshot(&self.client, version);
                let rest = self.skip_in(&mut source, index.as_ref(), span).await?;
                Ok::<_, Error>(self.stream(index, rest, Some(version)))
            };
            return start.try_flatten_stream().boxed();
        }

        let Some(index) = index else {
            let options = match at {
                Some(at) => span.options().level(ReadLevel::Snapshot(at)),
                None => span.options(),
            };
            return self.client.scan(options).boxed();
        };
        let start = async move {
            let version = match at {
                Some(at) => self
                    .check_finished(&mut Source::Snapshot(&self.client, at), &index)
                    .await
                    .map(|_| at)?,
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
            let mut source = self.source(tx, index.as_ref(), &span).await?;
            let span = self.skip_in(&mut source, index.as_ref(), span).await?;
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

            let mut source = self.source(None, index.as_ref(), &span).await?;
            let span = self.skip_in(&mut source, index.as_ref(), span).await?;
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
            let Some(index) = index else {
                return self.source(tx, None, &span).await?.count(span.options()).await;
            };
            if let Some(tx) = tx {
                self.check_namespace(tx)?;
                return self.count_found(Source::Transaction(tx), &index, span).await;
            }

            let short = Span { limit: span.limit.min(SHORT_ENTRIES_MAX), ..span.clone() };
            let counted = self.read_once(&span, async |tx| {
                let count =
                    self.count_found(Source::Transaction(tx), &index, short.clone()).await?;
                Ok((count < short.limit || short.limit == span.limit).then_some(count))
            });
            if let Some(count) = counted.await? {
                return Ok(count);
            }

            let version = self.snapshot_version(span.start.clone()).await?;
            self.count_found(Source::Snapshot(&self.client, version), &index, span).await
        })
    }

    /// Counts the rows that some entries find. It reads those rows only if entries may be stale.
    fn count_found<'a>(
        self: &'a Arc<Self>,
        mut source: Source<'a>,
        index: &'a Arc<RawIndex>,
        span: Span,
    ) -> BoxFuture<'a, Result<u64, Error>> {
        Box::pin(async move {
            if self.check_finished(&mut source, index).await? {
                return source.count_rows(span).await;
            }
            Lookup::new(Arc::clone(self), Arc::clone(index), span).count(&mut source).await
        })
    }

    /// Fails if a span that has only an end selects a `None`. Otherwise it narrows the span, so
    /// that it selects no later one either.
    pub(super) fn spare_none<'a>(
        &'a self,
        tx: Option<&'a mut Transaction>,
        index: Option<&'a Arc<RawIndex>>,
        span: &'a mut Span,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let prefix = index.map_or(&self.rows, |index| &index.entries);
            let (first, last) = prefix.range();
            let nones = Span::prefix(&prefix.with(None::<()>));
            if span.start != first || span.end == last || span.end <= nones.end {
                return Ok(());
            }

            let mut source = tx.map_or(Source::Latest(&self.client), Source::Transaction);
            if source.is_vacant(nones.options()).await? {
                span.start = nones.end;
                return Ok(());
            }
            let place =
                index.map_or("its key".into(), |index| format!("the index `{}`", index.name));
            let why = format!(
                "the range has no start, so it would also delete the rows of the table `{}` that \
                 have `None` in {place}; start it at the lowest `Some` value, or at `None` to \
                 delete those too",
                self.name
            );
            Err(Error::new(ErrorKind::Invalid, why))
        })
    }

    /// Returns the state in which a query reads. Fails if it uses an index that is not finished
    /// there.
    async fn source<'a>(
        &'a self,
        tx: Option<&'a mut Transaction>,
        index: Option<&Arc<RawIndex>>,
        span: &Span,
    ) -> Result<Source<'a>, Error> {
        let mut source = self.unchecked_source(tx, index.is_some(), span).await?;
        if let Some(index) = index {
            self.check_finished(&mut source, index).await?;
        }
        Ok(source)
    }

    /// Like [`RawTable::source`], for a caller that checks the index itself.
    pub(super) async fn unchecked_source<'a>(
        &'a self,
        tx: Option<&'a mut Transaction>,
        has_index: bool,
        span: &Span,
    ) -> Result<Source<'a>, Error> {
        match tx {
            Some(tx) => self.check_namespace(tx).map(|()| Source::Transaction(tx)),
            // A single scan reads one version by itself.
            None if !has_index && span.skip == 0 => Ok(Source::Latest(&self.client)),
            None => Ok(Source::Snapshot(&self.client, self.query_version(has_index, span).await?)),
        }
    }
}
