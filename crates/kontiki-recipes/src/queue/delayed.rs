//! Delayed jobs. A push appends the job and a timer, which is an empty key whose TTL is the delay. The cluster deletes the timer
//! when the job is due, and one worker then *promotes* the job: it moves the job into its lane.
//!
//! ```text
//!   one delay   timer/                    T4  T5
//!               waiting/      J1  J2  J3  J4  J5         J1 to J3 are due
//! ```
//!
//! The keys are grouped by delay, because jobs with equal delays become due in the order of their keys. The worker reads no clock,
//! and keeps nothing in memory for a job that is not due.
//!
//! **Invariant:** a job is promoted only if its timer and all earlier timers of its delay are gone. The write is conditional on
//! the job, so two workers that promote at once neither duplicate nor reorder jobs.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use kontiki_client::{Client, ScanOptions, WatchOptions, WriteBatch, backoff};
use kontiki_types::{Error, ErrorKind, ReadLevel, Reject, Row, key, limits};
use tokio::time::{Instant, sleep};

use super::lane::{WINDOW_BYTES, WINDOW_JOBS};
use super::stored::{Keys, Stored, foreign, lane_of};
use crate::calls::RETRY_AFTER;
use crate::mirror::next_update;

/// The maximum number of delays whose due jobs are read concurrently.
const DELAYS_AT_ONCE: usize = 32;
/// No further delays are looked for while this many are known to have due jobs.
const DELAYS_DUE_MAX: usize = 4096;
/// The number of keys in a page of the search for timers that expired while no worker watched them.
const SEARCH_PAGE_KEYS: u64 = 1000;
const RESTART_AFTER_MAX: Duration = Duration::from_secs(60);

/// Returns the batch that pushes a job with a delay, given the job's stored value.
pub(super) fn pushing(keys: &Keys, delay: Duration, value: Bytes) -> Result<WriteBatch, Error> {
    let delay_ms = delay.as_nanos().div_ceil(1_000_000);
    let Some(delay_ms) = u64::try_from(delay_ms).ok().filter(|ms| *ms <= limits::TTL_MS_MAX) else {
        let why = format!("a job's delay is {delay:?}, and the limit is 366 days; let the job push its own successor");
        return Err(Reject::invalid(why).into());
    };

    let delay_ms = delay_ms.max(limits::TTL_MS_MIN);
    let timer = WriteBatch::new().append_for(Duration::from_millis(delay_ms), keys.timers(delay_ms), "");
    Ok(timer.append(keys.waiting(delay_ms), value))
}

/// Moves the delayed jobs of a queue into their lanes when they are due.
pub(super) struct Promoter<'a> {
    pub(super) client: &'a Client,
    pub(super) keys: &'a Keys,
}

