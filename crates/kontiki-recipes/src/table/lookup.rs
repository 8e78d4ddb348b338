//! Follows the index entries of a query to their rows, and skips the stale ones.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use kontiki_types::{Error, Row};

use super::intersection::Term;
use super::layout::{RawIndex, RawTable, Span};
use super::source::{Fetcher, PAGE_KEYS_MAX, Source};

/// The number of rows after which a lookup forgets those that it has read, and may read them again.
const PLACES_MAX: usize = 256 * 1024;

/// The untyped part of a query. With an index, `span` selects entries, and the query selects the
/// rows that they point to. Otherwise it selects rows.
#[derive(Clone)]
pub(super) struct RawQuery {
    pub(super) table: Arc<RawTable>,
    pub(super) index: Option<Arc<RawIndex>>,
    pub(super) span: Span,
    /// The indexed values that each row must have. A query with an `index` has none.
    pub(super) terms: Vec<Term>,
}

impl RawQuery {
    pub(super) fn uses_index(&self) -> bool {
        self.index.is_some() || !self.terms.is_empty()
    }

    /// Returns the first `wanted` keys in a part of the query's span. Each has a pointer to its row as
    /// its value. Those of a query that uses an index may be stale.
    pub(super) async fn scan(
        &self,
        source: &mut Source<'_>,
        part: &Span,
        wanted: u64,
    ) -> Result<Vec<Row>, Error> {
        if !self.terms.is_empty() {
            return self.table.intersect(source, &self.terms, part.clone(), wanted).await;
        }
        let options = part.options().limit(wanted);
        if self.index.is_some() {
            return source.scan(options).await;
        }

        let mut rows = source.scan(options.keys_only()).await?;
        rows.iter_mut().for_each(|row| row.value = self.table.pointer(&row.key));
        Ok(rows)
    }

    /// Returns the key at which the query finds a row that its scan has pointed to, unless the row
    /// lacks the selected values.
    pub(super) fn found_at(&self, row: &Row) -> Result<Option<Bytes>, Error> {
        let table = &self.table;
        if let Some(index) = &self.index {
            return Ok(table.entries_of(index, row)?.found_at(&self.span));
        }
        for term in &self.terms {
            if !table.entries_of(&term.index, row)?.contains(&table.entry_of(term, &row.key)) {
                return Ok(None);
            }
        }
        Ok(Some(row.key.clone()))
    }
}

/// Follows a range of index entries to their rows.
pub(super) struct Lookup {
    query: RawQuery,
    /// Whether its indexes have no stale entries.
    pub(super) is_exact: bool,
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
    /// Returns `None` for a query that uses no index. Fails if an index may lack rows in the state
    /// that `source` reads.
    pub(super) async fn new(
        query: &RawQuery,
        source: &mut Source<'_>,
    ) -> Result<Option<Self>, Error> {
        if !query.uses_index() {
            return Ok(None);
        }
        let of_terms = query.terms.iter().map(|term| &term.index);
        let indexes: Vec<_> = query.index.iter().chain(of_terms).cloned().collect();
        let record = source.get(vec![query.table.schema_key.clone()]).await?.pop().flatten();
        Ok(Some(Self {
            query: query.clone(),
            is_exact: query.table.check_record(source, record, &indexes).await?,
            span: query.span.clone(),
            entries: VecDeque::new(),
            rows: Fetcher::new(VecDeque::new()),
            places: BTreeMap::new(),
            skipped: 0,
            undecodable: BTreeSet::new(),
        }))
    }

    /// Returns a row with the key of its entry.
    pub(super) async fn next(
        &mut self,
        source: &mut Source<'_>,
    ) -> Result<Option<(Bytes, Row)>, Error> {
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
        let Ok(mut found_at) = self.query.found_at(row) else {
            return self.undecodable.insert(row.key.to_vec());
        };
        let is_found = found_at.take_if(|at| *at == *entry_key).is_some();
        if let Some(place) = self.places.get_mut(&row.key) {
            *place = found_at;
        }
        is_found
    }

    pub(super) async fn collect<T>(
        mut self,
        source: &mut Source<'_>,
        item: impl Fn(Bytes, Row) -> T,
    ) -> Result<Vec<T>, Error> {
        let mut items = Vec::new();
        while let Some((entry, row)) = self.next(source).await? {
            // The first row arrives with the rest of its batch.
            items.reserve(1 + self.rows.read.len());
            items.push(item(entry, row));
        }
        Ok(items)
    }

    async fn scan(&mut self, source: &mut Source<'_>) -> Result<(), Error> {
        let wanted = self.span.limit.saturating_add(self.skipped).min(PAGE_KEYS_MAX as u64);
        let entries = self.query.scan(source, &self.span, wanted).await?;
        self.span.skip_page(&entries, wanted);
        if self.places.len() >= PLACES_MAX {
            self.places.clear();
        }

        let mut unread = VecDeque::new();
        for entry in entries {
            let key = self.query.table.target(&entry);
            if self.span.may_repeat_rows {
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
