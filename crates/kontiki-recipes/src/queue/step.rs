//! One step in a lane: a few reads, and one write that files jobs, records their starts and moves hints.
//!
//! **Invariant:** a step remembers nothing of the one before. It reads the inboxes and the hints from their beginnings, and its
//! write is conditional on the lane's turn and on every job's row. Two workers can therefore safely believe that a lane is theirs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{try_join, try_join_all};
use kontiki_client::ScanOptions;
use kontiki_types::{Error, Row, Version, key};
use tokio::time::Instant;

use super::context::Context;
use super::plan::{Fate, Hint, Lines, Plan, Planner, Started};
use super::stored::{Place, Slot, State, Stored};
use super::{clock, io};
use crate::calls::{RETRY_AFTER, retry_transient};

/// The rows that the shared scan of a step's order keys reads beyond one for each.
const FIRSTS_SPARE_ROWS: usize = 16;

pub(super) struct Step {
    pub(super) lane: usize,
    /// The version of the lane's turn after this worker's previous step, if that is known.
    pub(super) turn: Option<Version>,
    /// The number of jobs that may start, and of further rows to read.
    pub(super) slots: usize,
    pub(super) spare_rows: usize,
    /// The lane's order keys of which this worker runs a job.
    pub(super) busy: BTreeSet<Bytes>,
}

#[derive(Default)]
pub(super) struct Stepped<'a> {
    pub(super) started: Vec<Started<'a>>,
    pub(super) turn: Option<Version>,
    pub(super) has_more: bool,
    /// The time until the first hint that was not due.
    pub(super) wait: Option<Duration>,
}

impl Step {
    pub(super) async fn take<'a>(&self, context: &'a Context<'a>) -> Result<Stepped<'a>, Error> {
        let Context { client, keys, .. } = *context;
        let turn = match self.turn {
            Some(turn) => turn,
            None => client.get(keys.turn(self.lane)).await?.map_or(Version::ZERO, |row| row.version),
        };

        let began = Instant::now();
        let limit = self.slots + self.spare_rows;
        let inboxes = io::first_rows(client, keys.inboxes(self.lane), limit);
        let hints = io::first_rows(client, ScanOptions::prefix(keys.hints(self.lane)), limit + self.busy.len());
        let ((inboxes, is_cut), (hints, has_more_hints)) = try_join(inboxes, hints).await?;
        let inboxes: Vec<_> = inboxes.iter().map(|row| Stored::read(keys, row)).collect::<Result<_, _>>()?;
        let (hints, wait) = due_hints(context, began, hints).await?;

        let lines = self.read_lines(context, began, &inboxes, &hints).await?;
        let mut plan = Planner::new(context, &self.busy, self.slots, lines).plan(inboxes, is_cut, hints);
        let has_more = plan.has_more || is_cut || (has_more_hints && wait.is_none());
        let turn = if plan.batch.is_empty() { Some(turn) } else { self.commit(context, turn, &mut plan).await? };
        let wait = wait.map(|wait| wait.saturating_sub(began.elapsed()));
        Ok(Stepped { started: plan.started, turn, has_more: has_more || turn.is_none(), wait })
    }

    async fn read_lines(
        &self,
        context: &Context<'_>,
        began: Instant,
        inboxes: &[Stored],
        hints: &[Hint],
    ) -> Result<Lines, Error> {
        let Context { client, keys, .. } = *context;
        let hinted: Vec<&Bytes> = hints.iter().map(|hint| &hint.order_key).filter(|key| !self.busy.contains(*key)).collect();
        let mut prefixes: BTreeSet<Bytes> = inboxes.iter().map(|stored| keys.line(&stored.job.order_key)).collect();
        prefixes.extend(hinted.iter().map(|order_key| keys.line(order_key)));
        let firsts = read_firsts(context, prefixes).await?;
        let mut lines = Lines { began, firsts, jobs: BTreeMap::new(), workers: BTreeMap::new() };

        let mut due = BTreeSet::<Bytes>::new();
        for order_key in hinted {
            if let Some((first, version)) = lines.firsts.get(order_key)
                && due.len() <= self.slots
                && context.clock.had_reached(first.due_ms, *version, began)
            {
                due.insert(keys.filed(order_key, *first));
            }
        }
        let reads: Vec<_> = due.into_iter().map(|key| client.get(key)).collect();
        for row in try_join_all(reads).await?.into_iter().flatten() {
            let stored = Stored::read(keys, &row)?;
            if let State::Running { worker } = &stored.state
                && !lines.workers.contains_key(worker)
            {
                lines.workers.insert(worker.clone(), fate_of(context, worker).await?);
            }
            lines.jobs.insert(stored.job.order_key.clone(), stored);
        }
        Ok(lines)
    }

