//! Upgrades a table while its writers continue, as a series of small transactions:
//!
//! ```text
//!   shut out lower versions --> rewrite and index the rows --> delete stale entries --> finish the indexes
//! ```
//!
//! **Invariant:** each page commits together with the position after it. A row is therefore changed at most once for each
//! version, however many upgrades run or are interrupted.

use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::future::BoxFuture;
use kontiki_client::{Key, ScanOptions, Transaction, WriteBatch};
use kontiki_types::{Error, ErrorKind, Reject, Row, key};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::layout::{RawIndex, RawTable};
use super::read::{Fetcher, Source};
use super::schema::{Admitted, Listed, Schema};
use crate::calls::RETRY_AFTER;

/// The maximum number of keys in a page. Pages shrink if they conflict with writers, or exceed a limit of transactions.
const PAGE_KEYS_MAX: u64 = 256;
/// After this many conflicts of a page with one row, that row's writers are asked to pause.
const CONFLICTS_MAX: u32 = 2;
/// An upgrade takes over from another one that has made no progress for this long.
const TAKE_OVER_AFTER: Duration = Duration::from_secs(1);
/// How long an upgrade retries without progress before it returns the error.
const STALL_MAX: Duration = Duration::from_secs(60);

/// Returns the new value of a row.
pub(super) type Change<'a> = &'a (dyn Fn(&Row) -> Result<Bytes, Error> + Sync);

/// The content of `NAME/.upgrade`. It is not part of the schema record, because each change of that conflicts with all writers.
#[derive(Clone, PartialEq, Eq)]
struct Position {
    /// The row or index entry at which the next page starts.
    next: Bytes,
    /// The rows before this key have been changed. It is ahead of `next` if they are visited again for another index.
    changed_until: Bytes,
}

/// The outcome of one transaction.
enum Step {
    /// The upgrade has reached this position, and has rewritten this many more rows.
    Advanced(Position, u64),
    /// Another upgrade has moved the position.
    Overtaken(Position),
    /// The writers of a row were asked to pause.
    PausedWriters,
    Finished,
}

struct Upgrade<'a> {
    table: &'a RawTable,
    version: u32,
    change: Change<'a>,
    /// The position that this call has last read or written.
    seen: Option<Position>,
    page_keys: u64,
    /// The number of consecutive conflicts of pages with one key.
    conflicts: u32,
}

impl RawTable {
    pub(super) fn upgrade<'a>(&'a self, change: Change<'a>) -> BoxFuture<'a, Result<u64, Error>> {
        Box::pin(async move {
            let version = self.version_for("an upgrade")?;
            Upgrade { table: self, version, change, seen: None, page_keys: PAGE_KEYS_MAX, conflicts: 0 }.run().await
        })
    }
}

