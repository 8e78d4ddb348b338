//! Finds the rows that have several indexed values at once, at a cost that follows the rarest.
//!
//! The entries of one value form a *posting list*, in the order of their rows' keys. Each round
//! reads one page of every list from the same key on. The page that reaches farthest is the
//! sparsest, so its rows are looked up in the other lists, and the next round begins after it.
//!
//! **Invariant:** a round passes at least a page of every list, or ends the search. There are
//! therefore no more rounds than the shortest list has pages.

use std::sync::Arc;

use bytes::Bytes;
use kontiki_client::{Key, ScanOptions};
use kontiki_types::{Error, Row, limits};

use super::layout::{RawIndex, RawTable, Span};
use super::source::{PAGE_KEYS_MAX, Source};

/// The size of the first round's pages. It quadruples with each round.
const PAGE_KEYS_MIN: u64 = 32;

/// One value of one index.
#[derive(Clone)]
pub(super) struct Term {
    pub(super) index: Arc<RawIndex>,
    /// The prefix of the index's entries, followed by the value.
    pub(super) value: Key,
}

impl RawTable {
    /// Returns the key of the entry that a row has if it has the value. Like [`RawTable::target`],
    /// it is truncated to the size limit.
    pub(super) fn entry_of(&self, term: &Term, row_key: &Bytes) -> Bytes {
        let suffix = if term.index.is_unique { Bytes::new() } else { self.pointer(row_key) };
        let mut entry = [term.value.as_ref(), &suffix].concat();
        entry.truncate(limits::KEY_BYTES_MAX);
        entry.into()
    }

    /// Returns the first `wanted` keys in a span of rows that have an entry for every term. Each
    /// comes as an entry that points to its own key.
    pub(super) async fn intersect(
        &self,
        source: &mut Source<'_>,
        terms: &[Term],
        mut unread: Span,
        wanted: u64,
    ) -> Result<Vec<Row>, Error> {
        let mut found = Vec::new();
        let mut page_keys = PAGE_KEYS_MIN;
        while (found.len() as u64) < wanted && !unread.is_empty() {
            let (sparsest, mut rows) =
                self.sparsest_page(source, terms, &unread, page_keys).await?;
            unread.skip_page(&rows, page_keys);

            for term in terms.iter().filter(|term| term.value != sparsest.value) {
                let keys = rows.iter().map(|row| self.entry_of(term, &row.key)).collect();
                let mut entries = source.get_many(keys).await?.into_iter();
                rows.retain(|row| entries.next().flatten().is_some_and(|it| it.value == row.value));
            }
            found.extend(rows);
            page_keys = (4 * page_keys).min(PAGE_KEYS_MAX as u64);
        }
        found.truncate(wanted as usize);
        Ok(found)
    }

    /// Returns the page that reaches farthest, with its term. That is the last page of a list, if
    /// there is one.
    async fn sparsest_page<'t>(
        &self,
        source: &mut Source<'_>,
        terms: &'t [Term],
        unread: &Span,
        page_keys: u64,
    ) -> Result<(&'t Term, Vec<Row>), Error> {
        let mut sparsest = (&terms[0], Vec::<Row>::new());
        for term in terms {
            let page = self.postings(source, term, unread, page_keys).await?;
            let Some(last) = page.get(page_keys as usize - 1) else { return Ok((term, page)) };
            if sparsest.1.last().is_none_or(|other| (last.key > other.key) != unread.reverse) {
                sparsest = (term, page);
            }
        }
        Ok(sparsest)
    }

    /// Reads a page of a posting list.
    async fn postings(
        &self,
        source: &mut Source<'_>,
        term: &Term,
        rows: &Span,
        page_keys: u64,
    ) -> Result<Vec<Row>, Error> {
        if term.index.is_unique {
            let entries = source.scan(ScanOptions::under(&term.value).limit(1)).await?;
            let postings = entries.into_iter().map(|it| Row { key: self.target(&it), ..it });
            return Ok(postings.filter(|posting| rows.contains(&posting.key)).collect());
        }

        let [start, end] = [&rows.start, &rows.end].map(|bound| self.entry_of(term, bound));
        let entries = source.scan(Span { start, end, limit: page_keys, ..rows.clone() }.options());
        let posting = |entry: Row| {
            // The pointer is taken from the key, so that a damaged value cannot disturb the order.
            let value = entry.key.slice(term.value.as_ref().len()..);
            Row { key: self.row_key(&value), value, ..entry }
        };
        Ok(entries.await?.into_iter().map(posting).collect())
    }
}
