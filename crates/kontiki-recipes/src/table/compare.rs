//! Compares indexes with the rows, at a snapshot. It writes nothing.
//!
//! Checksums tell which indexes differ, by scans alone. Only the entries of those are looked up.

use std::future::ready;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt as _;
use kontiki_client::Key;
use kontiki_types::{Error, Row, Version};

use super::change::Entry;
use super::layout::{RawIndex, RawTable, Span};
use super::pages::Pages;
use super::source::{Fetcher, Source};

/// A row with less of its TTL left may have outlasted its entries.
const LAST_MOMENTS: Duration = Duration::from_secs(2);

/// The way in which an index differs from the rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MismatchKind {
    /// A row lacks its index entry, so lookups do not find it.
    Missing,
    /// An index entry points to a row that is absent or has another value. Lookups ignore the
    /// entry.
    Stale,
    /// Another row holds this row's value in a unique index.
    Duplicate,
    /// A row does not decode, or its index value is too long for a key.
    Invalid,
}

/// Like `Mismatch`, but with the stored keys.
pub(super) struct RawMismatch {
    pub(super) kind: MismatchKind,
    /// An invalid row is reported once with an empty key here, and once for each stored entry.
    pub(super) entry: Entry,
    /// The version at which it was found.
    pub(super) at: Version,
}

pub(super) fn hash(key: &[u8], value: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    (key, value).hash(&mut hasher);
    hasher.finish()
}

impl RawTable {
    /// Returns those indexes whose entries do not add up to the same checksum as the rows.
    pub(super) async fn differing(
        &self,
        mut indexes: Vec<Arc<RawIndex>>,
        patience: Duration,
    ) -> Result<Vec<Arc<RawIndex>>, Error> {
        let mut spans: Vec<_> = indexes.iter().map(|index| Span::prefix(&index.entries)).collect();
        spans.extend((!indexes.is_empty()).then(|| Span::prefix(&self.rows)));
        let mut pages = self.pages(spans, patience, |page, _| Box::pin(ready(Ok(page))));

        // The sum of an index is `None` once a row has no value for it.
        let mut sums = vec![Some(0_u64); indexes.len()];
        while let Some(page) = pages.try_next().await? {
            for Row { key, value, .. } in &page {
                let of_index = |index: &Arc<RawIndex>| key.starts_with(index.entries.as_ref());
                if let Some(at) = indexes.iter().position(of_index) {
                    sums[at] = sums[at].map(|sum| sum.wrapping_sub(hash(key, value)));
                    continue;
                }

                let Ok(value) = self.decode(key, value) else { return Ok(indexes) };
                let pointer = self.pointer(key);
                for (index, sum) in indexes.iter().zip(&mut sums) {
                    let entries = self.entries([index], key, value.as_ref()).ok();
                    *sum = sum.zip(entries).map(|(sum, entries)| {
                        entries
                            .iter()
                            .fold(sum, |sum, it| sum.wrapping_add(hash(&it.key, &pointer)))
                    });
                }
            }
        }

        let mut sums = sums.into_iter();
        indexes.retain(|_| sums.next().flatten() != Some(0));
        Ok(indexes)
    }

    /// Returns the mismatches among the keys below some prefixes: that of the index, or of the rows.
    pub(super) fn mismatches<'a>(
        &'a self,
        index: &'a Arc<RawIndex>,
        prefixes: &[&Key],
        patience: Duration,
    ) -> Pages<'a, RawMismatch> {
        let spans = prefixes.iter().map(|prefix| Span::prefix(prefix)).collect();
        self.pages(spans, patience, move |page, at| {
            if page.first().is_some_and(|it| it.key.starts_with(self.rows.as_ref())) {
                Box::pin(self.of_rows(index, page, at))
            } else {
                Box::pin(self.of_entries(index, page, at))
            }
        })
    }

    async fn of_entries(
        &self,
        index: &Arc<RawIndex>,
        entries: Vec<Row>,
        at: Version,
    ) -> Result<Vec<RawMismatch>, Error> {
        let mut source = Source::Snapshot(&self.client, at);
        let mut rows = Fetcher::new(entries.into_iter().map(|it| (self.target(&it), it)).collect());
        let is_expiring = self.is_expiring().await?;
        let mut found = Vec::new();
        while let Some((stored, row)) = rows.next(&mut source).await? {
            let kind = match row.as_ref().map(|row| self.entries_of(index, row)) {
                Some(Ok(own)) if own.contains(&stored.key) => continue,
                Some(Err(_)) => MismatchKind::Invalid,
                // An entry with a TTL may expire a moment after its row.
                None if is_expiring && !self.outlasts(&stored.key, Duration::MAX).await? => {
                    continue;
                }
                _ => MismatchKind::Stale,
            };
            let row_key = self.target(&stored);
            let entry = Entry { index: Arc::clone(index), row_key, key: stored.key };
            found.push(RawMismatch { kind, entry, at });
        }
        Ok(found)
    }

    async fn of_rows(
        &self,
        index: &Arc<RawIndex>,
        rows: Vec<Row>,
        at: Version,
    ) -> Result<Vec<RawMismatch>, Error> {
        let mut found = Vec::new();
        let mut expected = Vec::new();
        for row in rows {
            if let Ok(entries) = self.stored_entries([index], &row) {
                expected.extend(entries);
            } else {
                let entry = Entry { index: Arc::clone(index), row_key: row.key, key: Bytes::new() };
                found.push(RawMismatch { kind: MismatchKind::Invalid, entry, at });
            }
        }

        let is_expiring = self.is_expiring().await?;
        let mut source = Source::Snapshot(&self.client, at);
        for (entry, owner) in self.missing_entries(&mut source, expected).await? {
            if !is_expiring || self.outlasts(&entry.row_key, LAST_MOMENTS).await? {
                let kind = owner.map_or(MismatchKind::Missing, |_| MismatchKind::Duplicate);
                found.push(RawMismatch { kind, entry, at });
            }
        }
        Ok(found)
    }

    async fn is_expiring(&self) -> Result<bool, Error> {
        let record = self.client.get(&self.schema_key).await?;
        Ok(record.is_some_and(|row| self.parse_schema(&row).is_ok_and(|schema| schema.expiring)))
    }
}
