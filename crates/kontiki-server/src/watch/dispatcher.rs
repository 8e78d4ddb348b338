//! The dispatcher: a task that advances one replica's `Feed` and wakes its watchers, for as long as
//! the replica is watched.

use std::sync::Arc;
use std::time::Duration;

use kontiki_client::toolkit::moving_clock_at;
use kontiki_raft::Group;
use kontiki_types::watch::Subscription;
use kontiki_types::{Bytes, CallError, ClockKind, KeyRange, Reject, Version, key};
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use crate::state::feeds::{Feed, SharedSubscription};
use crate::state::this_node::ThisNode;

/// How often every watcher is sent its resume token and its staleness.
const TICK: Duration = Duration::from_millis(500);
/// How long a feed outlives its last watch. A new watch often follows soon, because clients that
/// wait for a lock watch briefly, and a client may be reconnecting.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The clock of an idle watched partition is advanced once it is older than the retention period
/// divided by this.
const MOVES_PER_RETENTION: u32 = 8;

/// Subscribes to a replica's feed, and starts the feed if there is none for this range epoch.
pub(super) fn subscribe(
    this: &ThisNode,
    group: &Group,
    range_epoch: u64,
    asked: &Subscription,
) -> (Arc<Feed>, Arc<SharedSubscription>) {
    let mut all = this.feeds.all.lock();
    if let Some(feed) = all
        .get(&group.partition())
        .filter(|feed| feed.range_epoch == range_epoch && !feed.has_ended())
    {
        return (feed.clone(), feed.subscribe(asked));
    }
    let reader = group.reader();
    reader.keep_tail(this.feeds.event_buffer_bytes / (all.len() + 1));
    // Start at version zero, because the dispatcher must first check that the replica has this
    // range epoch.
    let feed = Arc::new(Feed::new(reader.clone(), range_epoch, Version::ZERO));
    all.insert(group.partition(), feed.clone());
    let mut dispatcher = Dispatcher {
        this: this.clone(),
        group: group.clone(),
        feed: feed.clone(),
        sample: None,
        moved: None,
    };
    if let Err(why) = dispatcher.advance_feed(true) {
        feed.end(why);
    }
    let subscription = feed.subscribe(asked);
    drop(all);
    this.feeds.runtime.spawn(this.loops.watched("dispatching watch events", dispatcher.run()));
    (feed, subscription)
}

/// An instant at which the replica was up to date, and its clock at that time. The feed publishes
/// the pair as `freshness` once that version is closed, meaning that no further write can appear at
/// or below it.
#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    clock: Version,
    /// Whether transactions held locks when the sample was taken. Their commits may already have
    /// been acknowledged, at a version above `clock`.
    has_locks: bool,
}

struct Dispatcher {
    this: ThisNode,
    group: Group,
    feed: Arc<Feed>,
    sample: Option<Sample>,
    /// The partition's clock, and when it was first seen at that value or last asked to advance.
    moved: Option<(Version, Instant)>,
}

