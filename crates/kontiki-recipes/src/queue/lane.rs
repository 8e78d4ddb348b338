//! Serves one lane, in steps. A step is a few reads, and one write that records starts, files jobs
//! and moves hints.
//!
//! **Invariant:** a step reads the inboxes and the hints from their beginnings, and its write is
//! conditional on the lane's turn and on every row that it removes. Two workers can therefore
//! safely believe that a lane is theirs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{try_join_all, try_join3};
use kontiki_client::{ScanOptions, WriteBatch};
use kontiki_types::{Error, ErrorKind, ReadLevel, Row, Version, key};
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::{Instant, sleep, timeout};

use super::context::Context;
use super::plan::{POLL_MS, Plan};
use super::run::{self, Started};
use super::stored::{HINTS, PUSHED, Place, RUNNING, SCHEDULED, SCHEDULED_BIT, Slot, Stored};
use super::{clock, io};
use crate::calls::{RETRY_AFTER, retry_transient};

/// The rows that a step reads of each kind.
const ROWS: usize = 128;
/// An idle lane is looked at this often, in case a clock has jumped or drifted. Each lane adds a
/// second more than the one before.
const SLEEP_MAX: Duration = Duration::from_secs(600);
/// The pause after a step has lost against another write.
const CONFLICT_PAUSE: Duration = Duration::from_millis(10);

struct Lane<'a> {
    context: &'a Context<'a>,
    lane: usize,
    starts: UnboundedSender<Started<'a>>,
    /// The version of the lane's turn, a key that every step rewrites, if it is known.
    turn: Option<Version>,
    /// The due hints that the previous step has left because their order keys were busy.
    busy_hints: usize,
}

/// Takes a step whenever the lane is this worker's and may have work, until one fails for good.
pub(super) async fn serve<'a>(
    context: &'a Context<'a>,
    lane: usize,
    starts: UnboundedSender<Started<'a>>,
) -> Result<(), Error> {
    let mut state = Lane { context, lane, starts, turn: None, busy_hints: 0 };
    let idle = SLEEP_MAX + Duration::from_secs(lane as u64);
    loop {
        match if context.serves(lane) { state.step().await } else { Ok(idle) } {
            Ok(Duration::ZERO) => {}
            Ok(wait) => {
                timeout(wait.min(idle), context.wakes[lane].notified()).await.unwrap_or_default()
            }
            Err(error) if error.kind() == ErrorKind::ConditionFailed => sleep(CONFLICT_PAUSE).await,
            Err(error)
                if error.is_transient()
                    || matches!(error.kind(), ErrorKind::QuotaExceeded | ErrorKind::Version) =>
            {
                tracing::debug!(queue = context.reporter.queue, %error, "a worker repeats a step");
                sleep(RETRY_AFTER).await;
            }
            Err(error) => run::set_aside(context, error).await?,
        }
    }
}

impl<'a> Lane<'a> {
    /// Returns the time until the next step is needed, unless the lane changes.
    async fn step(&mut self) -> Result<Duration, Error> {
        let context @ Context { client, keys, .. } = self.context;
        let turn_key = keys.below(&format!("turn/{:02}", self.lane));
        let turn = match self.turn {
            Some(turn) => turn,
            None => *self.turn.insert(
                client.get(turn_key.clone()).await?.map_or(Version::ZERO, |row| row.version),
            ),
        };

        // A failing job moves to its line, so the running jobs are read before the lines.
        let began = Instant::now();
        let mut busy = context.jobs[self.lane].lock().clone();
        let hints_limit = ROWS + self.busy_hints;
        let section = |section| {
            ScanOptions::prefix(keys.in_lane(self.lane, section, &[])).keys_only().not_resumable()
        };
        let hints = client.scan(section(HINTS).limit(hints_limit as u64)).fetch();
        let ((inboxes, horizon), hints, running) =
            try_join3(self.read_inboxes(), hints, client.scan(section(RUNNING)).fetch()).await?;

        let mut plan = Plan::new(context, began, inboxes, horizon);
        let has_more_hints = hints.len() == hints_limit;
        let mut wait = self.add_due_hints(&mut plan, hints, began).await?;
        let has_more = horizon.is_some() || (has_more_hints && wait == Duration::MAX);
        if run::check_others(context, running, &mut busy).await? {
            wait = wait.min(Duration::from_millis(POLL_MS));
        }
        self.busy_hints = plan.seen.keys().filter(|order_key| busy.contains(*order_key)).count();

        let candidates = plan.candidates(&busy);
        let slots = match candidates.first() {
            Some((oldest, _)) => {
                context
                    .reporter
                    .while_waiting(*oldest, &context.clock, context.take_slots(candidates.len()))
                    .await
            }
            None => Vec::new(),
        };
        let chosen = &candidates[..slots.len()];
        let firsts = read_firsts(
            context,
            chosen.iter().map(|(_, order_key)| keys.line(order_key)).collect(),
        )
        .await?;
        for ((_, order_key), slot) in chosen.iter().zip(slots) {
            if !plan.is_full() {
                plan.look_at(order_key, firsts.get(order_key), slot);
            }
        }

        // Jobs stay in the inbox behind a running one, unless they hide others from a step that
        // could have started them.
        let is_exhausted = chosen.len() == candidates.len();
        let batch = plan.finish(is_exhausted && horizon.is_some());
        let has_more = has_more || !is_exhausted || plan.is_full();
        if !batch.is_empty() {
            let batch =
                batch.if_absent(keys.paused()).if_version(turn_key.clone(), turn).put(turn_key, "");
            self.commit(batch, plan.started).await?;
        }
        Ok(if has_more { Duration::ZERO } else { wait.saturating_sub(began.elapsed()) })
    }

