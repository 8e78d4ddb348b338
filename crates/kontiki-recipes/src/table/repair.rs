//! Lists and corrects the mismatches of an index, while writers continue. Each correction reads its
//! row again.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt as _;
use kontiki_client::{Transaction, copied};
use kontiki_types::{Error, Row};

use super::apply::Applied;
use super::batch::Batch;
use super::bulk::{Bulk, Job};
use super::change::{Action, Change, Write};
use super::compare::{MismatchKind, RawMismatch};
use super::expiry::Expiry;
use super::layout::{Boxed, RawIndex, RawTable};
use super::pages::Pages;

/// The maximum number of mismatches that a check returns.
const MISMATCHES_MAX: usize = 1000;
pub(super) const FIRST_BATCH_ENTRIES: usize = 256;

/// Corrects mismatches, and counts each corrected entry as a row.
pub(super) struct Repair<'a>(pub(super) &'a RawTable);

impl RawTable {
    async fn all_mismatches<'a>(
        &'a self,
        index: &'a Arc<RawIndex>,
    ) -> Result<Pages<'a, RawMismatch>, Error> {
        let is_exact = self.differing(vec![Arc::clone(index)], Duration::ZERO).await?.is_empty();
        let both = [&index.entries, &self.rows];
        Ok(self.mismatches(index, if is_exact { &[] } else { &both }, Duration::ZERO))
    }

    /// Returns the kind of each mismatch, and the key of its row.
    pub(super) fn check<'a>(
        &'a self,
        index: &'a Arc<RawIndex>,
    ) -> Boxed<'a, Vec<(MismatchKind, Bytes)>> {
        Box::pin(async move {
            let mut pages = self.all_mismatches(index).await?;
            let mut found = Vec::new();
            while found.len() < MISMATCHES_MAX
                && let Some(mut page) = pages.try_next().await?
            {
                page.retain(|it| it.kind != MismatchKind::Invalid || it.entry.key.is_empty());
                // The original keys would keep the buffer of their whole page alive.
                found.extend(page.iter().map(|it| (it.kind, copied(&it.entry.row_key))));
            }
            found.truncate(MISMATCHES_MAX);
            Ok(found)
        })
    }

    pub(super) fn rebuild<'a>(&'a self, index: &'a Arc<RawIndex>) -> Boxed<'a, u64> {
        Box::pin(async move {
            // The rows that the index lacks would otherwise pass for a sign of another function.
            index.is_trusted.store(true, Relaxed);

            let mut bulk = Bulk::new(self, FIRST_BATCH_ENTRIES);
            let ended = bulk.run_pages(&mut Repair(self), self.all_mismatches(index).await?).await;
            bulk.finish(ended, "indexed again")
        })
    }
}

impl Repair<'_> {
    /// Returns what corrects a mismatch, unless a writer has done so.
    fn action(&self, mismatch: &RawMismatch, row: Option<&Row>) -> Result<Option<Action>, Error> {
        let RawMismatch { kind, entry, at } = mismatch;
        if *kind == MismatchKind::Stale {
            let is_valid =
                |row: &Row| row.version > *at && self.0.confirms(&entry.index, row, &entry.key);
            return Ok((!row.is_some_and(is_valid)).then_some(Action::Remove));
        }

        let Some(row) = row else { return Ok(None) };
        let own = self.0.stored_entries([&entry.index], row)?;
        Ok(own.iter().any(|own| own.key == entry.key).then_some(Action::Add))
    }
}

impl Job for Repair<'_> {
    type Item = RawMismatch;

    const SKIPS_BAD_ROWS: bool = true;

    fn row_key(mismatch: &RawMismatch) -> &Bytes {
        &mismatch.entry.row_key
    }

    fn apply<'a>(
        &'a self,
        tx: &'a mut Transaction,
        items: &'a [RawMismatch],
    ) -> Boxed<'a, Applied> {
        Box::pin(async move {
            let keys = items.iter().map(|mismatch| mismatch.entry.row_key.clone()).collect();
            let mut batch = Batch::read(self.0, tx, keys, false).await?;
            for mismatch in items {
                let key = mismatch.entry.row_key.clone();
                let Some(action) = self.action(mismatch, batch.row(&key))? else { continue };
                batch.push(Change {
                    key,
                    write: Write::Nothing,
                    edits: vec![(action, mismatch.entry.clone())],
                    expiry: Expiry::Unchanged,
                    is_complete: true,
                })?;
            }
            let applied = batch.apply(tx).await?;
            Ok(Applied { rows: applied.entries, ..applied })
        })
    }
}
