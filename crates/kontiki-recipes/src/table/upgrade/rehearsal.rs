//! Tries an upgrade on a snapshot of all rows, before any writer is shut out. It writes nothing.
//!
//! Uniqueness costs 8 bytes of memory for each value: the rows are read a second time only if two
//! hashes are equal.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::TryStreamExt as _;
use kontiki_types::{Error, Row, Version};

use super::STALL_MAX;
use super::plan::Plan;
use super::stage::Stage;
use crate::table::bulk::reworded;
use crate::table::change::{Action, Change, Entry, Write};
use crate::table::compare::hash;
use crate::table::layout::{RawTable, Span};
use crate::table::oversized::measure;
use crate::table::source::Source;

/// The maximum number of errors in a result, and in the message of a failed upgrade.
const ERRORS_MAX: usize = 1000;
const QUOTED_ERRORS_MAX: usize = 10;

/// What an upgrade would do. See [`TableUpgrade::dry_run`](crate::TableUpgrade::dry_run).
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Rehearsal {
    /// The number of rows that were tried. It is 0 if the upgrade has nothing to do.
    pub rows: u64,
    /// The number of rows that would be rewritten.
    pub rewritten: u64,
    /// The number of rows that would make the upgrade fail.
    pub bad_rows: u64,
    /// The errors of the first 1000 of those rows. Each names its row.
    pub errors: Vec<Error>,
}

impl Rehearsal {
    /// Returns the error of the first bad row, with a list of the next ones.
    pub(super) fn failure(&self) -> Option<Error> {
        let first = self.errors.first()?;
        let quoted: Vec<_> =
            self.errors.iter().take(QUOTED_ERRORS_MAX).map(Error::message).collect();
        let why = format!(
            "the upgrade has changed nothing, because {} of {} rows would fail (see \
             `dry_run`):\n{}",
            self.bad_rows,
            self.rows,
            quoted.join("\n")
        );
        Some(reworded(first, why))
    }
}

/// The outcome of one reading of all rows.
#[derive(Default)]
struct Pass {
    report: Rehearsal,
    /// The hash of each unique value after the upgrade.
    claims: Vec<u64>,
    /// The hashes that an earlier pass has found twice, and the first row with each such value.
    suspects: BTreeSet<u64>,
    owners: BTreeMap<Bytes, Vec<u8>>,
}

impl Plan<'_> {
    pub(super) async fn rehearse(&self, stage: &Stage) -> Result<Rehearsal, Error> {
        let mut pass = Pass::default();
        if !stage.is_done(self.table, self.table.version()?) {
            self.try_all(stage, &mut pass).await?;
        }

        pass.claims.sort_unstable();
        let twins = pass.claims.array_windows().filter(|[a, b]| a == b);
        pass.suspects = twins.map(|[hash, _]| *hash).collect();
        if !pass.suspects.is_empty() {
            pass.report = Rehearsal::default();
            self.try_all(stage, &mut pass).await?;
        }
        Ok(pass.report)
    }

    async fn try_all(&self, stage: &Stage, pass: &mut Pass) -> Result<(), Error> {
        let table = self.table;
        let changed_until = &stage.changed_until(table, table.version()?);
        let mut pages = table.pages(vec![Span::prefix(&table.rows)], STALL_MAX, |rows, at| {
            let tried = rows.iter().map(|row| self.try_row(stage, row, changed_until)).collect();
            Box::pin(self.fail_blocked(rows, tried, at))
        });
        while let Some(page) = pages.try_next().await? {
            page.into_iter().for_each(|tried| pass.record(table, tried));
        }
        Ok(())
    }

    fn try_row(&self, stage: &Stage, row: &Row, changed_until: &Bytes) -> Result<Change, Error> {
        // An upgrade that has begun must be able to end.
        let change = self.change(row, changed_until, !stage.has_shut_out(self.table.version()?))?;

        // One write holds these entries, so they must fit even if the row is an old and large one.
        let is_finished =
            |it: &Entry| stage.schema.iter().any(|schema| schema.is_finished(&it.index));
        let written =
            change.edits.iter().filter(|(action, it)| *action != Action::Keep || !is_finished(it));
        self.table.check_size(&row.key, measure(written), (0, 0))?;
        Ok(change)
    }

    /// Fails the rows whose new unique value will still belong to a later row when their turn
    /// comes, even if that row would then give it up.
    async fn fail_blocked(
        &self,
        rows: Vec<Row>,
        mut tried: Vec<Result<Change, Error>>,
        at: Version,
    ) -> Result<Vec<Result<Change, Error>>, Error> {
        let table = self.table;
        let edits = tried.iter().flatten().flat_map(|change| &change.edits);
        let added = edits.filter(|(action, entry)| entry.index.is_unique && *action == Action::Add);
        let added = added.map(|(_, entry)| entry.clone()).collect();

        let mut source = Source::Snapshot(&table.client, at);
        for (entry, owner) in table.missing_entries(&mut source, added).await? {
            let Some(owner) = owner.filter(|owner| *owner > entry.row_key) else { continue };
            let position = rows.partition_point(|row| row.key < entry.row_key);
            tried[position] = Err(table.duplicate(&entry, &owner));
        }
        Ok(tried)
    }
}

impl Pass {
    fn record(&mut self, table: &RawTable, tried: Result<Change, Error>) {
        self.report.rows += 1;
        match tried.and_then(|change| self.claim(table, &change).map(|()| change.write)) {
            Ok(write) => self.report.rewritten += u64::from(write != Write::Nothing),
            Err(error) => {
                self.report.bad_rows += 1;
                if self.report.errors.len() < ERRORS_MAX {
                    self.report.errors.push(error);
                }
            }
        }
    }

    /// Notes the unique values that a row will have.
    fn claim(&mut self, table: &RawTable, change: &Change) -> Result<(), Error> {
        let kept = change.edits.iter().filter(|(action, _)| *action != Action::Remove);
        for (_, entry) in kept.filter(|(_, entry)| entry.index.is_unique) {
            let claim = hash(&entry.key, &[]);
            if self.suspects.is_empty() {
                self.claims.push(claim);
            } else if self.suspects.contains(&claim) {
                let owner = self.owners.entry(entry.key.clone()).or_insert(change.key.to_vec());
                if owner[..] != change.key[..] {
                    return Err(table.duplicate(entry, owner));
                }
            }
        }
        Ok(())
    }
}