    /// Writes a plan, and leaves in it the jobs that this worker must now run. Returns the lane's turn, if it is known.
    async fn commit(&self, context: &Context<'_>, turn: Version, plan: &mut Plan<'_>) -> Result<Option<Version>, Error> {
        let Context { client, keys, .. } = *context;
        let batch = std::mem::take(&mut plan.batch).if_absent(keys.paused());
        let batch = batch.if_version(keys.turn(self.lane), turn).put(keys.turn(self.lane), "");
        let turn = match io::write(client, context.guarded(batch)).await {
            Ok(version) => {
                context.clock.observe(version);
                plan.started.iter_mut().for_each(|started| started.stored.version = version);
                Some(version)
            }
            // Only the rows can tell. A start that this worker has recorded and does not run would wait for as long as it lives.
            Err(refusal) if refusal.may_have_applied => {
                for mut started in std::mem::take(&mut plan.started) {
                    let row = retry_transient(|| client.get(started.stored.key.clone())).await?;
                    let found = row.map(|row| Stored::read(keys, &row)).transpose()?;
                    if let Some(found) = found.filter(|found| found.state == started.stored.state) {
                        started.stored = found;
                        plan.started.push(started);
                    }
                }
                None
            }
            Err(refusal) => return Err(refusal.error),
        };
        plan.failed.iter().for_each(|failed| context.report(failed));
        Ok(turn)
    }
}

/// Returns the hints that are due, and how long after `began` the next one is.
async fn due_hints(context: &Context<'_>, began: Instant, rows: Vec<Row>) -> Result<(Vec<Hint>, Option<Duration>), Error> {
    let mut hints = Vec::<Hint>::new();
    for row in rows {
        if let Slot::Hint { at_ms, order_key } = context.keys.slot(&row.key)? {
            hints.push(Hint { key: row.key, version: row.version, at_ms, order_key });
        }
    }

    let until = |hint: &Hint| context.clock.until(hint.at_ms, hint.version, began);
    if hints.iter().any(|hint| until(hint).is_none()) {
        context.clock.observe(clock::read(context.client, context.keys).await?);
    }

    let mut waits = Vec::<Duration>::new();
    hints.retain(|hint| {
        let wait = until(hint).unwrap_or(RETRY_AFTER);
        waits.extend((!wait.is_zero()).then_some(wait));
        wait.is_zero()
    });
    Ok((hints, waits.into_iter().min()))
}

/// Finds the first row under each prefix. One scan is enough if the lane has few filed jobs.
async fn read_firsts(context: &Context<'_>, prefixes: BTreeSet<Bytes>) -> Result<BTreeMap<Bytes, (Place, Version)>, Error> {
    let (Some(first), Some(last)) = (prefixes.first(), prefixes.last()) else { return Ok(BTreeMap::new()) };
    let all = ScanOptions::range(first.clone(), key::prefix_end(last)).keys_only();
    let limit = if first == last { 1 } else { prefixes.len() + FIRSTS_SPARE_ROWS };
    let (mut rows, is_cut) = io::first_rows(context.client, all, limit).await?;

    if let Some(end) = rows.last().filter(|_| is_cut).map(|row| row.key.clone()) {
        let mut reads = Vec::new();
        for prefix in prefixes.range(end..) {
            reads.push(io::first_rows(context.client, ScanOptions::prefix(prefix.clone()).keys_only(), 1));
        }
        for (first, _) in try_join_all(reads).await? {
            rows.extend(first);
        }
    }

    let mut firsts = BTreeMap::new();
    for row in rows {
        if let Slot::Filed { order_key, place } = context.keys.slot(&row.key)? {
            firsts.entry(order_key).or_insert((place, row.version));
        }
    }
    Ok(firsts)
}

async fn fate_of(context: &Context<'_>, worker: &str) -> Result<Fate, Error> {
    // This worker is not running the job, so the row was restored or imported.
    if worker == context.id {
        return Ok(Fate::Lost);
    }
    Ok(match &context.client.get_many([context.keys.member(worker), context.keys.stopped(worker)]).await?[..] {
        [Some(_), _] => Fate::Alive,
        [_, Some(_)] => Fate::Stopped,
        _ => Fate::Lost,
    })
}
