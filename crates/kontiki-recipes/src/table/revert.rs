//! Puts back the rows that a query selected at an earlier version, through the indexes, while
//! writers continue. A row whose unique value is taken waits until all others are done (`blocked`).
//!
//! **Invariant:** each row is written like a put, so a unique value never gets a second owner.

mod blocked;

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use futures::{FutureExt as _, StreamExt as _};
use kontiki_client::toolkit::moving_clock_at;
use kontiki_client::{Transaction, copied};
use kontiki_types::lease::{Lifetime, Ttl};
use kontiki_types::{Error, Reject, Row, Version, key};

use super::apply::Applied;
use super::batch::Batch;
use super::bulk::{Bulk, Job};
use super::change::NewRow;
use super::expiry::Expiry;
use super::layout::{Boxed, RawTable};
use super::lookup::RawQuery;
use super::record::Schema;
use super::source::{Source, is_too_large};
use super::unique::UniqueViolation;
use super::upgrade::Stage;

/// The maximum number of rows that are compared concurrently.
const CONCURRENT_ROWS_MAX: usize = 64;
/// Deadlines that differ by no more than this are equal, so that a repeated call writes nothing.
const DEADLINE_TOLERANCE: Duration = Duration::from_secs(2);

/// Fails if the table's type cannot read a row.
pub(super) type Check<'a> = &'a (dyn Fn(&Row) -> Result<(), Error> + Sync);

/// A row as it is to be written.
#[derive(Clone)]
struct Wanted {
    row: NewRow,
    expiry: Expiry,
    /// Whether the row is only deleted for now, so that it gives up its unique values.
    vacates: bool,
}

struct Reversion<'a> {
    table: &'a RawTable,
    version: Version,
    /// The record and the upgrade at that version.
    then: Stage,
    check: Check<'a>,
    /// The rows that need a unique value which another row has. It is `None` once they have their
    /// turn.
    blocked: Option<Vec<Wanted>>,
}

impl RawQuery {
    /// Returns the number of rows that it has written.
    pub(super) fn revert(self, version: Version, check: Check<'_>) -> Boxed<'_, u64> {
        Box::pin(async move {
            let table = &*self.table;
            let then = Stage::read(table, Source::Snapshot(&table.client, version)).await?;
            let mut reversion =
                Reversion { table, version, then, check, blocked: Some(Vec::new()) };
            reversion.check_not_upgraded(Stage::read(table, table.latest()).await?.schema)?;

            let mut bulk = Bulk::new(table, CONCURRENT_ROWS_MAX);
            let mut pages = self.clone().stream(Some(version)).chunks(CONCURRENT_ROWS_MAX);
            let ended = async {
                while let Some(page) = pages.next().await {
                    reversion.page(&mut bulk, page.into_iter().collect::<Result<_, _>>()?).await?;
                }
                reversion.write_blocked(&mut bulk).await
            };
            let ended = ended.await;
            bulk.finish(ended, "reverted")
        })
    }
}

impl Reversion<'_> {
    /// No later upgrade would visit the rows that come back in their older form.
    fn check_not_upgraded(&self, now: Option<Schema>) -> Result<(), Error> {
        let Some(now) = now else { return Ok(()) };
        let is_current = self.then.schema.as_ref().map_or(now.min_version == 0, |then| {
            now.min_version <= then.min_version
                && now.version <= self.then.oldest_version(self.table)
        });
        if is_current {
            return Ok(());
        }

        let why = format!(
            "the table `{}` was upgraded to version {} during or after {}, so its rows of that \
             time are outdated; revert to a later version, or bring the whole table back with \
             `kontiki restore --table`",
            self.table.name, now.version, self.version
        );
        Err(Reject::invalid(why).into())
    }

    async fn page(&mut self, bulk: &mut Bulk<'_>, rows: Vec<Row>) -> Result<(), Error> {
        let keys = rows.iter().map(|row| row.key.clone()).collect();
        let current = self.table.get_many(None, keys).await?;
        let mut comparisons = Vec::new();
        for (row, current) in rows.iter().zip(current) {
            comparisons.push(self.wanted(row, current).boxed());
        }

        let mut changed = Vec::new();
        let compared = join_all(comparisons).await;
        for (row, wanted) in rows.iter().zip(compared) {
            match wanted {
                Ok(wanted) => changed.extend(wanted.map(|wanted| vec![wanted])),
                Err(error) => bulk.skip(&row.key, error)?,
            }
        }
        bulk.run(self, &changed).await
    }

