//! Inserts or puts any number of rows. The next page is encoded while the previous one commits.
//!
//! After a batch of new rows, the next guesses that its rows and unique values are new too. A wrong
//! guess is logged in full before it fails, so the first one ends the guessing.

use std::iter::Peekable;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use kontiki_client::Transaction;
use kontiki_types::{Error, Row, Version};

use super::apply::Applied;
use super::batch::Batch;
use super::bulk::{BATCH_ITEMS_MAX, BATCH_WEIGHT, Bulk, Job, YIELD_ROWS};
use super::change::NewRow;
use super::expiry::Expiry;
use super::layout::{Boxed, RawTable};
use crate::unknown_fields::{Order, is_same};

/// The application's rows. It must be fused.
pub(super) type Input<'a> = Box<dyn Iterator<Item = Result<NewRow, Error>> + Send + 'a>;

/// What happens to a row that exists with another value.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Existing {
    Refuse,
    Replace,
}

struct Load<'a> {
    table: &'a RawTable,
    existing: Existing,
    /// Whether all rows of the last run were new.
    were_new: AtomicBool,
    has_guessed_wrong: AtomicBool,
}

impl RawTable {
    /// Returns the number of rows that it has written.
    pub(super) fn load<'a>(&'a self, input: Input<'a>, existing: Existing) -> Boxed<'a, u64> {
        Box::pin(async move {
            let [were_new, has_guessed_wrong] = Default::default();
            let mut load = Load { table: self, existing, were_new, has_guessed_wrong };
            let mut bulk = Bulk::new(self, BATCH_ITEMS_MAX);
            let pages = stream::try_unfold(input.peekable(), next_page);
            let ended = bulk.run_pages(&mut load, pages.boxed()).await;
            bulk.finish(ended, if existing == Existing::Refuse { "inserted" } else { "written" })
        })
    }
}

/// Returns a page and the rest. A bad row fails only once the rows before it have been returned.
async fn next_page<Rows: Iterator<Item = Result<NewRow, Error>>>(
    mut input: Peekable<Rows>,
) -> Result<Option<(Vec<NewRow>, Peekable<Rows>)>, Error> {
    let mut page = Vec::new();
    let mut weight = 0;
    while weight < BATCH_WEIGHT
        && let Some(row) = input.next_if(|row| row.is_ok() || page.is_empty()).transpose()?
    {
        weight += row.weight();
        page.push(row);
        if page.len().is_multiple_of(YIELD_ROWS) {
            tokio::task::yield_now().await;
        }
    }
    Ok((!page.is_empty()).then_some((page, input)))
}

impl Load<'_> {
    /// Returns the row that replaces an existing one, or `None` if that has the same value.
    fn replacement(&self, old: &Row, new: &NewRow) -> Result<Option<NewRow>, Error> {
        let table = self.table;
        if self.existing == Existing::Refuse {
            let is_same = is_same(&old.value, &new.value, table.recode, Order::OfFieldsAndLists);
            return if is_same { Ok(None) } else { Err(table.exists(&old.key)) };
        }

        // Taking a reordered list for a set would lose a write here.
        let mut new = new.clone();
        table.keep_unknown(old, &mut new)?;
        Ok((!is_same(&old.value, &new.value, table.recode, Order::OfFields)).then_some(new))
    }
}

impl Job for Load<'_> {
    type Item = NewRow;

    const SKIPS_BAD_ROWS: bool = false;

    fn row_key(row: &NewRow) -> &Bytes {
        &row.key
    }

    fn guesses(&self) -> bool {
        self.were_new.load(Relaxed) && !self.has_guessed_wrong.load(Relaxed)
    }

    fn apply<'a>(&'a self, tx: &'a mut Transaction, rows: &'a [NewRow]) -> Boxed<'a, Applied> {
        Box::pin(async move {
            let keys = rows.iter().map(|row| row.key.clone()).collect();
            let mut batch = Batch::read(self.table, tx, keys, true).await?;
            let are_new = rows.iter().all(|row| batch.row(&row.key).is_none());
            let were_new = self.were_new.swap(are_new, Relaxed);
            self.has_guessed_wrong.fetch_or(were_new && !are_new, Relaxed);

            let mut unchanged = Vec::new();
            for row in rows {
                let new = match batch.row(&row.key) {
                    Some(old) => self.replacement(old, row)?,
                    None => Some(row.clone()),
                };
                if new.is_some() {
                    batch.set(&row.key, new, Expiry::Never)?;
                } else if self.existing == Existing::Replace {
                    unchanged.push(row.key.clone());
                }
            }

            // A put removes the TTL, even if the value stays.
            let expiries = batch.expiries(&unchanged).await?;
            for key in unchanged.iter().filter(|key| expiries.contains_key(*key)) {
                if let Some(stored) = batch.row(key).filter(|row| row.version != Version::ZERO) {
                    batch.set(key, Some(self.table.indexed(stored)?), Expiry::Never)?;
                }
            }
            batch.apply(tx).await
        })
    }
}
