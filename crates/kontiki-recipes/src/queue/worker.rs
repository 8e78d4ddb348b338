//! The main loop of a worker, for the lifetime of one lease. It does all the I/O, and the scheduler makes all the decisions.
//!
//! ```text
//!   watch the workers --> claim lanes        watch the jobs --> read a lane --> run --> complete, or back off
//! ```

use std::convert::Infallible;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use kontiki_client::{Client, ScanOptions, WatchOptions, WriteBatch};
use kontiki_types::{Error, ErrorKind, key};
use tokio::time::sleep;

use super::assignment::Crew;
use super::delayed::Promoter;
use super::job::{Job, JobError};
use super::lane::{Next, WINDOW_BYTES, WINDOW_JOBS};
use super::run::{Run, lanes_lost, pause};
use super::scheduler::{Claimed, Scheduler};
use super::stored::{Keys, Stored, WORKER_VALUE, lane_in};
use crate::calls::retry_transient;
use crate::lease_guard::LeaseGuard;
use crate::mirror::{Mirror, next_update};
use crate::panics;

/// The time within which a write that claims or releases lanes usually shows up in the watch on the workers' keys.
const CLAIMS_SHOW_AFTER: Duration = Duration::from_millis(100);

/// The settings of one worker.
pub(super) struct Worker {
    pub(super) client: Client,
    pub(super) keys: Keys,
    pub(super) ttl: Duration,
    pub(super) attempts: u32,
    pub(super) concurrency: usize,
}

impl Worker {
    /// Registers the worker, and processes jobs until an error occurs.
    pub(super) async fn serve(&self, handler: &impl AsyncFn(Job) -> Result<WriteBatch, JobError>) -> Result<Infallible, Error> {
        let lease = self.client.new_lease(self.keys.crew(), self.ttl);
        let worker_key = self.keys.worker(&lease.id().to_string());
        let join = WriteBatch::new().put_with(&lease, worker_key.clone(), WORKER_VALUE);
        let (_lease_guard, _) = LeaseGuard::begin(&self.client, lease.clone(), join).await?;

        // Start the watch before reading any lane, so that no job is missed between the read and the watch.
        let mut pushes = self.client.watch(WatchOptions::prefix(self.keys.jobs()).keys_only().without_deletes().newest_only());
        next_update(&mut pushes).await?;

        // A claim on a lane must not be seen before the claims on its running jobs.
        let mut crew = Mirror::in_order(&self.client, WatchOptions::prefix(self.keys.crew()));
        let mut scheduler = Scheduler::new(self.keys.clone(), lease.clone());
        let mut in_doubt = pin!(lease.in_doubt());
        let mut promoter = FuturesUnordered::new();
        let mut claims = FuturesUnordered::new();
        let mut reads = FuturesUnordered::new();
        let mut runs = FuturesUnordered::new();
        let mut pauses = FuturesUnordered::new();
        loop {
            scheduler.take_and_leave_lanes()?;
            if claims.is_empty() {
                claims.extend(scheduler.claims_to_write().map(|batch| self.claim(batch)));
            }

            match (scheduler.crew.promotes, promoter.is_empty()) {
                (true, true) => promoter.push(Promoter { client: &self.client, keys: &self.keys }.run().boxed()),
                (false, false) => promoter.clear(),
                _ => {}
            }

            while runs.len() < self.concurrency
                && let Some((claimed, mut next)) = scheduler.begin_run()
            {
                let worker_key = worker_key.clone();
                runs.push(async move {
                    let (stored, prefetched) = self.load(&mut next).boxed().await?;
                    let Some(stored) = stored else { return Ok(Ran { claimed, next, prefetched, failures: None }) };
                    let run = Run::new(&self.client, &self.keys, worker_key, stored);
                    let handled = async { handler(run.job()).await.map_err(|error| error.to_string()) };
                    let result =
                        AssertUnwindSafe(handled).catch_unwind().await.unwrap_or_else(|panic| Err(panics::describe(panic)));
                    let failures = run.settle(result, self.attempts).boxed().await?;
                    Ok::<_, Error>(Ran { claimed, next, prefetched, failures })
                });
            }

            for (claimed, from) in scheduler.begin_reads() {
                reads.push(self.read(claimed, from));
            }

            tokio::select! {
                biased;
                () = &mut in_doubt => return Err(lanes_lost("no lease renewal was answered within the TTL")),
                update = crew.next() => if update?.1 {
                    scheduler.crew = Crew::read(&self.keys, &scheduler.id, &crew.rows)
                        .ok_or_else(|| lanes_lost("it is no longer registered"))?;
                },
                Some(error) = promoter.next() => return Err(error),
                Some(written) = claims.next() => written?,
                Some((claimed, order_key)) = pauses.next() => scheduler.change(claimed, |lane| lane.wake(&order_key)),
                Some(ran) = runs.next() => {
                    let Ran { claimed, next: Next { number, order_key, .. }, prefetched, failures } = ran?;
                    scheduler.end_run(number);
                    if let Some(failures) = failures {
                        scheduler.change(claimed, |lane| lane.back_off(&order_key));
                        pauses.push(after(pause(failures), (claimed, order_key)));
                    } else {
                        scheduler.change(claimed, |lane| lane.remove_first(&order_key, prefetched));
                    }
                }
                update = next_update(&mut pushes) => update?.events.iter().for_each(|event| scheduler.pushed(&event.key)),
                // This comes last, because an embedded node has the next page of a long backlog ready at once.
                Some(read) = reads.next() => {
                    let (claimed, Read { jobs, unread, has_more }) = read?;
                    scheduler.change(claimed, |lane| lane.end_read(jobs, unread, has_more));
                }
            }
        }
    }

