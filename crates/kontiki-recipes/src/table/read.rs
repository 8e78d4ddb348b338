//! Reads single rows as bytes, by key or through a unique index.

use std::slice;
use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt as _;
use kontiki_client::toolkit::transact_reading;
use kontiki_client::{ScanOptions, Transaction};
use kontiki_types::{Error, ErrorKind, Row, Version, key};

use super::layout::{Boxed, RawIndex, RawTable, Span};
use super::record::Mark;
use super::source::{Source, is_too_large};

impl RawTable {
    pub(super) fn latest(&self) -> Source<'_> {
        Source::Latest(&self.client)
    }

    pub(super) fn get<'a>(
        &'a self,
        tx: Option<&'a mut Transaction>,
        key: Bytes,
    ) -> Boxed<'a, Option<Row>> {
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
    ) -> Boxed<'a, Vec<Option<Row>>> {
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
            source.get_many(keys).await
        })
    }

    /// Returns the row that an entry points to, unless the entry is absent or stale.
    pub(super) fn owner_in<'a>(
        &'a self,
        tx: &'a mut Transaction,
        index: &'a RawIndex,
        entry_key: &'a Bytes,
    ) -> Boxed<'a, Option<Row>> {
        Box::pin(async move {
            let Some(entry) = tx.get(entry_key).await? else { return Ok(None) };
            let row = tx.get(self.target(&entry)).await?;
            Ok(row.filter(|row| self.confirms(index, row, entry_key)))
        })
    }

    /// Fails if an index may lack rows in the state that `source` reads, which has this record.
    /// Returns whether they also have no stale entries there.
    pub(super) async fn check_record(
        &self,
        source: &mut Source<'_>,
        record: Option<Row>,
        indexes: &[Arc<RawIndex>],
    ) -> Result<bool, Error> {
        for index in indexes {
            let is_finished = match &record {
                Some(record) => self.is_finished_in(record, index).await?,
                // A transaction need not depend on the range, because a concurrent first put
                // conflicts on the record.
                None => source.is_vacant(Span::prefix(&self.rows).options()).await?,
            };
            if !is_finished {
                return Err(self.unfinished(index));
            }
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
    ) -> Boxed<'a, Option<Row>> {
        Box::pin(async move {
            self.check_namespace(tx)?;
            let record = tx.batch_get([entry_key, &self.schema_key]).await?.pop().flatten();
            self.check_record(&mut Source::Transaction(tx), record, slice::from_ref(index)).await?;
            self.owner_in(tx, index, entry_key).await
        })
    }

    /// Like [`RawTable::look_up_in`], but in a transaction of its own.
    pub(super) fn owner<'a>(
        &'a self,
        index: &'a Arc<RawIndex>,
        entry_key: &'a Bytes,
    ) -> Boxed<'a, Option<Row>> {
        Box::pin(async move {
            let look_up = async |tx: &mut Transaction| self.look_up_in(tx, index, entry_key).await;
            transact_reading(&self.client, [entry_key, &self.schema_key], look_up).await
        })
    }

    /// Returns a version that includes all acknowledged writes to the rows, and to the index
    /// entries from `first_entry` on. A version taken from the index alone is not enough, because a
    /// row can change while its index entries stay the same.
    pub(super) async fn snapshot_version(&self, first_entry: Bytes) -> Result<Version, Error> {
        let end = if self.version()? > 0 {
            key::successor(&self.schema_key)
        } else {
            self.rows.range().1
        };
        let both = ScanOptions::range(first_entry, end).keys_only().limit(1);
        let page = self.client.scan_pages(both).try_next().await?;
        let missing = || Error::new(ErrorKind::Internal, "a scan has returned no page");
        page.map(|page| page.version).ok_or_else(missing)
    }

    /// Returns a version that includes all acknowledged writes to the rows.
    pub(super) fn current_version(&self) -> Boxed<'_, Version> {
        Box::pin(self.snapshot_version(self.rows.range().0))
    }
}
