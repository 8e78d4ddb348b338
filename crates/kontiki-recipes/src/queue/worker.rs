//! The main loop of a worker, for the lifetime of one lease.
//!
//! ```text
//!   watch the workers --> own lanes --+
//!   watch the jobs, timers -----------+--> step: file jobs, record starts --> run --> complete, or record the failure
//! ```

use std::pin::{Pin, pin};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FusedFuture};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use kontiki_client::{Client, Watch, WatchOptions, WriteBatch};
use kontiki_types::{Error, ErrorKind};
use tokio::time::{Instant, Sleep, sleep, sleep_until, timeout};

use super::adopter::{self, Takeover};
use super::context::Context;
use super::crew::{self, Membership, lease_lost};
use super::job::{Job, JobError};
use super::lanes::Lanes;
use super::policy::Policy;
use super::report::Reporter;
use super::step::{Step, Stepped};
use super::stored::{Keys, LANES, Slot};
use super::{clock, run, sweep};
use crate::calls::RETRY_AFTER;
use crate::mirror::{Mirror, next_update};

/// The interval at which a worker reports, reads the cluster's clock and sweeps a page.
const TICK: Duration = Duration::from_secs(10);
/// The pause after a step has lost against another write.
const CONFLICT_PAUSE: Duration = Duration::from_millis(10);

pub(super) struct Worker<'a> {
    pub(super) client: &'a Client,
    pub(super) keys: Keys,
    pub(super) policy: &'a Policy,
    pub(super) reporter: Reporter,
    pub(super) concurrency: usize,
}

impl Worker<'_> {
    /// Processes jobs until an error occurs, or until `stop` has resolved and the jobs have ended or had their `grace`.
    pub(super) async fn serve(
        &self,
        handler: &impl AsyncFn(Job) -> Result<WriteBatch, JobError>,
        mut stop: Pin<&mut impl FusedFuture<Output = ()>>,
        grace: Duration,
    ) -> Result<(), Error> {
        let mut membership = tokio::select! {
            biased;
            () = &mut stop => return Ok(()),
            joined = Membership::join(self.client, &self.keys, self.policy.ttl).boxed() => joined?,
        };
        let lease = membership.lease.clone();
        let context = &Context::new(self.client, &self.keys, self.policy, &self.reporter, lease.id().to_string());
        context.clock.observe(membership.joined);
        let mut dispatcher = Dispatcher::new(context, self.concurrency);

        let mut in_doubt = pin!(lease.in_doubt());
        let mut runs = FuturesUnordered::new();
        let mut deadline = FuturesUnordered::<Sleep>::new();
        let mut has_dropped_steps = false;
        let mut started = Vec::new();
        while deadline.is_empty() || !runs.is_empty() {
            for started in started.drain(..) {
                runs.push(run::run(context, started, handler));
            }
            let running = runs.len();
            dispatcher.begin_steps();
            membership.may_have_jobs = has_dropped_steps || !runs.is_empty() || !dispatcher.steps.is_empty();
            tokio::select! {
                biased;
                () = &mut in_doubt => return Err(lease_lost("no renewal was answered within the TTL")),
                () = &mut stop => {
                    has_dropped_steps = dispatcher.stop(membership.stopping());
                    deadline.push(sleep(grace));
                }
                Some(()) = deadline.next() => break,
                Some(ran) = runs.next() => {
                    // The slots of jobs that have ended together go to one step.
                    let mut ran = Some(ran);
                    while let Some(order_key) = ran {
                        dispatcher.lanes.end_run(&order_key?);
                        ran = runs.next().now_or_never().flatten();
                    }
                }
                stepped = dispatcher.next(&membership, running).boxed() => started = stepped?.started,
            }
        }

        membership.may_have_jobs = has_dropped_steps || !runs.is_empty();
        drop(runs);
        report(context, 0);
        // In an outage, the lease expires instead.
        timeout(self.policy.ttl, membership.leave()).await.ok();
        Ok(())
    }
}

fn report(context: &Context<'_>, running: usize) {
    let Policy { late_after, on_report, .. } = context.policy;
    context.reporter.send(running, *late_after, |report| on_report.iter().for_each(|on_report| on_report(report)));
}

/// Everything that a worker does beside running jobs.
struct Dispatcher<'a> {
    context: &'a Context<'a>,
    lanes: Lanes,
    steps: FuturesUnordered<BoxFuture<'a, (Step, Result<Stepped<'a>, Error>)>>,
    crew: Mirror,
    changes: Watch,
    /// No lane is read before the watch on the jobs has begun, so that no change is missed in between.
    is_watching: bool,
    is_stopping: bool,
    takeover: Option<Takeover>,
    /// Each of these holds one future at most.
    crew_write: FuturesUnordered<BoxFuture<'a, Result<(), Error>>>,
    adopter: FuturesUnordered<BoxFuture<'a, Error>>,
    chores: FuturesUnordered<BoxFuture<'a, Option<Bytes>>>,
    sweep_from: Bytes,
    tick_at: Instant,
}

