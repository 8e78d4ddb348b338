//! Upgrades a table while its writers continue, as a series of small transactions:
//!
//! ```text
//!   rehearse --> shut out lower versions --> revoke the witnesses --> compare the indexes
//!            --> rewrite and index the rows --> finish
//! ```
//!
//! **Invariant:** each batch commits together with the position after it. A row is therefore
//! changed at most once for each version, however many upgrades run or are interrupted.

mod call;
mod plan;
mod rehearsal;
mod rewrite;
mod stage;

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use kontiki_client::Transaction;
use kontiki_types::{Error, ErrorKind, Reject, Version};
use tokio::time::{Instant, sleep};

pub use self::call::TableUpgrade;
use self::plan::Plan;
pub use self::rehearsal::Rehearsal;
use self::stage::Position;
pub(super) use self::stage::Stage;
use super::bulk::Bulk;
use super::compare::{MismatchKind, RawMismatch};
use super::layout::{Boxed, RawIndex, RawTable};
use super::record::{Listed, Mark, Schema};
use super::repair::{FIRST_BATCH_ENTRIES, Repair};
use super::source::Source;
use crate::calls::RETRY_AFTER;

const FIRST_BATCH_ROWS: usize = 128;
/// An upgrade takes over from another one that has made no progress for this long.
const TAKE_OVER_AFTER: Duration = Duration::from_secs(1);
/// How long an upgrade retries without progress before it returns the error.
const STALL_MAX: Duration = Duration::from_secs(60);

struct Upgrade<'a> {
    table: &'a RawTable,
    version: u32,
    plan: Plan<'a>,
    /// The row version of the position that this call has last read or written.
    seen: Version,
    /// Whether this call has compared the indexes since another last moved the position.
    is_prepared: bool,
}

impl<'a> Plan<'a> {
    fn run(self) -> Boxed<'a, u64> {
        Box::pin(async move {
            let table = self.table;
            let version = table.version_for("an upgrade")?;
            loop {
                let stage = self.stage().await?;
                if stage.is_done(table, version) {
                    return Ok(0);
                }
                if stage.is_under_way(table, version) {
                    break;
                }

                let Some(failure) = self.rehearse(&stage).await?.failure() else { break };
                // The rehearsal may have seen the work of a concurrent upgrade.
                if Stage::read(table, table.latest()).await? == stage {
                    return Err(failure);
                }
            }

            let seen = Version::ZERO;
            let mut upgrade = Upgrade { table, version, plan: self, seen, is_prepared: false };
            upgrade.run().await.map_err(|error| match upgrade.seen {
                Version::ZERO => error,
                _ => error
                    .partly_applied("lower versions are shut out; call `upgrade` again to resume"),
            })
        })
    }
}

