//! Passes all rows through an upgrade's function, and writes the entries of its unfinished indexes.

use bytes::Bytes;
use kontiki_client::Transaction;
use kontiki_types::{Error, ErrorKind, Version, key};

use super::stage::Position;
use super::{STALL_MAX, Upgrade};
use crate::table::apply::Applied;
use crate::table::batch::Batch;
use crate::table::bulk::{Bulk, Job, YIELD_ROWS};
use crate::table::change::{Change, Write};
use crate::table::expiry::Expiry;
use crate::table::layout::{Boxed, Span};
use crate::table::record::Schema;

/// A row as a snapshot has it.
pub(super) struct Prepared {
    key: Bytes,
    /// The position after it.
    next: Bytes,
    version: Version,
    /// The writes for that version, unless it is a bad row.
    change: Option<Change>,
}

impl Upgrade<'_> {
    /// Rewrites the rows from a position on. A snapshot has all that need it, because only writers
    /// of the new version can still insert rows.
    pub(super) async fn rewrite(
        &mut self,
        bulk: &mut Bulk<'_>,
        Position { next, changed_until }: Position,
    ) -> Result<(), Error> {
        let table = self.table;
        // Kontiki 0.1.14 moves the position to the indexes after the last row.
        if !next.starts_with(table.rows.as_ref()) {
            return Ok(());
        }

        let (plan, changed_until) = (&self.plan.clone(), &changed_until);
        let unread = vec![Span { start: next, ..Span::prefix(&table.rows) }];
        let pages = table.pages(unread, STALL_MAX, |rows, _| {
            Box::pin(async move {
                let mut page = Vec::with_capacity(rows.len());
                for (at, row) in rows.iter().enumerate() {
                    let change = plan.change(row, changed_until, false).ok();
                    let next = rows.get(at + 1).map(|next| next.key.clone());
                    let next = next.unwrap_or_else(|| key::successor(&row.key));
                    page.push(Prepared {
                        key: row.key.clone(),
                        next,
                        version: row.version,
                        change,
                    });
                    if page.len().is_multiple_of(YIELD_ROWS) {
                        tokio::task::yield_now().await;
                    }
                }
                Ok(page)
            })
        });
        bulk.run_pages(self, pages).await
    }
}

impl Job for Upgrade<'_> {
    type Item = Prepared;

    const SKIPS_BAD_ROWS: bool = false;
    const RUNS_MAX: u32 = 3;

    fn row_key(item: &Prepared) -> &Bytes {
        &item.key
    }

    fn apply<'a>(&'a self, tx: &'a mut Transaction, items: &'a [Prepared]) -> Boxed<'a, Applied> {
        Box::pin(async move {
            let Position { changed_until, .. } = self.step(tx, |it| it.contended = None).await?;
            let keys: Vec<_> = items.iter().map(|item| item.key.clone()).collect();
            let mut batch = Batch::read(self.table, tx, keys.clone(), true).await?;
            let expiries = batch.expiries(&keys).await?;

            for Prepared { key, version, change, .. } in items {
                let Some(row) = batch.row(key) else { continue };
                let mut change = match change {
                    Some(change) if row.version == *version => change.clone(),
                    _ => self.plan.change(row, &changed_until, false)?,
                };
                match (expiries.get(key), &mut change.write) {
                    // Entries that were written during the rollout have no TTL yet.
                    (Some(Expiry::After(left)), _) => change.expiry = Expiry::After(*left),
                    // A put that keeps a TTL would make every replica read the row.
                    (None, Write::Put(_, expiry)) => *expiry = Expiry::Never,
                    _ => {}
                }
                batch.push(change)?;
            }

            let next = items[items.len() - 1].next.clone();
            let position = Position { changed_until: changed_until.max(next.clone()), next };
            tx.put(&self.table.position_key, position.encode());
            batch.apply(tx).await
        })
    }

    fn committed(&mut self, version: Version) {
        self.seen = version;
    }

    /// Asks the writers of a row to pause if they keep it from committing. The next attempt begins
    /// at that row.
    fn recover<'a>(&'a mut self, item: &'a Prepared, error: Error) -> Boxed<'a, u64> {
        Box::pin(async move {
            if error.kind() == ErrorKind::Conflict {
                let pause =
                    |schema: &mut Schema| schema.contended = Some(crc32fast::hash(&item.key));
                self.table.client.transact(async |tx| self.step(tx, pause).await).await?;
            }
            Err(error)
        })
    }
}
