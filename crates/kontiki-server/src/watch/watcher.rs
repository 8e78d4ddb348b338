//! One watch on one replica. Its position is its frontier, the version up to which each part of its
//! range has been delivered. It reads from the event buffer where possible, and otherwise from
//! history.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use kontiki_client::rpc::{Answers, Delivery};
use kontiki_raft::Group;
use kontiki_storage::mvcc::{Backlog, Between, Events};
use kontiki_types::command::Route;
use kontiki_types::watch::{Event, Frontier, Subscription};
use kontiki_types::{CallError, Reject, Version, limits};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};

use super::dispatcher;
use crate::state::feeds::{Feed, Progress, SharedSubscription};
use crate::state::this_node::ThisNode;

/// The maximum number of pieces (key ranges with their own version) in a watch's position. A resume
/// token has a few pieces for each partition that it has covered, and catching up each piece takes
/// a separate message.
const PIECES_MAX: usize = 4096;
/// The memory overhead of one piece of a resume token, in addition to its key.
const PIECE_BYTES: usize = 64;
/// A watch takes one more admission slot for every this many bytes of its resume token.
const SLOT_BYTES: usize = 1024;
/// The minimum interval between two reports of progress to one watch. Writes outside the watched
/// range advance the closed version too, and may be very frequent.
const REPORT_EVERY: Duration = Duration::from_millis(25);

static NO_EVENTS: LazyLock<Arc<Vec<Event>>> = LazyLock::new(Arc::default);

/// Lets the watches of one caller read history one at a time, so that a caller that stops reading
/// holds only one page.
#[derive(Clone)]
pub(crate) struct HistoryQueue(Arc<Semaphore>);

impl Default for HistoryQueue {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(1)))
    }
}

/// Returns the stream of a watch's deliveries, the first of which is immediate. The caller must
/// have checked permissions and the route.
pub(crate) fn watch(
    this: &ThisNode,
    group: &Group,
    route: Route,
    asked: Subscription,
    history_queue: HistoryQueue,
) -> Result<Answers<Delivery>, CallError> {
    let at = asked.after.within(&asked.range);
    let (pieces, bytes) = at.pieces(&asked.range).fold((0, 0), |(pieces, bytes), (piece, _)| {
        (pieces + 1, bytes + PIECE_BYTES + piece.start.len())
    });
    limits::at_most("pieces of a mark in one partition", pieces, PIECES_MAX)?;

    let permit = this.feeds.admit(1 + bytes / SLOT_BYTES)?;
    let (feed, subscription) = dispatcher::subscribe(this, group, route.epoch.bounds, &asked);
    this.metrics.watch.watches.inc();

    let watcher = Watcher {
        this: this.clone(),
        feed,
        subscription,
        at,
        complete_at: None,
        ticks: None,
        delivered: Version::ZERO,
        report_at: asked.reports_progress.then(Instant::now),
        history_queue,
        backlog: None,
        _permit: permit,
    };

    let deliveries = stream::try_unfold(watcher, |mut watcher| async {
        let next =
            watcher.next().await.inspect_err(|error| watcher.this.metrics.watch.ended(error));
        next.map(|delivery| Some((delivery, watcher)))
    });
    Ok(deliveries.boxed())
}

struct Watcher {
    this: ThisNode,
    feed: Arc<Feed>,
    subscription: Arc<SharedSubscription>,
    at: Frontier,
    complete_at: Option<Instant>,
    /// The feed's tick count at the last delivery.
    ticks: Option<u64>,
    /// The lowest version of the last delivery's position.
    delivered: Version,
    /// The earliest time for the next report of progress, if the watch has asked for them.
    report_at: Option<Instant>,
    history_queue: HistoryQueue,
    /// Set while an ordered watch reads from the engine.
    backlog: Option<Arc<Backlog>>,
    _permit: OwnedSemaphorePermit,
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.feed.unsubscribe(&self.subscription);
        self.this.metrics.watch.watches.dec();
    }
}

impl Watcher {
    async fn next(&mut self) -> Result<Delivery, CallError> {
        let subscription = self.subscription.clone();
        loop {
            let woken = subscription.wake.notified();
            let (progress, hits) = self.feed.progress_of(&subscription);
            let upto = progress.closed.min(subscription.until);
            let before = self.at.as_even();
            if let Some(at) = before {
                self.at = Frontier::even(hits.quiet_upto(at).min(upto).max(at));
            }

            match (&progress.ended, self.missing(upto)) {
                // Deliver the final position before the error, because it is the best one to resume
                // from.
                (Some(_), _) if self.at.as_even() != before => {
                    return Ok(self.deliver(NO_EVENTS.clone(), &progress));
                }
                (Some(why), _) => return Err(CallError::clone(why)),
                (None, Some(missing)) => {
                    let events = self.read(missing).await?;
                    if !events.is_empty()
                        || self.ticks != Some(progress.ticks)
                        || self.at.as_even().is_none()
                        || self.at.as_even() == Some(subscription.until)
                    {
                        return Ok(self.deliver(events, &progress));
                    }
                    tokio::task::consume_budget().await;
                }
                (None, None) if self.ticks != Some(progress.ticks) => {
                    return Ok(self.deliver(NO_EVENTS.clone(), &progress));
                }
                (None, None) => match self.report_at {
                    None => woken.await,
                    Some(at) if self.has_progress() && at <= Instant::now() => {
                        self.report_at = Some(Instant::now() + REPORT_EVERY);
                        return Ok(self.deliver(NO_EVENTS.clone(), &progress));
                    }
                    Some(at) => tokio::select! {
                        biased;
                        () = woken => {}
                        () = Box::pin(self.report_due(at, progress.closed)) => {}
                    },
                },
            }
        }
    }