impl Upgrade<'_> {
    /// Makes attempts until the upgrade is done, and returns the number of rewritten rows.
    async fn run(&mut self) -> Result<u64, Error> {
        let mut bulk = Bulk::new(self.table, FIRST_BATCH_ROWS);
        let mut last_progress = None;
        loop {
            let Err(error) = self.attempt(&mut bulk).await else { break };
            last_progress.take_if(|(position, _)| *position != self.seen);
            let (_, since) = last_progress.get_or_insert((self.seen, Instant::now()));
            if !error.is_transient() || since.elapsed() >= STALL_MAX {
                return Err(error);
            }
            if error.kind() != ErrorKind::Conflict {
                sleep(RETRY_AFTER / 4).await;
            }
        }
        Ok(bulk.changed)
    }

    async fn attempt(&mut self, bulk: &mut Bulk<'_>) -> Result<(), Error> {
        let (schema, position) = loop {
            let started = self.table.client.transact_with(async |tx| self.start(tx).await);
            let (Some((stage, stored)), begun) = started.await? else { return Ok(()) };
            let version = begun.unwrap_or(stored);
            let is_overtaken = std::mem::replace(&mut self.seen, version) != stored;
            self.is_prepared &= !is_overtaken;
            if begun.is_some() || !is_overtaken {
                break stage;
            }
            sleep(TAKE_OVER_AFTER).await;
        };

        if !self.is_prepared {
            self.table.revoke_witnesses().await?;
            self.compare_indexes(&schema).await?;
            self.is_prepared = true;
        }
        self.rewrite(bulk, position).await?;

        let finish = |schema: &mut Schema| {
            schema.indexes.values_mut().for_each(|listed| listed.finished = true);
            schema.contended = None;
            if schema.mark == Mark::Watched {
                schema.mark = Mark::Exact;
            }
        };
        let finished = self.table.client.transact(async |tx| {
            self.step(tx, finish).await?;
            tx.delete(&self.table.position_key);
            Ok(())
        });
        finished.await?;
        self.table.seal().iter().for_each(|index| index.is_trusted.store(true, Relaxed));
        Ok(())
    }

    /// Begins the upgrade unless it is under way. Returns its state with the row version of the
    /// stored position, or `None` if it is done.
    async fn start(
        &self,
        tx: &mut Transaction,
    ) -> Result<Option<((Schema, Position), Version)>, Error> {
        let table = self.table;
        let stage = Stage::read(table, Source::Transaction(tx)).await?;
        if stage.is_done(table, self.version) {
            return Ok(None);
        }
        if stage.is_under_way(table, self.version) {
            return Ok(stage.schema.zip(stage.position).map(|state| (state, stage.moved)));
        }

        if self.seen != Version::ZERO {
            let why = format!(
                "a program without the indexes of version {} has written to the table `{}` during \
                 the upgrade; finish its rollout or rollback, and upgrade again",
                self.version, table.name
            );
            return Err(Reject::invalid(why).into());
        }
        let mut schema = table.admit(tx, &table.schema_key, false).await?.schema.clone();
        self.plan.check_step(&stage, self.version, Source::Transaction(tx)).await?;

        schema.min_version = self.version;
        schema.version = self.version;
        if schema.mark == Mark::None {
            schema.mark = Mark::Watched;
        }
        for index in table.seal() {
            let listed = Listed { unique: index.is_unique, finished: schema.is_finished(index) };
            schema.indexes.insert(index.name.clone(), listed);
        }
        let changed_until = stage.changed_until(table, self.version);
        let position = Position { next: table.rows.range().0, changed_until };
        table.put_schema(tx, &schema);
        tx.put(&table.position_key, position.encode());
        Ok(Some(((schema, position), stage.moved)))
    }

    /// Edits the record, and returns the position. Fails unless this call still has the lead.
    async fn step(
        &self,
        tx: &mut Transaction,
        edit: impl FnOnce(&mut Schema),
    ) -> Result<Position, Error> {
        let stage = Stage::read(self.table, Source::Transaction(tx)).await?;
        let has_lead = stage.moved == self.seen && stage.is_under_way(self.table, self.version);
        let Some((stored, position)) = stage.schema.zip(stage.position).filter(|_| has_lead) else {
            let why = "another call has taken over the upgrade; call `upgrade` again";
            return Err(Error::new(ErrorKind::Unavailable, why));
        };

        let mut schema = stored.clone();
        edit(&mut schema);
        if schema != stored {
            self.table.put_schema(tx, &schema);
        }
        Ok(position)
    }

    /// Deletes all stale entries, and closes each finished index that lacks rows. From then on, the
    /// writers keep the indexes exact, or remove the record's mark.
    async fn compare_indexes(&self, schema: &Schema) -> Result<(), Error> {
        let table = self.table;
        let (finished, unfinished): (Vec<_>, Vec<_>) =
            table.seal().iter().cloned().partition(|index| schema.is_finished(index));
        // This comparison covers more than any sample.
        finished.iter().for_each(|index| index.is_trusted.store(true, Relaxed));

        for index in table.differing(finished, STALL_MAX).await? {
            let of_rows = table.mismatches(&index, &[&table.rows], STALL_MAX);
            let is_lacking = |page: Vec<RawMismatch>| {
                ready(page.iter().any(|mismatch| mismatch.kind != MismatchKind::Invalid))
            };
            if of_rows.try_any(is_lacking).await? {
                let listed = Listed { unique: index.is_unique, finished: false };
                let unfinish =
                    |schema: &mut Schema| _ = schema.indexes.insert(index.name.clone(), listed);
                table.client.transact(async |tx| self.step(tx, unfinish).await).await?;
            }
            self.delete_stale(&index).await?;
        }
        for index in &unfinished {
            self.delete_stale(index).await?;
        }
        Ok(())
    }

    /// A row that can be indexed only in its new form loses its entries too, because its rewrite
    /// could not find them.
    async fn delete_stale(&self, index: &Arc<RawIndex>) -> Result<(), Error> {
        let pages = self.table.mismatches(index, &[&index.entries], STALL_MAX);
        let stale = pages.map_ok(|mut page| {
            page.iter_mut().for_each(|mismatch| mismatch.kind = MismatchKind::Stale);
            page
        });
        let mut bulk = Bulk::new(self.table, FIRST_BATCH_ENTRIES);
        bulk.run_pages(&mut Repair(self.table), stale.boxed()).await?;
        bulk.finish(Ok(()), "indexed again").map(drop)
    }
}