impl<'a> Dispatcher<'a> {
    fn new(context: &'a Context<'a>, concurrency: usize) -> Self {
        let Context { client, keys, .. } = *context;
        // Unordered: the events only wake lanes.
        let changes = client.watch(WatchOptions::prefix(keys.jobs()).keys_only().without_deletes().newest_only().unordered());
        Self {
            context,
            lanes: Lanes::new(concurrency),
            steps: FuturesUnordered::new(),
            crew: Mirror::in_order(client, WatchOptions::prefix(keys.crew())),
            changes,
            is_watching: false,
            is_stopping: false,
            takeover: None,
            crew_write: FuturesUnordered::new(),
            adopter: FuturesUnordered::new(),
            chores: FuturesUnordered::new(),
            // Workers begin in different lanes, so that frequent deploys leave none unswept.
            sweep_from: keys.filed_in(crc32fast::hash(context.id.as_bytes()) as usize % LANES),
            tick_at: Instant::now() + TICK,
        }
    }

    fn begin_steps(&mut self) {
        let context = self.context;
        while let Some(step) = self.lanes.begin_step() {
            let taken = async move {
                let stepped = step.take(context).await;
                (step, stepped)
            };
            self.steps.push(taken.boxed());
        }
    }

    /// Starts nothing more. Returns whether steps were in progress, which may still record starts.
    fn stop(&mut self, stopping: WriteBatch) -> bool {
        let client = self.context.client;
        self.is_stopping = true;
        self.lanes.assign(None);
        self.adopter.clear();
        // If the write fails, the lanes move when the worker has left.
        self.crew_write =
            [async move { client.write(stopping).await.map(drop).or(Ok::<(), Error>(())) }.boxed()].into_iter().collect();
        !std::mem::take(&mut self.steps).is_empty()
    }

    /// Handles one event. This is cancel safe.
    async fn next(&mut self, membership: &Membership, running: usize) -> Result<Stepped<'a>, Error> {
        let context = self.context;
        if self.takeover == Some(Takeover::Ready) && self.crew_write.is_empty() && !self.is_stopping {
            self.crew_write.push(adopter::take_over(context, membership.lease.clone(), self.crew.rows.clone()).boxed());
        }

        let wake_at = self.lanes.next_timer().map_or(self.tick_at, |timer| timer.min(self.tick_at));
        tokio::select! {
            biased;
            update = self.crew.next(), if self.is_watching && !self.is_stopping => if update?.1 {
                self.assign()?;
            },
            Some(written) = self.crew_write.next() => written?,
            Some(error) = self.adopter.next() => return Err(error),
            Some(swept) = self.chores.next() => self.sweep_from = swept.unwrap_or_else(|| self.sweep_from.clone()),
            () = sleep_until(wake_at) => self.wake(running),
            Some((step, stepped)) = self.steps.next() => {
                let stepped = stepped.or_else(|error| self.after_failed_step(error))?;
                self.lanes.end_step(&step, &stepped);
                return Ok(stepped);
            }
            update = next_update(&mut self.changes), if !self.is_stopping => {
                self.is_watching = true;
                for event in update?.events {
                    let Some(lane) = context.keys.lane_at(&event.key) else { continue };
                    self.lanes.wake(lane, matches!(context.keys.slot(&event.key), Ok(Slot::Pushed { .. })).into());
                }
            }
        }
        Ok(Stepped::default())
    }

    fn after_failed_step(&self, error: Error) -> Result<Stepped<'a>, Error> {
        let pause = match error.kind() {
            ErrorKind::ConditionFailed => CONFLICT_PAUSE,
            kind if error.is_transient() || matches!(kind, ErrorKind::QuotaExceeded | ErrorKind::Version) => RETRY_AFTER,
            _ => return Err(error),
        };
        tracing::debug!(queue = self.context.reporter.queue, %error, "a worker repeats a step");
        Ok(Stepped { wait: Some(pause), ..Stepped::default() })
    }

    fn assign(&mut self) -> Result<(), Error> {
        let Context { keys, ref id, reporter, .. } = *self.context;
        let rank = crew::rank(keys, id, &self.crew.rows).ok_or_else(|| lease_lost("it is no longer registered"))?;
        let takeover = Takeover::of(keys, &self.crew.rows);
        if self.takeover.replace(takeover) != Some(takeover) && takeover == Takeover::Waits {
            tracing::warn!(queue = reporter.queue, "a worker waits until the workers of Kontiki 0.1.12 and older have stopped");
        }

        let is_serving = takeover == Takeover::Done && !self.crew.rows.contains_key(&keys.paused());
        self.lanes.assign(is_serving.then_some(rank));
        match (self.lanes.is_first(), self.adopter.is_empty()) {
            (true, true) => self.adopter.push(adopter::adopt_delayed(self.context).boxed()),
            (false, false) => self.adopter.clear(),
            _ => {}
        }
        Ok(())
    }

    fn wake(&mut self, running: usize) {
        self.lanes.fire_timers();
        if Instant::now() < self.tick_at {
            return;
        }

        self.tick_at = Instant::now() + TICK;
        self.lanes.inspect();
        report(self.context, running);
        if self.chores.is_empty() {
            self.chores.push(chores(self.context, self.lanes.is_first().then(|| self.sweep_from.clone())).boxed());
        }
    }
}

/// Reads the clock, and sweeps a page if one is given. Returns the start of the next page. A failure only postpones both.
async fn chores(context: &Context<'_>, sweep_from: Option<Bytes>) -> Option<Bytes> {
    let postponed = |error: &Error| tracing::debug!(queue = context.reporter.queue, %error, "a worker postpones its sweep");
    context.clock.observe(clock::read(context.client, context.keys).await.inspect_err(postponed).ok()?);
    sweep::sweep(context, sweep_from?).await.inspect_err(postponed).ok()
}