    /// Returns whether the position has advanced since the last delivery.
    fn has_progress(&self) -> bool {
        self.at.lowest() > self.delivered
    }

    /// Waits until `at`, and until there may be progress to report. The watch has seen the feed at
    /// version `closed`.
    async fn report_due(&self, at: Instant, closed: Version) {
        if !self.has_progress() {
            self.feed.closed_above(closed).await;
        }
        if at > Instant::now() {
            sleep_until(at).await;
        }
    }

    /// Returns what to read next, up to version `upto`, if anything. If parts of the range are at
    /// different versions, the lagging parts catch up first, so that the position does not fragment
    /// further.
    fn missing(&self, mut upto: Version) -> Option<Between> {
        if self.at.as_even().is_none() {
            upto = upto.min(self.at.highest());
        }
        let (range, after) = (self.at.lowest() < upto)
            .then(|| self.at.pieces(&self.subscription.range).find(|(_, at)| *at < upto))??;
        Some(Between { range, after, upto, filters: self.subscription.filters })
    }

    /// Reads one page, and advances the watch's position past it. The first delivery never waits
    /// for the disk.
    async fn read(&mut self, missing: Between) -> Result<Arc<Vec<Event>>, CallError> {
        if let Some(events) = self.take_shared() {
            return Ok(events);
        }

        let page = match self.feed.reader.events_in_memory(&missing)? {
            Some(page) => {
                self.backlog = None;
                page
            }
            None if self.ticks.is_none() => return Ok(NO_EVENTS.clone()),
            None => {
                let turn = self.history_queue.0.clone().acquire_owned().await;
                if let Some(events) = self.take_shared() {
                    return Ok(events);
                }
                let page = Box::pin(self.read_engine(missing.clone())).await;
                drop(turn);
                page?
            }
        };

        let reached = self.at.with(&self.subscription.range, &missing.range, &page.reached);
        let from = std::mem::replace(&mut self.at, reached);
        let Some(last) = page.events.last() else { return Ok(NO_EVENTS.clone()) };
        self.this
            .metrics
            .watch
            .lag(Duration::from_millis(self.this.wall_ms().saturating_sub(last.version.ms())));

        let events = Arc::new(page.events);
        self.subscription.share(from, &events, self.at.clone());
        Ok(events)
    }

    fn take_shared(&mut self) -> Option<Arc<Vec<Event>>> {
        let (events, reached) = self.subscription.shared(&self.at)?;
        self.at = reached;
        Some(events)
    }

    /// Reads a page of history. It runs in its own task, so that a caller that stops polling cannot
    /// hold a slot that other watchers need.
    async fn read_engine(&mut self, missing: Between) -> Result<Events, CallError> {
        // Only ordered watches set a highest version.
        if self.backlog.is_none()
            && self.subscription.until < Version::MAX
            && !missing.filters.newest_only
        {
            self.backlog = Some(self.this.feeds.backlogs.backlog(self.subscription.range.clone()));
        }

        let backlog = self.backlog.clone();
        let this = self.this.clone();
        let reader = self.feed.reader.clone();
        let reading = self.this.feeds.runtime.spawn(async move {
            let _permit = this.feeds.pages.acquire().await;
            this.metrics.watch.pages.inc();
            this.replicas
                .read_blocking(move || reader.events_with(&missing, backlog.as_ref()))
                .await
        });
        match reading.await {
            // The replica was replaced meanwhile. The watcher did not request a future version, so
            // the error is transient.
            Ok(Ok(Err(CallError::Reject(future @ Reject::VersionInFuture { .. })))) => {
                Err(CallError::unavailable(future.to_string()))
            }
            Ok(Ok(page)) => page,
            Ok(Err(hangs)) => Err(hangs),
            Err(_) => Err(CallError::unavailable(format!("{} has stopped", self.this.node))),
        }
    }

    fn deliver(&mut self, events: Arc<Vec<Event>>, progress: &Progress) -> Delivery {
        if let Some((at, _)) =
            progress.freshness.filter(|(_, version)| *version <= self.at.lowest())
        {
            self.complete_at = Some(at);
        }
        self.ticks = Some(progress.ticks);
        self.delivered = self.at.lowest();
        self.this.metrics.watch.events.inc_by(events.len() as u64);
        Delivery {
            events,
            reached: self.at.clone(),
            complete_at: self.complete_at,
            made_at: Instant::now(),
        }
    }
}