impl Promoter<'_> {
    /// Promotes jobs until it finds a key that is no job. No other error may stop the worker's running jobs.
    pub(super) async fn run(self) -> Error {
        let mut failures = 0;
        loop {
            let began = Instant::now();
            let Err(error) = self.follow_timers().await;
            if error.kind() == ErrorKind::Invalid {
                return error;
            }

            tracing::warn!(%error, "a worker cannot start the delayed jobs of its queue, and tries again");
            let is_lasting = !error.is_transient() && began.elapsed() < RESTART_AFTER_MAX;
            failures = if is_lasting { failures + 1 } else { 0 };
            sleep(backoff(RETRY_AFTER, RESTART_AFTER_MAX, failures)).await;
        }
    }

    async fn follow_timers(&self) -> Result<Infallible, Error> {
        // Start the watch before the search, so that no timer expires unnoticed between them.
        let mut deletes = self.client.watch(WatchOptions::prefix(self.keys.delayed()).keys_only().without_puts());
        next_update(&mut deletes).await?;
        let mut searches = FuturesUnordered::new();
        searches.push(self.search(self.keys.delayed()).boxed());

        // Each delay gets one page in a round, so that a burst of one does not hold up the others.
        let mut this_round = BTreeSet::new();
        let mut next_round = BTreeSet::new();
        let mut promotions = FuturesUnordered::new();
        loop {
            if this_round.is_empty() {
                std::mem::swap(&mut this_round, &mut next_round);
            }
            if promotions.is_empty() && !this_round.is_empty() {
                let delays = (0..DELAYS_AT_ONCE).map_while(|_| this_round.pop_first()).collect();
                promotions.push(self.promote(delays).boxed());
            }

            let has_room = this_round.len() + next_round.len() < DELAYS_DUE_MAX;
            tokio::select! {
                biased;
                Some(unfinished) = promotions.next() => next_round.extend(unfinished?),
                Some(found) = searches.next(), if has_room => {
                    let (delays, resume) = found?;
                    next_round.extend(delays);
                    searches.extend(resume.map(|from| self.search(from).boxed()));
                }
                update = next_update(&mut deletes), if has_room => {
                    let deleted = update?.events.into_iter().filter_map(|event| self.keys.delay_at(&event.key));
                    next_round.extend(deleted.filter_map(|(delay_ms, is_timer)| is_timer.then_some(delay_ms)));
                }
            }
        }
    }

    /// Reads one page of keys. Returns the delays that may have due jobs, and the key at which to continue. The rest of the page's
    /// last delay is skipped, so the search takes one page for any number of jobs with equal delays.
    async fn search(&self, from: Bytes) -> Result<(Vec<u64>, Option<Bytes>), Error> {
        let rest = ScanOptions::range(from, key::prefix_end(&self.keys.delayed()));
        let rows = self.client.scan(rest.keys_only().limit(SEARCH_PAGE_KEYS).not_resumable()).fetch().await?;

        let mut jobs_without_timer = BTreeMap::<u64, i64>::new();
        for row in &rows {
            let (delay_ms, is_timer) = self.keys.delay_at(&row.key).ok_or_else(|| foreign(row))?;
            *jobs_without_timer.entry(delay_ms).or_default() += if is_timer { -1 } else { 1 };
        }

        let is_full = rows.len() as u64 == SEARCH_PAGE_KEYS;
        let unfinished = jobs_without_timer.keys().next_back().copied().filter(|_| is_full);
        let due = jobs_without_timer.into_iter().filter(|(_, jobs)| *jobs > 0).map(|(delay_ms, _)| delay_ms);
        Ok((due.chain(unfinished).collect(), unfinished.map(|delay_ms| key::prefix_end(&self.keys.delay(delay_ms)))))
    }

    /// Promotes one page of due jobs for each delay. Returns the delays that may have more.
    async fn promote(&self, delays: Vec<u64>) -> Result<Vec<u64>, Error> {
        let reads: Vec<_> = delays.iter().map(|delay_ms| self.read_due(*delay_ms)).collect();
        let pages = try_join_all(reads).await?;

        let mut jobs = Vec::new();
        let mut unfinished = Vec::new();
        for (delay_ms, (rows, has_more)) in delays.iter().zip(pages) {
            unfinished.extend(has_more.then_some(*delay_ms));
            for row in rows {
                // The wall clock in a version decides only the order among jobs of different delays that are all due.
                let pushed = Stored::read(0, &row)?;
                jobs.push((pushed.appended_at().ms() + delay_ms, lane_of(&pushed.job.order_key), row));
            }
        }
        jobs.sort_by_key(|(due_ms, ..)| *due_ms);

        let mut rest = &jobs[..];
        let mut batch_jobs = WINDOW_JOBS as usize;
        while !rest.is_empty() {
            let (now, later) = rest.split_at(rest.len().min(batch_jobs));
            let batch = now.iter().fold(WriteBatch::new(), |batch, (_, lane, row)| {
                let taken = batch.if_version(row.key.clone(), row.version).delete(row.key.clone());
                taken.append(self.keys.lane(*lane), row.value.clone())
            });
            match self.client.write(batch).await {
                Ok(_) => rest = later,
                Err(error) if error.kind() == ErrorKind::ConditionFailed => return Ok(delays),
                // The write has too many bytes or partitions.
                Err(error) if error.kind() == ErrorKind::Invalid && now.len() > 1 => batch_jobs = now.len() / 2,
                Err(error) => return Err(error),
            }
        }
        Ok(unfinished)
    }

    /// Returns a page of the due jobs of one delay, and whether there may be more.
    async fn read_due(&self, delay_ms: u64) -> Result<(Vec<Row>, bool), Error> {
        let mut keys = self.client.scan(ScanOptions::prefix(self.keys.delay(delay_ms)).keys_only().limit(1));
        let first = keys.try_next().await?;
        let Some((first, version)) = first.zip(keys.version()) else { return Ok((Vec::new(), false)) };

        // The timers sort before the jobs. The jobs are read at the same version, because later ones have timers too.
        let waiting = self.keys.waiting(delay_ms);
        let end = match first.key.strip_prefix(&self.keys.timers(delay_ms)[..]) {
            Some(first_timer) => [&waiting[..], first_timer].concat().into(),
            None => key::prefix_end(&waiting),
        };
        let due = ScanOptions::range(waiting, end).level(ReadLevel::Snapshot(version));
        let page = self.client.scan_pages(due.limit(WINDOW_JOBS.into()).page(WINDOW_JOBS, WINDOW_BYTES)).try_next().await?;
        let (rows, resume) = page.map(|page| (page.rows, page.resume)).unwrap_or_default();
        let has_more = resume.is_some() || rows.len() == WINDOW_JOBS as usize;
        Ok((rows, has_more))
    }
}