    /// Writes a batch that claims or releases lanes and jobs. The worker learns the outcome from its watch on the workers' keys.
    async fn claim(&self, batch: WriteBatch) -> Result<(), Error> {
        match self.client.write(batch).boxed().await {
            Err(error) if !error.is_transient() && error.kind() != ErrorKind::ConditionFailed => Err(error),
            _ => after(CLAIMS_SHOW_AFTER, Ok(())).await,
        }
    }

    /// Reads one page of a lane's jobs.
    async fn read(&self, claimed: Claimed, from: Bytes) -> Result<(Claimed, Read), Error> {
        let rest = ScanOptions::range(from.clone(), key::prefix_end(&self.keys.lane(claimed.0)));
        let rest = rest.limit(WINDOW_JOBS.into()).page(WINDOW_JOBS, WINDOW_BYTES);
        let page = retry_transient(|| {
            let mut pages = self.client.scan_pages(rest.clone());
            async move { pages.try_next().await }
        });
        let (rows, resume) = page.await?.map(|page| (page.rows, page.resume)).unwrap_or_default();
        let has_more = resume.is_some() || rows.len() == WINDOW_JOBS as usize;
        let unread = resume.or_else(|| rows.last().map(|last| key::successor(&last.key))).unwrap_or(from);
        let jobs = rows.iter().map(|row| Stored::read(claimed.0, row)).collect::<Result<_, _>>()?;
        Ok((claimed, Read { jobs, unread, has_more }))
    }

    /// Returns a job that is about to run, unless it has left the queue, and the successors that were read with it.
    async fn load(&self, next: &mut Next) -> Result<(Option<Stored>, Vec<Stored>), Error> {
        if let Some(stored) = next.cached.take() {
            return Ok((Some(stored), Vec::new()));
        }

        let keys: Vec<_> = [next.number].iter().chain(&next.prefetch).map(|number| self.keys.job(*number)).collect();
        let rows = retry_transient(|| self.client.get_many(&keys)).await?;
        let lane = lane_in(next.number);
        let mut jobs = rows.iter().map(|row| row.as_ref().map(|row| Stored::read(lane, row)));
        let stored = jobs.next().flatten().transpose()?;
        Ok((stored, jobs.flatten().collect::<Result<_, _>>()?))
    }
}

async fn after<T>(pause: Duration, value: T) -> T {
    sleep(pause).await;
    value
}

/// One page of a lane's jobs.
struct Read {
    jobs: Vec<Stored>,
    unread: Bytes,
    has_more: bool,
}

/// The outcome of an attempt at a job.
struct Ran {
    claimed: Claimed,
    next: Next,
    prefetched: Vec<Stored>,
    /// The number of the job's failures, if it is still queued.
    failures: Option<u32>,
}