    /// Returns `None` if a row needs no write.
    async fn wanted(&self, row: &Row, current: Option<Row>) -> Result<Option<Wanted>, Error> {
        if current.as_ref().is_some_and(|current| current.version == row.version) {
            return Ok(None);
        }
        let has_value = current.is_some_and(|current| current.value == row.value);
        let Some(expiry) = self.expiry(row, has_value).await? else { return Ok(None) };

        (self.check)(row)?;
        // The originals would keep the buffer of their whole page alive.
        let row = Row { key: copied(&row.key), value: copied(&row.value), version: row.version };
        Ok(Some(Wanted { row: self.table.indexed(&row)?, expiry, vacates: false }))
    }

    /// Returns the expiry that gives a row its earlier deadline, or `None` if it needs no write.
    async fn expiry(&self, row: &Row, has_value: bool) -> Result<Option<Expiry>, Error> {
        let client = &self.table.client;
        let then = client.lifetimes(&row.key, key::successor(&row.key), self.version).await?.pop();
        if then.is_none() && !has_value {
            return Ok(Some(Expiry::Never));
        }

        let now = client.ttl(&row.key).await?;
        let Some(then) = then else {
            return Ok((now != Some(Ttl::Unlimited)).then_some(Expiry::Never));
        };
        let Lifetime::Timed { ttl_ms } = then.lifetime else {
            return Ok((now.is_some() && !has_value).then_some(Expiry::Unchanged));
        };

        // A later write may have replaced the deadline, but the TTL began no later than the row's
        // last write.
        let clock = client.write(moving_clock_at(&row.key)).await?.version;
        let by_age = ttl_ms.saturating_sub(clock.ms().saturating_sub(row.version.ms()));
        let left = Duration::from_millis(then.left_ms.map_or(by_age, |left| left.min(by_age)));
        let left = match now {
            None if left.is_zero() => return Ok(None),
            Some(Ttl::Remaining(own))
                if left.is_zero() || own.abs_diff(left) < DEADLINE_TOLERANCE =>
            {
                if has_value {
                    return Ok(None);
                }
                own
            }
            _ => left,
        };
        Ok(Some(Expiry::after(left)))
    }
}

impl Job for Reversion<'_> {
    /// One row, or the steps of a cycle, which belong in one transaction.
    type Item = Vec<Wanted>;

    const SKIPS_BAD_ROWS: bool = true;

    fn row_key(group: &Self::Item) -> &Bytes {
        &group[0].row.key
    }

    fn apply<'a>(&'a self, tx: &'a mut Transaction, items: &'a [Self::Item]) -> Boxed<'a, Applied> {
        Box::pin(async move {
            self.check_not_upgraded(self.table.stored_schema(tx).await?)?;
            let keys = items.iter().flatten().map(|wanted| wanted.row.key.clone()).collect();
            let mut batch = Batch::read(self.table, tx, keys, false).await?;

            let mut rows = 0;
            for Wanted { row, expiry, vacates } in items.iter().flatten() {
                batch.set(&row.key, (!vacates).then(|| row.clone()), *expiry)?;
                rows += u64::from(!vacates);
            }
            Ok(Applied { rows, ..batch.apply(tx).await? })
        })
    }

    /// Defers a row whose unique value is taken, and breaks up a cycle that no transaction can hold.
    fn recover<'a>(&'a mut self, group: &'a Vec<Wanted>, error: Error) -> Boxed<'a, u64> {
        Box::pin(async move {
            if let Some(blocked) = &mut self.blocked
                && UniqueViolation::of(&error).is_some()
            {
                blocked.extend_from_slice(group);
                return Ok(0);
            }
            if group.len() == 1 || !is_too_large(&error) {
                return Err(error);
            }

            let singles: Vec<_> = group.chunks(1).map(<[Wanted]>::to_vec).collect();
            let mut bulk = Bulk::new(self.table, CONCURRENT_ROWS_MAX);
            let ended = bulk.run(self, &singles).await;
            bulk.finish(ended, "reverted")
        })
    }
}
