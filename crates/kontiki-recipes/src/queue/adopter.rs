//! Takes over a queue from the workers of Kontiki 0.1.12 and older, and adopts the delayed jobs
//! that they, their producers and their backups leave. Their other jobs and their dead letters are
//! already in today's format.
//!
//! An old worker does not see filed jobs, and would overtake them. So the old workers serve all
//! lanes until the last of them has left. A new worker then takes their claims on the lanes for
//! good, and one that returns gets no job.
//!
//! An adopted job keeps its due time, with one exception. Old workers move due jobs to the inbox a
//! little late, where they look like later pushes. A job that they had not moved yet must stay
//! behind those, so it counts as due when they may last have moved one.
//!
//! Old workers may serve while the cluster is below `Level::SCHEDULED_JOBS`. Until then, delayed
//! jobs are therefore pushed in their format, and they give a job its place and its number when
//! they move it.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt as _;
use kontiki_client::{Client, ScanOptions, WatchOptions, WriteBatch};
use kontiki_types::{Error, ErrorKind, Level, Row, Version, limits};
use tokio::time::{Instant, sleep, timeout};

use super::context::Context;
use super::stored::{
    Keys, LANES, Place, Schedule, Stored, appended, foreign, lane_of, new_value, number_of,
};
use super::{clock, io, run};
use crate::calls::retry_transient;
use crate::mirror::{Rows, next_update};

/// The holder that a claim names after the takeover.
const TAKEN_OVER: &str = "taken over";
/// A key that the takeover writes if old workers have served until then. It holds a time after
/// which they have moved no job.
const RELIEVED: &str = "crew/relieved";
/// How late old workers are assumed to have moved due jobs, if they stopped before the first new
/// worker began.
const LAG_MS: u64 = 2000;
/// How far back the takeover looks for the last job that they have moved, and how long that may
/// take.
const LOOK_BACK_MS: u64 = 60_000;
const LOOK_WITHIN: Duration = Duration::from_secs(5);
const DELAY_DIGITS: usize = 11;
/// The position of the delay in a job's number. Jobs with different delays may be in different
/// partitions, and have equal versions.
pub(super) const DELAY_SHIFT: u32 = 88;
const PAGE_ROWS: u32 = 512;
/// Each job may be in other partitions, and a write may span 64.
const WRITE_JOBS_MAX: usize = 30;
const RESTART_AFTER: Duration = Duration::from_secs(1);

fn claim(keys: &Keys, lane: usize) -> Bytes {
    keys.below(&format!("crew/lane/{lane:02}"))
}

/// How far a worker has got with the takeover.
#[derive(Default)]
pub(super) struct Takeover {
    has_waited: bool,
}

impl Takeover {
    /// Does what the rows below `crew/` call for. Returns whether the worker may serve. If not, the
    /// rows are going to change.
    pub(super) async fn advance(
        &mut self,
        context: &Context<'_>,
        crew: &Rows,
    ) -> Result<bool, Error> {
        let keys = &context.keys;
        let (held, free): (Vec<_>, Vec<_>) =
            (0..LANES).map(|lane| claim(keys, lane)).partition(|claim| crew.contains_key(claim));
        let old_workers = keys.below("crew/worker/");
        if held.iter().any(|claim| crew[claim].0 != TAKEN_OVER)
            || (!free.is_empty() && crew.keys().any(|key| key.starts_with(&old_workers)))
        {
            if !std::mem::replace(&mut self.has_waited, true) {
                let queue = &context.reporter.queue;
                tracing::warn!(
                    queue,
                    "a worker waits until the workers of Kontiki 0.1.12 and older have stopped"
                );
            }
            return Ok(false);
        }
        if !free.is_empty() {
            let joined = crew.get(&keys.member(&context.id)).map(|(_, version)| *version);
            return claim_all(context, free, joined.filter(|_| self.has_waited))
                .await
                .map(|()| false);
        }

        // No job may start while an older one is still to be adopted. In a full namespace, that
        // must wait for room.
        loop {
            match retry_transient(|| adopt_all(context)).await {
                Err(error)
                    if matches!(error.kind(), ErrorKind::ConditionFailed | ErrorKind::Version) => {}
                Err(error) if error.kind() != ErrorKind::QuotaExceeded => return Err(error),
                _ => return Ok(true),
            }
        }
    }
}

