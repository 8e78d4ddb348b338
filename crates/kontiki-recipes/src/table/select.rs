//! Runs a query as bytes: finds its rows, their keys or their number.
//!
//! A query reads rows to verify index entries. For keys and numbers, a long query leaves that out
//! if the index is exact.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryFutureExt as _};
use kontiki_client::toolkit::transact_reading;
use kontiki_client::{Key, Transaction, copied};
use kontiki_types::{Error, Reject, Row, Version};

use super::layout::{Boxed, Span};
use super::lookup::{Lookup, RawQuery};
use super::source::{PAGE_KEYS_MAX, Source};

/// A query of up to this many index entries needs no snapshot.
const FEW_ENTRIES_MAX: u64 = 128;

/// The first index entries of a query, from one state. They may be stale.
pub(super) struct Candidates {
    /// Each entry whose row exists, with that row.
    rows: Vec<(Row, Row)>,
    /// Whether only a write to a raw key can have left a stale entry.
    is_exact: bool,
    /// Whether the query has no further entries.
    is_complete: bool,
    limit: u64,
}

impl Candidates {
    /// Converts the rows that the query finds. Returns `None` if it needs more entries, or meets a
    /// bad row. The caller then uses a [`Lookup`], which handles both.
    pub(super) fn select<T>(
        self,
        found: impl Fn(Row, Row) -> Result<Option<T>, Error>,
    ) -> Option<Vec<T>> {
        let mut items = Vec::with_capacity(self.rows.len());
        for (entry, row) in self.rows {
            items.extend(found(entry, row).ok()?);
        }
        (self.is_complete || items.len() as u64 == self.limit).then_some(items)
    }
}

impl RawQuery {
    /// Returns the prefix of the keys that the query scans.
    pub(super) fn prefix(&self) -> &Key {
        self.index.as_ref().map_or(&self.table.rows, |index| &index.entries)
    }

    pub(super) fn with_span(&self, span: Span) -> Self {
        Self { span, ..self.clone() }
    }

    /// Narrows the query to the rows that another selects. Neither has an `index`.
    pub(super) fn and(&mut self, other: Self) -> Result<(), Error> {
        let place = |query: &Self| query.table.internal(query.table.rows.as_ref());
        let why = if place(self) != place(&other) {
            "`and` is given queries of two tables; take both from the same table or its indexes"
        } else if other.span.skip > 0 || other.span.limit < u64::MAX {
            "the argument of `and` has a `skip` or a `limit`; call them on the result"
        } else {
            self.span.start = other.span.start.max(self.span.start.clone());
            self.span.end = other.span.end.min(self.span.end.clone()).max(self.span.start.clone());
            self.terms.extend(other.terms);
            return Ok(());
        };
        Err(Reject::invalid(why).into())
    }

    /// Returns the latest version at which the query can be read. A single scan needs none, because
    /// it reads one version by itself.
    pub(super) async fn snapshot(&self) -> Result<Option<Version>, Error> {
        if !self.uses_index() && self.span.skip == 0 {
            return Ok(None);
        }
        let starts = self.terms.iter().map(|term| Bytes::from(&term.value));
        let first = starts.fold(self.span.start.clone(), Bytes::min);
        self.table.snapshot_version(first).await.map(Some)
    }

