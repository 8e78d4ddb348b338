//! The main loop of a worker, for the lifetime of one lease. [`Worker::serve`] does all the I/O, and [`Scheduler`] makes all the
//! decisions.
//!
//! ```text
//!   watch the workers --> claim lanes        watch the jobs --> read a lane --> run --> complete, or back off
//! ```

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use kontiki_client::{Client, Lease, ScanOptions, WatchOptions, WriteBatch};
use kontiki_types::{Error, ErrorKind, Version, key};
use tokio::time::sleep;

use super::assignment::{Assignment, Claim, assignments};
use super::lane::{Lane, WINDOW_BYTES, WINDOW_JOBS};
use super::run::{Run, lanes_lost, pause};
use super::stored::{Job, JobError, Keys, LANES, Stored};
use crate::calls::retry_transient;
use crate::lease_guard::LeaseGuard;
use crate::mirror::{Mirror, next_update};
use crate::panics;

/// The time within which a write that claims or releases lanes usually shows up in the watch on the workers' keys.
const CLAIMS_SHOW_AFTER: Duration = Duration::from_millis(100);

/// A lane (queue shard), and the version of this worker's claim on it. Results that belong to an earlier claim are ignored.
type Claimed = (usize, Version);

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
        let join = WriteBatch::new().put_with(&lease, self.keys.worker(&lease.id().to_string()), "");
        let (_lease_guard, _) = LeaseGuard::begin(&self.client, lease.clone(), join).await?;

        // Start the watch before reading any lane, so that no job is missed between the read and the watch.
        let mut pushes = self.client.watch(WatchOptions::prefix(self.keys.jobs()).keys_only().without_deletes().newest_only());
        next_update(&mut pushes).await?;

        let mut crew = Mirror::new(&self.client, WatchOptions::prefix(self.keys.crew()));
        let mut scheduler = Scheduler::new(self.keys.clone(), lease.clone());
        let mut in_doubt = pin!(lease.in_doubt());
        let mut claims = FuturesUnordered::new();
        let mut reads = FuturesUnordered::new();
        let mut runs = FuturesUnordered::new();
        let mut pauses = FuturesUnordered::new();
        loop {
            scheduler.take_and_leave_lanes()?;
            if claims.is_empty() {
                claims.extend(scheduler.claims_to_write().map(|batch| self.claim(batch)));
            }

            for (claimed, from) in scheduler.begin_reads() {
                reads.push(self.read(claimed, from));
            }

            while runs.len() < self.concurrency
                && let Some(((lane, claim), stored)) = scheduler.begin_run()
            {
                let run =
                    Run { client: self.client.clone(), keys: self.keys.clone(), attempts: self.attempts, lane, claim, stored };
                runs.push(async move {
                    let handled = async { handler(run.stored.job.clone()).await.map_err(|error| error.to_string()) };
                    let result =
                        AssertUnwindSafe(handled).catch_unwind().await.unwrap_or_else(|panic| Err(panics::describe(panic)));
                    (run.settle(result).boxed().await, run)
                });
            }

            tokio::select! {
                biased;
                () = &mut in_doubt => return Err(lanes_lost("no lease renewal was answered within the TTL")),
                update = crew.next() => if update?.1 {
                    scheduler.assignments = assignments(&self.keys, &scheduler.id, &crew.rows)
                        .ok_or_else(|| lanes_lost("it is no longer registered"))?;
                },
                Some(written) = claims.next() => written?,
                Some(read) = reads.next() => {
                    let (claimed, Read { jobs, unread, has_more }) = read?;
                    scheduler.change(claimed, |lane| lane.end_read(jobs, unread, has_more));
                }
                Some((claimed, order_key)) = pauses.next() => scheduler.change(claimed, |lane| lane.wake(&order_key)),
                Some((kept, run)) = runs.next() => {
                    let kept = kept?;
                    let claimed = (run.lane, run.claim);
                    let order_key = run.stored.job.order_key;
                    pauses.extend(kept.as_ref().map(|kept| after(pause(kept.job.failures), (claimed, order_key.clone()))));
                    scheduler.change(claimed, |lane| lane.end_run(&order_key, kept));
                }
                update = next_update(&mut pushes) => update?.events.iter().for_each(|event| scheduler.pushed(&event.key)),
            }
        }
    }

    /// Writes a batch that claims or releases lanes. The worker learns the outcome from its watch on the workers' keys.
    async fn claim(&self, batch: WriteBatch) -> Result<(), Error> {
        match self.client.write(batch).boxed().await {
            Err(error) if !error.is_retryable() && error.kind() != ErrorKind::ConditionFailed => Err(error),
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

/// The lanes (queue shards) that a worker holds, and the logic that decides what it does next. It does no I/O.
struct Scheduler {
    keys: Keys,
    lease: Lease,
    id: String,
    /// The claim and assignment of every lane. Empty until the set of workers is known.
    assignments: Vec<Assignment>,
    lanes: BTreeMap<usize, Lane>,
    /// For each lane, the version of the last claim that this worker gave up. The worker never runs jobs under that claim again.
    left: [Version; LANES],
}

impl Scheduler {
    fn new(keys: Keys, lease: Lease) -> Self {
        Self {
            keys,
            id: lease.id().to_string(),
            lease,
            assignments: Vec::new(),
            lanes: BTreeMap::new(),
            left: [Version::ZERO; LANES],
        }
    }

    /// Starts serving the lanes that this worker has claimed. Gives up each lane that is now assigned to another worker, once
    /// none of its jobs is running.
    fn take_and_leave_lanes(&mut self) -> Result<(), Error> {
        for (at, assignment) in self.assignments.iter().enumerate() {
            match (self.lanes.get(&at), assignment.claim) {
                (None, Claim::Own(claim)) if claim > self.left[at] && assignment.is_due => {
                    self.lanes.insert(at, Lane::new(claim, self.keys.lane(at)));
                }
                (None, Claim::Own(claim)) => self.left[at] = claim,
                (Some(lane), claim) if claim != Claim::Own(lane.claim) => return Err(lanes_lost("a claim has ended")),
                (Some(lane), _) if !assignment.is_due && lane.running == 0 => {
                    self.left[at] = lane.claim;
                    self.lanes.remove(&at);
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns the batch that claims the free lanes assigned to this worker, and releases the lanes that it gave up.
    fn claims_to_write(&self) -> Option<WriteBatch> {
        let batch =
            self.assignments.iter().enumerate().fold(WriteBatch::new(), |batch, (at, assignment)| match assignment.claim {
                Claim::Free if assignment.is_due => {
                    batch.if_absent(self.keys.claim(at)).put_with(&self.lease, self.keys.claim(at), self.id.clone())
                }
                Claim::Own(claim) if claim == self.left[at] => {
                    batch.if_version(self.keys.claim(at), claim).delete(self.keys.claim(at))
                }
                _ => batch,
            });
        (!batch.is_empty()).then_some(batch)
    }

    fn begin_reads(&mut self) -> Vec<(Claimed, Bytes)> {
        self.lanes.iter_mut().filter_map(|(at, lane)| Some(((*at, lane.claim), lane.begin_read()?))).collect()
    }

    /// Takes the oldest runnable job from the lanes that are still assigned to this worker.
    fn begin_run(&mut self) -> Option<(Claimed, Stored)> {
        let kept = self.lanes.iter_mut().filter(|(at, _)| self.assignments[**at].is_due);
        let (_, at, lane) = kept.filter_map(|(at, lane)| Some((lane.oldest_ready()?, *at, lane))).min_by_key(|ready| ready.0)?;
        Some(((at, lane.claim), lane.begin_run()?))
    }

    fn pushed(&mut self, key: &[u8]) {
        if let Some(lane) = self.keys.lane_at(key).and_then(|at| self.lanes.get_mut(&at)) {
            lane.has_more = true;
        }
    }

    fn change(&mut self, (at, claim): Claimed, change: impl FnOnce(&mut Lane)) {
        if let Some(lane) = self.lanes.get_mut(&at).filter(|lane| lane.claim == claim) {
            change(lane);
        }
    }
}
