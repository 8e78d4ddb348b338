//! Puts back the rows that a query selected at an earlier version, through the indexes, while
//! writers continue.
//!
//! **Invariant:** each row is written like a put, so a unique value never gets a second owner.

use std::sync::Arc;

use futures::future::{BoxFuture, join_all};
use futures::{FutureExt as _, StreamExt as _};
use kontiki_client::Transaction;
use kontiki_types::{Error, ErrorKind, ReadLevel, Reject, Row, Version, key};
use parking_lot::Mutex;

use super::entries::UniqueViolation;
use super::expiry::Expiry;
use super::layout::{RawIndex, RawTable, Span};
use super::witness::is_position;
use super::write::Unknown;

/// The maximum number of rows that are compared and written concurrently.
const CONCURRENT_ROWS_MAX: usize = 64;
/// The maximum number of rows that are tried again together, because other rows held their unique
/// values.
const BLOCKED_ROWS_MAX: usize = 256;

/// Fails if the table's type cannot read a row.
pub(super) type Check<'a> = &'a (dyn Fn(&Row) -> Result<(), Error> + Sync);

struct Reversion<'a> {
    table: &'a RawTable,
    version: Version,
    check: Check<'a>,
    written: u64,
    blocked: Vec<Row>,
    /// The number of rows that were left as they are, and the error for the first.
    failed: Option<(u64, Error)>,
}

impl RawTable {
    /// Returns the number of rows that it has written.
    pub(super) fn revert(
        self: Arc<Self>,
        index: Option<Arc<RawIndex>>,
        span: Span,
        version: Version,
        check: Check<'_>,
    ) -> BoxFuture<'_, Result<u64, Error>> {
        Box::pin(async move {
            self.check_not_upgraded_since(version).await?;

            let mut reversion = Reversion {
                table: &self,
                version,
                check,
                written: 0,
                blocked: Vec::new(),
                failed: None,
            };
            let mut pages =
                Arc::clone(&self).stream(index, span, Some(version)).chunks(CONCURRENT_ROWS_MAX);
            while let Some(page) = pages.next().await {
                let page = page.into_iter().collect::<Result<_, _>>()?;
                reversion.page(page).await?;
            }
            reversion.retry_blocked().await?;

            let Some((count, first)) = reversion.failed else { return Ok(reversion.written) };
            let why =
                format!("{first} (rows reverted: {}, not reverted: {count})", reversion.written);
            Err(match UniqueViolation::of(&first) {
                Some(violation) => Error::with_source(first.kind(), why, violation.clone()),
                None => Error::new(first.kind(), why),
            })
        })
    }

    /// No later upgrade would visit the rows that come back in their older form.
    async fn check_not_upgraded_since(&self, version: Version) -> Result<(), Error> {
        let min_version = |row: Option<Row>| {
            row.map_or(Ok(0), |row| self.parse_schema(&row).map(|schema| schema.min_version))
        };
        let then = min_version(
            self.client
                .get_with(self.schema_key.clone(), ReadLevel::Snapshot(version))
                .await?
                .value,
        )?;
        let now = min_version(self.client.get(self.schema_key.clone()).await?)?;

        // An upgrade raises the version when it starts.
        let position =
            self.client.get_with(&self.position_key, ReadLevel::Snapshot(version)).await?;
        if now <= then && position.value.filter(is_position).is_none() {
            return Ok(());
        }

        let why = format!(
            "the table `{}` was upgraded to version {now} during or after {version}, so its rows \
             of that time are outdated; revert to a later version, or import them with \
             `kontiki import --force` and upgrade to a higher version",
            self.name
        );
        Err(Reject::invalid(why).into())
    }
}

impl Reversion<'_> {
    async fn page(&mut self, mut rows: Vec<Row>) -> Result<(), Error> {
        let keys = rows.iter().map(|row| row.key.clone()).collect();
        let mut current = self.table.get_many(None, keys).await?.into_iter();
        rows.retain(|row| {
            current.next().flatten().is_none_or(|current| current.value != row.value)
        });

        let writes: Vec<_> = rows.iter().map(|row| self.write(row).boxed()).collect();
        let results = join_all(writes).await;
        for (row, result) in rows.into_iter().zip(results) {
            match result {
                Ok(is_written) => self.written += u64::from(is_written),
                Err(error)
                    if UniqueViolation::of(&error).is_some()
                        && self.blocked.len() < BLOCKED_ROWS_MAX =>
                {
                    self.blocked.push(row);
                }
                Err(error)
                    if matches!(
                        error.kind(),
                        ErrorKind::ConditionFailed | ErrorKind::Undecodable
                    ) =>
                {
                    self.fail(error)
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns `false` for a row that had a TTL and is gone, because it may have expired.
    async fn write(&self, row: &Row) -> Result<bool, Error> {
        (self.check)(row)?;
        let table = self.table;
        let had_ttl = !table
            .client
            .lifetimes(row.key.clone(), key::successor(&row.key), self.version)
            .await?
            .is_empty();

        let written = table.client.transact(async |tx| {
            if had_ttl && tx.get(row.key.clone()).await?.is_none() {
                return Ok(false);
            }
            let expiry = if had_ttl { Expiry::Unchanged } else { Expiry::Never };
            table
                .replace_in(tx, &row.key, Some(row.value.clone()), expiry, Unknown::Discard)
                .await
                .map(|_| true)
        });
        written.await
    }

    /// Writes the blocked rows in one transaction, because they may hold each other's values. Those
    /// that other rows block drop out.
    async fn retry_blocked(&mut self) -> Result<(), Error> {
        while !self.blocked.is_empty() {
            let duplicates = Mutex::new(Vec::new());
            let written = self
                .table
                .client
                .transact(async |tx| self.write_blocked(tx, &duplicates).await)
                .await;
            match written {
                Ok(()) => self.written += std::mem::take(&mut self.blocked).len() as u64,
                Err(error) if UniqueViolation::of(&error).is_some() => {
                    for (removed, (position, error)) in
                        duplicates.into_inner().into_iter().enumerate()
                    {
                        self.blocked.remove(position - removed);
                        self.fail(error);
                    }
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Fails if there are duplicates, and lists them with their positions.
    async fn write_blocked(
        &self,
        tx: &mut Transaction,
        duplicates: &Mutex<Vec<(usize, Error)>>,
    ) -> Result<(), Error> {
        for row in &self.blocked {
            self.table.replace_in(tx, &row.key, None, Expiry::Never, Unknown::Discard).await?;
        }

        let mut found = Vec::new();
        for (position, row) in self.blocked.iter().enumerate() {
            match self
                .table
                .replace_in(tx, &row.key, Some(row.value.clone()), Expiry::Never, Unknown::Discard)
                .await
            {
                Err(error) if UniqueViolation::of(&error).is_some() => {
                    found.push((position, error))
                }
                written => written.map(drop)?,
            }
        }

        let first = found.first().map(|(_, error)| error.clone());
        *duplicates.lock() = found;
        first.map_or(Ok(()), Err)
    }

    fn fail(&mut self, error: Error) {
        self.failed.get_or_insert((0, error)).0 += 1;
    }
}