    /// Returns the state in which the query reads.
    pub(super) async fn source<'a>(
        &'a self,
        tx: Option<&'a mut Transaction>,
    ) -> Result<Source<'a>, Error> {
        match tx {
            Some(tx) => self.table.check_namespace(tx).map(|()| Source::Transaction(tx)),
            None => Ok(Source::new(&self.table.client, self.snapshot().await?)),
        }
    }

    /// Returns the part of the query that follows the rows which it skips.
    pub(super) async fn skip(&self, source: &mut Source<'_>) -> Result<Self, Error> {
        let mut rest = self.span.clone();
        while rest.skip > 0 {
            let wanted = rest.skip.min(PAGE_KEYS_MAX as u64);
            let page = self.with_span(Span { limit: wanted, ..rest.clone() }).find(source).await?;
            rest = match page.get(wanted as usize - 1) {
                Some(last) => Span { skip: rest.skip - wanted, ..self.span.rest_after(&last.key) },
                None => Span { start: rest.end.clone(), skip: 0, ..rest },
            };
        }
        Ok(self.with_span(rest))
    }

    /// Returns the entries of the selected rows, in the form of [`RawQuery::scan`].
    async fn find(&self, source: &mut Source<'_>) -> Result<Vec<Row>, Error> {
        match Lookup::new(self, source).await? {
            // The key is copied, because it may share its memory with the values of a whole
            // response.
            Some(lookup) if !lookup.is_exact || self.span.may_repeat_rows => {
                let pointer = |row: &Row| copied(self.table.pointer(&row.key));
                lookup.collect(source, |key, row| Row { key, value: pointer(&row), ..row }).await
            }
            _ => self.scan(source, &self.span, self.span.limit).await,
        }
    }

    /// Returns an entry that points to each row that [`RawQuery::fetch`] would return.
    pub(super) fn entries<'a>(&'a self, tx: Option<&'a mut Transaction>) -> Boxed<'a, Vec<Row>> {
        Box::pin(async move {
            if tx.is_none()
                && let Some(entries) = self.short_entries().await?
            {
                return Ok(entries);
            }
            let mut source = self.source(tx).await?;
            self.skip(&mut source).await?.find(&mut source).await
        })
    }

    /// Returns the rows. If the query uses an index, each comes with the key at which it was found.
    pub(super) fn fetch<'a>(
        &'a self,
        tx: Option<&'a mut Transaction>,
    ) -> Boxed<'a, Vec<(Option<Bytes>, Row)>> {
        Box::pin(async move {
            let mut source = self.source(tx).await?;
            let rest = self.skip(&mut source).await?;
            if let Some(lookup) = Lookup::new(&rest, &mut source).await? {
                return lookup.collect(&mut source, |at, row| (Some(at), row)).await;
            }
            let rows = source.scan(rest.span.options()).await?;
            Ok(rows.into_iter().map(|row| (None, row)).collect())
        })
    }

    /// Streams the rows at one version, which is the latest unless `at` is given.
    pub(super) fn stream(self, at: Option<Version>) -> BoxStream<'static, Result<Row, Error>> {
        let start = async move {
            let at = if at.is_some() { at } else { self.snapshot().await? };
            let client = &self.table.client;
            let mut source = Source::new(client, at);
            let rest = self.skip(&mut source).await?;
            let Some(lookup) = Lookup::new(&rest, &mut source).await? else {
                return Ok(client.scan(source.with_level(rest.span.options())).boxed());
            };

            let state = (client.clone(), lookup);
            let rows = stream::try_unfold(state, move |(client, mut lookup)| async move {
                let row = lookup.next(&mut Source::new(&client, at)).await?;
                Ok::<_, Error>(row.map(|(_, row)| (row, (client, lookup))))
            });
            Ok::<_, Error>(rows.boxed())
        };
        start.try_flatten_stream().boxed()
    }

    /// Returns the number of rows that [`RawQuery::fetch`] would return, if the query skips none.
    pub(super) fn count<'a>(&'a self, tx: Option<&'a mut Transaction>) -> Boxed<'a, u64> {
        Box::pin(async move {
            if tx.is_none()
                && let Some(entries) = self.short_entries().await?
            {
                return Ok(entries.len() as u64);
            }

            let mut source = self.source(tx).await?;
            let found = match Lookup::new(self, &mut source).await? {
                Some(lookup) if !lookup.is_exact => {
                    lookup.collect(&mut source, |_, _| ()).await?.len()
                }
                _ if self.terms.is_empty() => return source.count(self.span.clone()).await,
                _ => self.scan(&mut source, &self.span, self.span.limit).await?.len(),
            };
            Ok(found as u64)
        })
    }

    /// Returns the valid entries of a short query. In an exact index, it decodes only the rows that
    /// are newer than their entries.
    async fn short_entries(&self) -> Result<Option<Vec<Row>>, Error> {
        let Some(candidates) = self.few_candidates().await? else { return Ok(None) };
        let is_exact = candidates.is_exact && !self.span.may_repeat_rows;
        Ok(candidates.select(|entry, row| {
            let is_proven = is_exact && row.version <= entry.version;
            Ok((is_proven || self.found_at(&row)?.as_ref() == Some(&entry.key)).then_some(entry))
        }))
    }

    /// Reads the entries of the query's index and their rows, without decoding any. Returns `None`
    /// if a [`Lookup`] would read less.
    pub(super) fn candidates<'a>(
        &'a self,
        tx: Option<&'a mut Transaction>,
    ) -> Boxed<'a, Option<Candidates>> {
        Box::pin(async move {
            if tx.is_none()
                && let Some(candidates) = self.few_candidates().await?
            {
                return Ok(Some(candidates));
            }
            if self.index.is_none() || self.span.skip > 0 || self.span.may_repeat_rows {
                return Ok(None);
            }
            self.candidates_in(&mut self.source(tx).await?, self.span.limit).await
        })
    }

    /// Reads a few candidates in a transaction, which needs no snapshot. Returns `None` if the query
    /// has more, or if a write has interfered.
    async fn few_candidates(&self) -> Result<Option<Candidates>, Error> {
        let Self { table, index: Some(_), span: span @ Span { skip: 0, .. }, .. } = self else {
            return Ok(None);
        };
        let has_run = &AtomicBool::new(false);
        let read = async move |tx: &mut Transaction| {
            if has_run.swap(true, Relaxed) {
                return Ok(None);
            }
            self.candidates_in(&mut Source::Transaction(tx), span.limit.min(FEW_ENTRIES_MAX)).await
        };
        transact_reading(&table.client, [&span.start, &table.schema_key], read).await
    }

    /// Returns `None` if the query needs more than `wanted` entries.
    async fn candidates_in(
        &self,
        source: &mut Source<'_>,
        wanted: u64,
    ) -> Result<Option<Candidates>, Error> {
        let Self { table, span, .. } = self;
        let entries = source.scan(span.options().limit(wanted)).await?;
        let is_complete = (entries.len() as u64) < wanted;
        if !is_complete && wanted < span.limit {
            return Ok(None);
        }

        let targets = entries.iter().map(|entry| table.target(entry));
        let mut rows = source.get_many(targets.chain([table.schema_key.clone()]).collect()).await?;
        let is_exact =
            table.check_record(source, rows.pop().flatten(), self.index.as_slice()).await?;

        let rows = entries.into_iter().zip(rows).filter_map(|(entry, row)| Some((entry, row?)));
        Ok(Some(Candidates { rows: rows.collect(), is_exact, is_complete, limit: span.limit }))
    }
}