async fn claim_all(
    context: &Context<'_>,
    free: Vec<Bytes>,
    waits_since: Option<Version>,
) -> Result<(), Error> {
    let are_free = free.iter().fold(WriteBatch::new(), WriteBatch::if_absent);
    let mut rows: Vec<_> = free.into_iter().map(|claim| (claim, TAKEN_OVER.to_owned())).collect();
    if let Some(since) = waits_since {
        let moved_ms =
            timeout(LOOK_WITHIN, last_move_ms(context, since)).await.ok().and_then(Result::ok);
        rows.push((context.keys.below(RELIEVED), moved_ms.unwrap_or(u64::MAX).to_string()));
    }

    let for_good =
        rows.iter().cloned().fold(are_free.clone(), |batch, (key, value)| batch.put(key, value));
    let mut written = io::write(context.client, for_good).await;
    if written.as_ref().is_err_and(|error| error.kind() == ErrorKind::QuotaExceeded) {
        // A full namespace accepts only leased claims.
        let leased = rows
            .into_iter()
            .fold(are_free, |batch, (key, value)| batch.put_with(&context.lease, key, value));
        written = io::write(context.client, leased).await;
    }
    match written {
        Err(error) if !error.is_transient() && error.kind() != ErrorKind::ConditionFailed => {
            Err(error)
        }
        _ => Ok(()),
    }
}

/// Returns a time after which no delayed job was moved. A killed worker keeps its claims for a TTL,
/// and the jobs that fall due meanwhile need not lose their places. The history before `since` is
/// not used, because it may be that of an import.
async fn last_move_ms(context: &Context<'_>, since: Version) -> Result<u64, Error> {
    let delayed = context.keys.below("delayed/");
    let now = clock::read(context.client, &delayed).await?;
    let mut last = since.max(Version::from_ms(now.ms().saturating_sub(LOOK_BACK_MS)));
    let deletes = WatchOptions::prefix(delayed).keys_only().without_puts();
    let began = Instant::now();
    let mut deletes = context.client.watch(deletes.after_version(last));
    loop {
        let update = next_update(&mut deletes).await?;
        last = update
            .events
            .iter()
            .filter(|event| !event.expired)
            .map(|event| event.version)
            .fold(last, Ord::max);
        if update.age.is_some_and(|age| age <= began.elapsed()) {
            return Ok(last.ms());
        }
    }
}

/// Adopts the delayed jobs that old producers go on pushing. No error may stop the worker's running
/// jobs.
pub(super) async fn run(context: &Context<'_>) -> Result<(), Error> {
    loop {
        let Err(error) = follow(context).await;
        // After a lost race, a pause would let later pushes overtake the jobs that are left.
        if error.kind() != ErrorKind::ConditionFailed {
            tracing::warn!(
                queue = context.reporter.queue,
                %error,
                "a worker cannot adopt delayed jobs, and tries again"
            );
            sleep(RESTART_AFTER).await;
        }
    }
}

async fn follow(context: &Context<'_>) -> Result<Infallible, Error> {
    // Unordered: the events only cause a scan.
    let pushes = WatchOptions::prefix(context.keys.below("delayed/"))
        .keys_only()
        .without_deletes()
        .newest_only()
        .unordered();
    let mut pushes = context.client.watch(pushes);
    next_update(&mut pushes).await?;
    loop {
        adopt_all(context).await?;
        while next_update(&mut pushes).await?.events.is_empty() {}
    }
}

/// Returns the prefix of the jobs with a delay.
pub(super) fn waiting(keys: &Keys, delay_ms: u128) -> Bytes {
    keys.below(&format!("delayed/{delay_ms:0DELAY_DIGITS$}/waiting/"))
}

fn timers(keys: &Keys, delay_ms: u64) -> Bytes {
    keys.below(&format!("delayed/{delay_ms:0DELAY_DIGITS$}/timer/"))
}

/// Returns the number of a delayed job, given the position of its row in the write that pushed it.
pub(super) fn number(delay_ms: u64, order_key: &[u8], version: Version, index: u16) -> u128 {
    u128::from(delay_ms) << DELAY_SHIFT | number_of(lane_of(order_key), true, version, index)
}