impl Dispatcher {
    async fn run(mut self) {
        let mut applied = self.group.applied();
        let mut ticks = interval_at(Instant::now() + TICK, TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        applied.mark_changed();
        self.move_clock();
        let stopping = self.this.stopping.clone();
        let mut stopped = std::pin::pin!(stopping.cancelled());
        loop {
            let ticks = tokio::select! {
                biased;
                () = &mut stopped => return,
                _ = ticks.tick() => true,
                changed = applied.changed() => if changed.is_ok() { false } else { return },
            };
            if let Err(why) = self.advance_feed(ticks) {
                return self.feed.end(why);
            }
            if ticks && !self.on_tick() {
                return;
            }
        }
    }

    fn advance_feed(&mut self, ticks: bool) -> Result<(), CallError> {
        let reader = &self.feed.reader;
        if ticks && self.sample.is_none() {
            let at = Instant::now();
            self.sample = self.group.age().and_then(|age| at.checked_sub(age)).map(|at| {
                let has_locks = !reader.locks().is_empty();
                Sample { at, clock: reader.clock(), has_locks }
            });
        }
        let closed = reader.closed();
        let are_gone = |sample: &Sample| {
            reader.locks().iter().all(|(_, held)| held.vote.version > sample.clock)
        };
        if let Some(sample) =
            self.sample.as_mut().filter(|sample| sample.has_locks && are_gone(sample))
        {
            sample.clock = reader.clock();
            sample.has_locks = false;
        }
        // Check this last, so that everything read above belongs to this range epoch.
        if reader.serving_bounds() != Some(self.feed.range_epoch) {
            return Err(Reject::StaleEpoch {
                partition: self.group.partition(),
                descriptors: Vec::new(),
            }
            .into());
        }
        let freshness = self.sample.take_if(|sample| !sample.has_locks && sample.clock <= closed);
        self.feed.advance(closed, freshness.map(|sample| (sample.at, sample.clock)), ticks);
        Ok(())
    }

    /// Does the periodic work of a tick. Returns whether the feed continues.
    fn on_tick(&mut self) -> bool {
        let all = self.this.feeds.all.lock();
        if self.feed.idle_for() >= IDLE_TIMEOUT {
            // End the feed under the lock, so that no new watch subscribes to it.
            self.feed.end(CallError::unavailable("nothing has watched the replica for a while"));
            return false;
        }
        self.feed.reader.keep_tail(self.this.feeds.event_buffer_bytes / all.len().max(1));
        if all.keys().next() == Some(&self.group.partition()) {
            self.this.metrics.watch.look(all.values().map(|feed| &feed.reader));
        }
        drop(all);
        self.move_clock();
        true
    }

    /// Makes the leader of an idle partition issue a new version. Otherwise resume tokens would
    /// stay at the last write, and a merge could move the retention horizon above them.
    fn move_clock(&mut self) {
        let clock = self.feed.reader.clock();
        let descriptor = self.group.descriptor();
        let now = Instant::now();
        let every = self.this.feeds.retention / MOVES_PER_RETENTION;
        let is_due = match self.moved {
            None => Duration::from_millis(self.this.wall_ms().saturating_sub(clock.ms())) >= every,
            Some((before, since)) if before == clock && now - since < every => return,
            Some((before, _)) => before == clock,
        };
        self.moved = Some((clock, now));
        if is_due
            && descriptor.clock == ClockKind::Hybrid
            && let Some(start) = self.first_key_in_use(&descriptor.range)
            && let Some((namespace, start)) = key::split_internal(&start)
            && let Ok(client) = self.this.network.client(TICK)
        {
            // Ignore a failure, because the write is repeated the next time that the clock is due
            // to advance.
            let client = client.rpc().in_namespace(namespace);
            let nothing = moving_clock_at(start);
            tokio::spawn(async move { client.write(nothing).await.is_ok() });
        }
    }

    /// Returns the first internal key in `range` that can be written, that is, whose namespace is
    /// not deleted.
    fn first_key_in_use(&self, range: &KeyRange) -> Option<Bytes> {
        let policy = self.this.access.policy();
        let first =
            policy.namespaces().within(range).find(|namespace| namespace.gone_at_ms.is_none())?;
        Some(range.intersect(&KeyRange::namespace(first.id)).start)
    }
}

/// Ends the watches and frees the event buffer, even if the dispatcher is dropped with its runtime.
impl Drop for Dispatcher {
    fn drop(&mut self) {
        let partition = self.group.partition();
        let mut all = self.this.feeds.all.lock();
        self.feed.end(CallError::unavailable(format!(
            "the replica of {partition} on {} has stopped",
            self.this.node
        )));
        if all.get(&partition).is_none_or(|feed| Arc::ptr_eq(feed, &self.feed)) {
            all.remove(&partition);
            self.feed.reader.keep_tail(0);
            self.this.metrics.watch.look(all.values().map(|feed| &feed.reader));
        }
    }
}
