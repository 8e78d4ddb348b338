//! Notices that this handle computes an index differently from the program that has built it.
//!
//! A handle compares some rows with their entries before it trusts an index. It samples both ends
//! of the table, and both ends of the index, where a renumbered enum shows. Only an upgrade
//! compares all rows.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use kontiki_client::toolkit::unnoticed_by_transactions;
use kontiki_types::{Error, Row, Version};

use super::layout::{Boxed, RawIndex, RawTable, Span};
use super::record::Schema;
use super::source::Source;

/// The number of keys that are sampled at each end, and of the entries that are checked for a row.
const SAMPLE_KEYS: usize = 16;

impl RawTable {
    /// Returns whether a stored record calls an index finished, and means the same index as this
    /// handle. A handle of the record's version samples once, and any other for each new record.
    pub(super) async fn is_finished_in(
        &self,
        record: &Row,
        index: &Arc<RawIndex>,
    ) -> Result<bool, Error> {
        // A transaction's own writes have no version yet.
        if record.version != Version::ZERO && index.finished_in.load(Relaxed) == record.version.0 {
            return Ok(true);
        }

        let schema = self.parse_schema(record)?;
        let is_own_version = self.version()? == schema.version;
        let is_trusted = is_own_version && index.is_trusted.load(Relaxed);
        let is_finished = schema.is_finished(index)
            && (is_trusted || self.agrees_with_sample(index, &schema).await?);

        index.is_trusted.store(is_finished && is_own_version, Relaxed);
        if is_finished {
            index.finished_in.store(record.version.0, Relaxed);
        }
        Ok(is_finished)
    }

    /// Returns whether the sampled rows have the entries that this handle computes. An unfinished
    /// index may lack rows, so only the entries that it has are judged.
    pub(super) fn agrees_with_sample<'a>(
        &'a self,
        index: &'a Arc<RawIndex>,
        schema: &'a Schema,
    ) -> Boxed<'a, bool> {
        Box::pin(unnoticed_by_transactions(async move {
            // A snapshot is dear in a split table, so it only confirms a difference.
            if self.compare_sample(index, schema, Source::Latest(&self.client)).await? {
                return Ok(true);
            }
            let version = self.snapshot_version(Bytes::from(&index.entries)).await?;
            self.compare_sample(index, schema, Source::Snapshot(&self.client, version)).await
        }))
    }

    async fn compare_sample(
        &self,
        index: &Arc<RawIndex>,
        schema: &Schema,
        mut source: Source<'_>,
    ) -> Result<bool, Error> {
        let entries = self.both_ends(Span::prefix(&index.entries), &source).await?;
        let targets = source.get_many(entries.iter().map(|it| self.target(it)).collect()).await?;

        // An entry that is no older than its row was computed from the row's present value.
        let mut contradicted = BTreeSet::new();
        for (entry, row) in entries.iter().zip(&targets) {
            let row = row.as_ref().filter(|row| row.version <= entry.version);
            let row = row.filter(|row| !self.confirms(index, row, &entry.key));
            contradicted.extend(row.map(|row| row.key.clone()));
        }
        // Within one version, an index without any entry is no sign of another function.
        if !schema.is_finished(index) || (entries.is_empty() && self.version()? == schema.version) {
            return Ok(contradicted.is_empty());
        }

        // A row that this version cannot index says nothing about its function.
        let rows = self.both_ends(Span::prefix(&self.rows), &source).await?;
        let mut expected = Vec::new();
        for row in rows.iter().chain(targets.iter().flatten()) {
            let entries = self.stored_entries([index], row).unwrap_or_default();
            expected.extend(entries.into_iter().take(SAMPLE_KEYS));
        }

        // A row with a TTL may merely have outlasted its entries.
        for (entry, _) in self.missing_entries(&mut source, expected).await? {
            let row_key = &entry.row_key;
            if contradicted.contains(row_key) || self.outlasts(row_key, Duration::MAX).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn both_ends(&self, span: Span, source: &Source<'_>) -> Result<Vec<Row>, Error> {
        let scans = [false, true].map(|reverse| {
            let end = Span { reverse, limit: SAMPLE_KEYS as u64, ..span.clone() };
            self.client.scan(source.with_level(end.options())).fetch()
        });
        Ok(try_join_all(scans).await?.concat())
    }
}