    /// Reads the beginnings of both inboxes. If they have more, also returns a place after which
    /// all of that comes.
    async fn read_inboxes(&self) -> Result<(Vec<Stored>, Option<Place>), Error> {
        let Context { client, keys, .. } = self.context;
        let end = key::prefix_end(&keys.in_lane(self.lane, PUSHED, &[]));
        let mut jobs = Vec::<Stored>::new();
        let mut horizons = Vec::new();
        for inbox in [SCHEDULED, PUSHED] {
            let range = ScanOptions::range(keys.in_lane(self.lane, inbox, &[]), end.clone());
            let (rows, is_cut) = io::first_rows(client, range, ROWS).await?;
            for row in &rows {
                jobs.push(Stored::read(keys, row)?);
            }

            // No job is due before its push. The first scan covers both inboxes, unless it ends
            // among the scheduled jobs.
            let last = jobs.last().filter(|_| is_cut).map(|last| last.job.number);
            horizons.extend(last.map(Place::pushed));
            if last.is_none_or(|number| number & SCHEDULED_BIT == 0) {
                break;
            }
        }
        Ok((jobs, horizons.into_iter().min()))
    }

    /// Gives a plan the hints that were due at `began`, and returns how long after that the next
    /// one is.
    async fn add_due_hints(
        &self,
        plan: &mut Plan<'_>,
        hints: Vec<Row>,
        began: Instant,
    ) -> Result<Duration, Error> {
        let Context { client, keys, clock, .. } = self.context;
        let mut wait = Duration::MAX;
        for row in hints {
            let Slot::Hint { at_ms, order_key } = keys.slot(&row.key)? else { continue };
            if clock.until(at_ms, row.version, began).is_none() {
                clock.observe(clock::read(client, &row.key).await?);
            }
            match clock.until(at_ms, row.version, began).unwrap_or(RETRY_AFTER) {
                Duration::ZERO => plan.seen.entry(order_key).or_default().hints.push((at_ms, row)),
                until => wait = wait.min(until),
            }
        }
        Ok(wait)
    }

    /// Writes a step, and passes on the jobs whose starts it has recorded.
    async fn commit(&mut self, batch: WriteBatch, started: Vec<Started<'a>>) -> Result<(), Error> {
        let context @ Context { client, .. } = self.context;
        let jobs = &context.jobs[self.lane];
        jobs.lock().extend(started.iter().map(|started| started.stored.job.order_key.clone()));
        let written = io::write(client, context.guarded(batch)).await;
        self.turn = written.as_ref().ok().copied();
        context.clock.observe(self.turn.unwrap_or_default());

        for mut started in started {
            let mut version = self.turn;
            if written.as_ref().is_err_and(Error::may_have_applied) {
                version = retry_transient(|| client.get(started.stored.key.clone()))
                    .await?
                    .map(|row| row.version);
            }
            if let Some(version) = version {
                started.stored.version = version;
                self.starts.send(started).ok();
            } else {
                jobs.lock().remove(&started.stored.job.order_key);
            }
        }
        written.map(drop)
    }
}

/// Returns the first job of each line by its order key. One scan is enough if the lane has few
/// filed jobs.
async fn read_firsts(
    context: &Context<'_>,
    lines: BTreeSet<Bytes>,
) -> Result<BTreeMap<Bytes, Stored>, Error> {
    let Context { client, keys, .. } = context;
    let (Some(first), Some(last)) = (lines.first(), lines.last()) else {
        return Ok(BTreeMap::new());
    };
    // The step's earlier reads are recent enough, so these need no quorum.
    let level = ReadLevel::AtLeast(client.token());
    let all = ScanOptions::range(first.clone(), key::prefix_end(last)).level(level.clone());
    let (mut rows, is_cut) = io::first_rows(client, all, 4 * lines.len() - 3).await?;

    if let Some(end) = rows.last().filter(|_| is_cut).map(|row| row.key.clone()) {
        let reads: Vec<_> = lines
            .range(end..)
            .map(|line| {
                io::first_rows(client, ScanOptions::prefix(line.clone()).level(level.clone()), 1)
            })
            .collect();
        rows.extend(try_join_all(reads).await?.into_iter().flat_map(|(first, _)| first));
    }

    let mut firsts = BTreeMap::new();
    for row in &rows {
        let stored = Stored::read(keys, row)?;
        firsts.entry(stored.job.order_key.clone()).or_insert(stored);
    }
    Ok(firsts)
}