/// Returns a job's delay as old producers store it, if the job must be pushed in their format. A
/// level that is not known yet counts as the lowest, and that format is safe at every level.
pub(super) fn old_delay_ms(client: &Client, schedule: Option<Schedule>) -> Option<u64> {
    // A schedule has a millisecond more than was asked for, and a job for a time has no delay.
    let delay_ms = schedule?.delay_ms.checked_sub(1)?;
    (client.map().level < Level::SCHEDULED_JOBS).then_some(delay_ms.max(limits::TTL_MS_MIN))
}

/// Returns the batch with which an old producer pushes a delayed job: its timer, and then its row.
pub(super) fn pushing(
    keys: &Keys,
    delay_ms: u64,
    order_key: &[u8],
    body: &[u8],
) -> Result<WriteBatch, Error> {
    let timer =
        WriteBatch::new().append_for(Duration::from_millis(delay_ms), timers(keys, delay_ms), "");
    Ok(timer.append(waiting(keys, delay_ms.into()), new_value(None, order_key, body)?))
}

/// Decodes a row below `delayed/`. Returns the job with the key of its timer, or `None` if the row
/// is a timer.
pub(super) fn read(keys: &Keys, row: &Row) -> Result<Option<(Stored, Bytes)>, Error> {
    let decode = || {
        let (digits, rest) =
            row.key.strip_prefix(&keys.below("delayed/")[..])?.split_at_checked(DELAY_DIGITS)?;
        let delay_ms: u64 = str::from_utf8(digits).ok()?.parse().ok()?;
        if rest.starts_with(b"/timer/") {
            return Some(None);
        }

        let (version, index) = appended(rest.strip_prefix(b"/waiting/")?)?;
        let mut stored = Stored::plain(row, Place::started(0), &row.value)?;
        stored.job.number = number(delay_ms, &stored.job.order_key, version, index);
        stored.place =
            Place { due_ms: (version.ms() + delay_ms).max(1), number: stored.job.number };
        Some(Some((
            stored,
            WriteBatch::appended(timers(keys, delay_ms), version, index.saturating_sub(1)),
        )))
    };
    decode().ok_or_else(|| foreign(&row.key))
}

/// Files each delayed job in its line, once the queue is taken over.
async fn adopt_all(context: &Context<'_>) -> Result<(), Error> {
    let Context { client, keys, .. } = context;
    // One scan reads one version. With several, a job that is pushed meanwhile could be adopted
    // before its predecessor.
    let mut pages = client.scan_pages(
        ScanOptions::prefix(keys.below("delayed/")).page(PAGE_ROWS, io::READ_BYTES_MAX),
    );
    while let Some(page) = pages.try_next().await? {
        let mut jobs = Vec::new();
        for row in &page.rows {
            match read(keys, row) {
                Ok(job) => jobs.extend(job),
                Err(error) => run::set_aside(context, error).await?,
            }
        }
        if jobs.is_empty() {
            continue;
        }

        // All workers must give a job the same place, so it depends only on stored rows.
        let takeover = client.get_many([claim(keys, 0), keys.below(RELIEVED)]).await?;
        let Some(claim) = takeover[0].as_ref().filter(|claim| claim.value == TAKEN_OVER) else {
            return Ok(());
        };
        let moved_ms: Option<u64> =
            takeover[1].as_ref().and_then(|row| str::from_utf8(&row.value).ok()?.parse().ok());

        // A timer goes only with its job, because an old worker moves a job that has none.
        for jobs in jobs.chunks(WRITE_JOBS_MAX) {
            let mut batch = WriteBatch::new();
            for (stored, timer) in jobs {
                let Place { due_ms, number } = stored.place;
                let due_ms = moved_ms
                    .unwrap_or(due_ms.saturating_add(LAG_MS))
                    .min(claim.version.ms())
                    .max(due_ms);
                let order_key = &stored.job.order_key;
                batch = batch.and(stored.removal()).delete(timer.clone());
                batch = batch
                    .put(keys.filed(order_key, Place { due_ms, number }), stored.filed_value(0));
                batch = batch.put(keys.hint(due_ms, order_key), "");
            }
            client.write(batch).await?;
        }
    }
    Ok(())
}