impl Upgrade<'_> {
    async fn run(mut self) -> Result<u64, Error> {
        let mut rewritten = 0;
        let mut advanced = Instant::now();
        loop {
            match self.attempt().await {
                Ok(Step::Finished) => return Ok(rewritten),
                Ok(Step::PausedWriters) => {}
                Ok(Step::Advanced(position, rows)) => {
                    self.seen = Some(position);
                    self.conflicts = 0;
                    advanced = Instant::now();
                    self.page_keys = (self.page_keys + self.page_keys.div_ceil(4)).min(PAGE_KEYS_MAX);
                    rewritten += rows;
                }
                Ok(Step::Overtaken(position)) => {
                    self.seen = Some(position);
                    self.conflicts = 0;
                    advanced = Instant::now();
                    sleep(TAKE_OVER_AFTER).await;
                }
                // Smaller pages also single out a bad row, and commit those before it.
                Err(_) if self.page_keys > 1 && advanced.elapsed() < STALL_MAX => self.page_keys /= 2,
                Err(error) if !error.is_transient() || advanced.elapsed() >= STALL_MAX => return Err(error),
                Err(error) if error.kind() == ErrorKind::Conflict && self.conflicts < CONFLICTS_MAX => self.conflicts += 1,
                Err(_) => sleep(RETRY_AFTER / 4).await,
            }
        }
    }

    /// Runs a step once. A conflict is returned instead of retried, so that the next page can be smaller.
    fn attempt(&self) -> BoxFuture<'_, Result<Step, Error>> {
        Box::pin(async move {
            let first_run = Mutex::new(Some(()));
            let conflict = || {
                let why = format!("writers keep the upgrade of the table `{}` from committing; call it again", self.table.name);
                Error::new(ErrorKind::Conflict, why)
            };
            let stepped = self.table.client.transact(async |tx| {
                first_run.lock().take().ok_or_else(conflict)?;
                self.step(tx).await
            });
            stepped.await
        })
    }

    async fn step(&self, tx: &mut Transaction) -> Result<Step, Error> {
        let table = self.table;
        let position_key = Bytes::from(format!("{}/.upgrade", self.table.name));
        let stored = tx.batch_get([&table.schema_key[..], &position_key[..]]).await?.pop().flatten();
        let Admitted { mut schema, is_changed } = table.admit(tx, self.version).await?;
        let before = schema.clone();
        let has_begun = schema.min_version == self.version && table.seal().iter().all(|index| schema.listed(index).is_some());
        let step = match stored.map(|row| self.parse(&row)).transpose()? {
            Some(position) if has_begun && self.seen.as_ref() != Some(&position) => Step::Overtaken(position),
            Some(position) if has_begun => self.advance(tx, &mut schema, position).await?,
            None if has_begun && schema.indexes.values().all(|listed| listed.finished) => return Ok(Step::Finished),
            position => Step::Advanced(self.begin(&mut schema, position)?, 0),
        };
        match &step {
            Step::Advanced(position, _) => tx.put(position_key, Key::tuple((&position.next, &position.changed_until))),
            Step::Finished => tx.delete(position_key),
            Step::Overtaken(_) | Step::PausedWriters => {}
        }
        if is_changed || schema != before {
            table.put_schema(tx, &schema);
        }
        Ok(step)
    }

    fn parse(&self, row: &Row) -> Result<Position, Error> {
        let damaged = |_| {
            let name = &self.table.name;
            Reject::invalid(format!("the key `{name}/.upgrade` is damaged; delete it and `{name}/.schema`, and upgrade again"))
        };
        let (next, changed_until) = Key::decode(&row.value).map_err(damaged)?;
        Ok(Position { next, changed_until })
    }

    fn begin(&self, schema: &mut Schema, earlier: Option<Position>) -> Result<Position, Error> {
        if self.seen.is_some() {
            let why = format!(
                "a program without the indexes of version {} has written to the table `{}` during the upgrade; finish its \
                 rollout or rollback, and upgrade again",
                self.version, self.table.name
            );
            return Err(Reject::invalid(why).into());
        }
        let (start, end) = self.table.rows.range();
        let is_new = schema.min_version < self.version;
        let changed_until = if is_new { start.clone() } else { earlier.map_or(end, |earlier| earlier.changed_until) };
        schema.min_version = self.version;
        schema.version = self.version;
        for index in self.table.seal() {
            schema.indexes.entry(index.name.clone()).or_insert(Listed { unique: index.is_unique, finished: false });
        }
        Ok(Position { next: start, changed_until })
    }

    /// Processes the page at a position. The rows come first, and then the indexes in the order of their keys.
    async fn advance(&self, tx: &mut Transaction, schema: &mut Schema, mut position: Position) -> Result<Step, Error> {
        let table = self.table;
        let paused = schema.contended.take();
        let in_rows = position.next.starts_with(table.rows.as_ref());
        let left = table.seal().iter().filter(|index| position.next < index.entries.range().1);
        let index = left.min_by_key(|index| index.entries.clone());
        let (start, end) = match index {
            _ if in_rows => table.rows.range(),
            Some(index) => index.entries.range(),
            None => {
                schema.indexes.values_mut().for_each(|listed| listed.finished = true);
                return Ok(Step::Finished);
            }
        };

        let (page, next) = self.page(start.max(position.next.clone()), end.clone()).await?;
        if let Some(first) = page.first().filter(|_| self.conflicts >= CONFLICTS_MAX) {
            let contended = Some(crc32fast::hash(&if in_rows { first.key.clone() } else { table.target(first) }));
            if contended != paused {
                schema.contended = contended;
                return Ok(Step::PausedWriters);
            }
        }

        if let Some(index) = index {
            self.sweep(tx, index, page).await?;
            return Ok(Step::Advanced(Position { next, ..position }, 0));
        }

        let rewritten = self.rewrite(tx, page, &position.changed_until).await?;
        position.changed_until = position.changed_until.max(next.clone());
        position.next = if next < end { next } else { Bytes::new() };
        Ok(Step::Advanced(position, rewritten))
    }

    /// Returns a page of a range, and the key at which the next one starts. The scan is not part of the transaction, because only
    /// writers of the new version can still insert keys.
    async fn page(&self, start: Bytes, mut end: Bytes) -> Result<(Vec<Row>, Bytes), Error> {
        // A scan over several partitions would cost a log entry in each of them, for every page.
        let client = &self.table.client;
        let internal = |user: &[u8]| key::internal(client.namespace_id(), user);
        if let Some(partition) = client.map().lookup(&internal(&start))
            && !partition.range.contains(&internal(&end))
        {
            end = partition.range.end.slice(key::NAMESPACE_PREFIX_BYTES..);
        }
        let page = client.scan_pages(ScanOptions::range(start, end.clone()).limit(self.page_keys)).try_next().await?;
        let (rows, resume) = page.map(|page| (page.rows, page.resume)).unwrap_or_default();
        Ok((rows, resume.unwrap_or(end)))
    }

    async fn rewrite(&self, tx: &mut Transaction, page: Vec<Row>, changed_until: &Bytes) -> Result<u64, Error> {
        let mut edits = Vec::new();
        let mut rewritten = 0;
        let keys: Vec<_> = page.into_iter().map(|row| row.key).collect();
        for row in tx.batch_get(keys).await?.into_iter().flatten() {
            let value = if row.key < changed_until { row.value.clone() } else { (self.change)(&row)? };
            edits.extend(self.table.edits(&row.key, Some(&row.value), Some(&value))?);
            if value != row.value {
                tx.also(WriteBatch::new().put_keeping_ttl(row.key, value));
                rewritten += 1;
            }
        }
        // Each edit must see those before it, because two rows of the page may have the same unique value.
        for edit in self.table.prepare(tx, edits).await? {
            if self.table.is_needed(tx, &edit).await? {
                self.table.apply(tx, edit);
            }
        }
        Ok(rewritten)
    }

    async fn sweep(&self, tx: &mut Transaction, index: &RawIndex, page: Vec<Row>) -> Result<(), Error> {
        let table = self.table;
        let mut suspects = Vec::new();
        let mut rows = Fetcher::new(page.into_iter().map(|entry| (table.target(&entry), entry)).collect());
        while let Some((entry, row)) = rows.next(&mut Source::Latest(&table.client)).await? {
            if !row.is_some_and(|row| table.confirms(index, &row, &entry.key)) {
                suspects.push([table.target(&entry), entry.key]);
            }
        }
        tx.batch_get(suspects.concat()).await?;
        for [_, entry_key] in suspects {
            if table.owner_in(tx, index, &entry_key).await?.is_none() {
                tx.delete(entry_key);
            }
        }
        Ok(())
    }
}
